//! Abstracts over the source of leases: the store, through either API, or Kubernetes Nodes. [`open`] selects
//! the implementation.
//!
//! The daemon uses three traits in turn. A [`LeaseSource`] connects and returns the network config and the
//! network's [`Leases`]. [`Leases`] acquires this host's lease and returns the [`LeaseMaintainer`] that
//! renews it.

pub(super) mod duplicate;
mod error;
pub(crate) mod kube;
mod network_config;
mod protection;
mod saved;
mod store;
mod store_maintainer;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;

use futures_util::future::{BoxFuture, ready};
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::keys::Keys;
use overlay_api::leases::peers::Skipped;
use overlay_api::wire::lease::LeaseName;
use overlay_types::{Family, Mtu, Subnet, VtepMac};
use store_client::v3::Client;
use tokio::sync::{mpsc, watch};

use self::duplicate::Claim;
pub(crate) use self::error::SourceError;
pub(crate) use self::protection::ProtectionMonitor;
pub(crate) use self::saved::from_snapshot;
pub(crate) use self::store::StoredNetwork;
use super::lease::{HeldLease, LeaseSettings};
use super::registry::Update;
use crate::host::CloudRoute;
use crate::host::kernel::netlink::Netlink;

/// Returns the source that the flags select. Does not connect yet.
///
/// # Errors
/// Fails if the source's configuration or credential files cannot be used.
pub(crate) fn open(config: &Config) -> Result<Box<dyn LeaseSource>, SourceError> {
    Ok(match &config.kube {
        Some(options) => Box::new(kube::Kubernetes::open(config, options)?),
        None => Box::new(store::Store::open(config)?),
    })
}

/// Called with each Node that Kubernetes lists or changes, and with whether it is this host's. A deleted
/// Node has only its name. The store has no Nodes.
pub(crate) type OnNode = Box<dyn Fn(&overlay_kube::Node, bool) + Send + Sync>;
/// The leases of a network, and its config.
pub(crate) type Connected = (Box<dyn Leases>, NetworkConfig);
/// The name of this host's lease, and the maintainer that renews it.
pub(crate) type Acquired = (LeaseName, Box<dyn LeaseMaintainer>);

/// A source of leases that is not connected yet.
pub(crate) trait LeaseSource: Send + Sync {
    /// Returns the URLs of the source's servers. Overlay routes must not shadow their addresses.
    fn endpoints(&self) -> Vec<String>;

    /// The store's client, if the source is the store.
    fn store(&self) -> Option<Client> {
        None
    }

    /// The API server's client, if the source is Kubernetes.
    fn kubernetes(&self) -> Option<overlay_kube::Client> {
        None
    }

    /// Returns `config` with the source's overrides for this host's addresses. Waits only briefly for the
    /// source.
    fn apply_overrides<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Config> {
        Box::pin(ready(config.clone()))
    }

    /// Waits until the source answers.
    fn connect<'a>(
        &'a self,
        config: &'a Config,
        on_node: OnNode,
    ) -> BoxFuture<'a, Result<Connected, SourceError>>;
}

/// The leases of one network.
pub(crate) trait Leases: Send + Sync {
    /// The network's name in messages.
    fn name(&self) -> &str;

    /// Returns whether the leases come from their source, rather than from a saved snapshot.
    fn is_current(&self) -> bool {
        true
    }

    /// Returns the URLs of the source's servers, like [`LeaseSource::endpoints`].
    fn endpoints(&self) -> Vec<String>;

    /// The keyspace and prefix, if the source can store more than leases.
    fn keys(&self) -> Option<(Keys, String)>;

    /// The shortest prefix that a host's subnet can have in `network`.
    fn shortest_prefix(&self, network: Subnet) -> u8;

    /// Returns whether subnets are assigned externally, by Kubernetes, so that the network config cannot
    /// change them.
    fn subnets_are_assigned(&self) -> bool {
        false
    }

    /// Returns the MTU for containers, given the device MTU of the `primary` address family and, in a
    /// dual-stack network, that of IPv6.
    fn containers_mtu(&self, primary: Mtu, ipv6: Option<Mtu>) -> Mtu {
        ipv6.map_or(primary, |ipv6| ipv6.min(primary))
    }

    /// Returns the MAC address under which the other hosts know this host's device, if a new device should
    /// reuse it.
    fn former_mac(&self, _family: Family) -> Option<VtepMac> {
        None
    }

    /// Waits until this host may take a lease. Returns whether another host has the same host ID (VTEP
    /// address or WireGuard key), in which case this host needs a new one.
    fn check_duplicates<'a>(
        &'a self,
        config: &'a Config,
        netlink: &'a Netlink,
        claim: Claim,
    ) -> BoxFuture<'a, Result<bool, SourceError>>;

    /// Retries until this host has its lease.
    fn acquire<'a>(
        &'a self,
        config: &'a Config,
        settings: LeaseSettings,
    ) -> BoxFuture<'a, Result<Acquired, SourceError>>;

    /// Returns whether the source responds now, and still has the network config that is in use.
    fn confirm_config<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, bool>;

    /// Follows `NonMasqueradeCIDRs` while [`Self::watch`] runs, if the source reports changes of the config.
    fn unmasqueraded(&self) -> Option<watch::Receiver<BTreeSet<Subnet>>> {
        None
    }

    /// Runs the `monitor` with this network's config and acknowledgements.
    fn monitor_protection(&self, monitor: ProtectionMonitor) -> BoxFuture<'static, ()>;

    /// Sends a listing of all leases, then their changes, and a new listing after missed events. Start it
    /// once containers can start. In Kubernetes, it also maintains the Node's condition, which depends on
    /// `cloud_route`.
    fn watch(
        &self,
        updates: mpsc::Sender<Update>,
        cloud_route: watch::Receiver<CloudRoute>,
    ) -> BoxFuture<'static, ()>;
}

/// Renews this host's lease, and notices when it is lost.
pub(crate) trait LeaseMaintainer: Send {
    /// Waits until the next maintenance step is due, and performs it. Cancel safe.
    fn step(&mut self) -> BoxFuture<'_, ()>;

    /// The lease, while this host has it.
    fn held(&self) -> Option<&HeldLease>;

    /// Why the lease is lost, once it is.
    fn loss(&self) -> Option<SourceError>;

    /// Cleans up after the lease is lost.
    fn give_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Handles another lease with this host's public address, if there is one. With the store as the source,
    /// such a host gets no lease in the first place.
    fn handle_same_address(&mut self, _peer: Option<(Subnet, IpAddr)>) {}

    /// Returns whether this host is ready as far as the lease source is concerned.
    fn is_ready(&self) -> bool {
        true
    }

    /// Handles an update from the watch. Returns whether leases that are missing from a listing should be
    /// removed.
    fn observe(&mut self, _update: &Update) -> bool {
        true
    }

    /// Handles the leases that were not programmed. One of them may show that this host is a clone.
    fn handle_skipped(&mut self, skipped: &[Skipped]);

    /// Records whether the host has its underlay address.
    fn handle_address(&mut self, _has_address: bool) {}
}

impl dyn LeaseMaintainer + '_ {
    /// Runs `work` while renewing the lease, so that a hanging netlink request cannot cost the host its
    /// lease. `None` if the lease is lost first.
    pub(crate) async fn renew_during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        while self.loss().is_none() {
            tokio::select! {
                outcome = &mut work => return Some(outcome),
                () = self.step() => {}
            }
        }
        None
    }
}
