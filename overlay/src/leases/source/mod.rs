//! Where leases come from: the store, through either API, or the Nodes of Kubernetes. Only [`open`] knows which.
//!
//! The daemon uses three traits in turn. A [`LeaseSource`] yields the network config and the network's [`Leases`]. Those
//! yield this host's lease and the [`Upkeep`] that renews it.

pub(super) mod duplicate;
mod error;
pub(crate) mod kube;
mod network_config;
mod store;
mod store_upkeep;

use std::collections::BTreeMap;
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
use tokio::sync::mpsc;

use self::duplicate::Claim;
pub(crate) use self::error::SourceError;
pub(crate) use self::store::StoredNetwork;
use super::lease::{Held, KeeperSettings};
use super::registry::Update;
use crate::host::kernel::netlink::Netlink;

/// The source that the flags select. Does not connect yet.
///
/// # Errors
/// When its files cannot be used.
pub(crate) fn open(config: &Config) -> Result<Box<dyn LeaseSource>, SourceError> {
    Ok(match &config.kube {
        Some(options) => Box::new(kube::Kubernetes::open(config, options)?),
        None => Box::new(store::Store::open(config)?),
    })
}

/// Called with the annotations of each Node that Kubernetes lists or changes. The store has no Nodes.
pub(crate) type OnAnnotations = Box<dyn Fn(&BTreeMap<String, String>) + Send + Sync>;
/// The leases of a network, and its config.
pub(crate) type Connected = (Box<dyn Leases>, NetworkConfig);
/// The name of this host's lease, and what renews it.
pub(crate) type Acquired = (LeaseName, Box<dyn Upkeep>);

/// A source that has not answered yet.
pub(crate) trait LeaseSource: Send + Sync {
    /// The URLs of its servers, which no route of the overlay may hide.
    fn endpoints(&self) -> Vec<String>;

    /// The store's client, if the source is the store.
    fn store(&self) -> Option<Client> {
        None
    }

    /// The API server's client, if the source is Kubernetes.
    fn kubernetes(&self) -> Option<overlay_kube::Client> {
        None
    }

    /// The config, with this host's addresses as the source overrides them. Waits only briefly for the source.
    fn adjust<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Config> {
        Box::pin(ready(config.clone()))
    }

    /// Waits until the source answers.
    fn connect<'a>(
        &'a self,
        config: &'a Config,
        on_annotations: OnAnnotations,
    ) -> BoxFuture<'a, Result<Connected, SourceError>>;
}

/// The leases of one network.
pub(crate) trait Leases: Send + Sync {
    /// The network's name in messages.
    fn name(&self) -> &str;

    /// As [`LeaseSource::endpoints`].
    fn endpoints(&self) -> Vec<String>;

    /// The keyspace and prefix, if the source can store more than leases.
    fn keys(&self) -> Option<(Keys, String)>;

    /// The shortest prefix that a host's subnet can have in `network`.
    fn shortest_prefix(&self, network: Subnet) -> u8;

    /// Whether somebody else chooses the hosts' subnets, so that the network config cannot move them.
    fn are_assigned(&self) -> bool {
        false
    }

    /// The MTU for containers, from those of this host's devices: the `first` family's, and that of IPv6 beside it.
    fn containers_mtu(&self, first: Mtu, ipv6: Option<Mtu>) -> Mtu {
        ipv6.map_or(first, |ipv6| ipv6.min(first))
    }

    /// The hardware address that the other hosts have for this host's device, if a new device should get it again.
    fn former_mac(&self, _family: Family) -> Option<VtepMac> {
        None
    }

    /// Waits until this host may take a lease. Returns whether another host has its id, in which case it needs a new id.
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
        settings: KeeperSettings,
    ) -> BoxFuture<'a, Result<Acquired, SourceError>>;

    /// Sends a listing of all leases, then their changes, and a new listing after missed events. Start it once containers
    /// can start.
    fn watch(&self, updates: mpsc::Sender<Update>) -> BoxFuture<'static, ()>;
}

/// Renews this host's lease, and notices when it is lost.
pub(crate) trait Upkeep: Send {
    /// Does the next thing that is due, waiting for it if necessary. Cancel safe.
    fn step(&mut self) -> BoxFuture<'_, ()>;

    /// The lease, while this host has it.
    fn held(&self) -> Option<&Held>;

    /// Why the lease is lost, once it is.
    fn loss(&self) -> Option<SourceError>;

    /// Cleans up after the loss.
    fn give_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Is told of another lease that has this host's own public address, if there is one. The store gives such a host no lease.
    fn handle_same_address(&mut self, _peer: Option<(Subnet, IpAddr)>) {}

    /// Whether the source lets this host count as ready.
    fn is_ready(&self) -> bool {
        true
    }

    /// Handles an update from the watch. Returns whether leases that are missing from a listing should be removed.
    fn observe(&mut self, _update: &Update) -> bool {
        true
    }

    /// Handles the leases that were not programmed. One of them may show that this host is a clone.
    fn handle_skipped(&mut self, skipped: &[Skipped]);

    /// Notes whether the host has its underlay address.
    fn handle_address(&mut self, _is_there: bool) {}
}

impl dyn Upkeep + '_ {
    /// Runs `work` while renewing the lease, so that a hanging netlink request cannot cost the host its lease. `None` if the
    /// lease is lost first.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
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
