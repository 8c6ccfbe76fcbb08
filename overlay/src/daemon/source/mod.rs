//! Where leases come from: the store, by either of its APIs, or the Nodes of Kubernetes. Only [`open`] asks which it is.
//!
//! The daemon goes through three traits in turn: a [`LeaseSource`] gives the network config and its [`Leases`], and these give this host's
//! lease with its [`Upkeep`].

mod kube;
mod store;
mod store_upkeep;

use std::pin::pin;

use futures_util::future::{BoxFuture, ready};
use store_client::v3::Client;
use tokio::sync::mpsc;

use super::DaemonError;
use crate::config::Config;
use crate::daemon::twin::Claim;
use crate::exchange::Exchange;
use crate::lease::peers::Skipped;
use crate::lease::{Held, KeeperSettings};
use crate::net::netlink::Netlink;
use crate::netconf::NetworkConfig;
use crate::registry::{Keys, Update};
use crate::types::{Family, Mtu, Subnet, VtepMac};
use crate::wire::lease::LeaseName;

/// The source that the flags name. Asks nobody yet.
///
/// # Errors
/// When its files cannot be used.
pub(super) fn open(config: &Config) -> Result<Box<dyn LeaseSource>, DaemonError> {
    Ok(match &config.kube {
        Some(options) => Box::new(kube::Kubernetes::open(options)?),
        None => Box::new(store::Store::open(config)?),
    })
}

/// The leases of a network, and its config.
pub(super) type Connected = (Box<dyn Leases>, NetworkConfig);
/// The name of this host's lease, and what keeps it.
pub(super) type Acquired = (LeaseName, Box<dyn Upkeep>);

/// A source that has not answered yet.
pub(super) trait LeaseSource: Send + Sync {
    /// The URLs of its servers, which no route of the overlay may hide.
    fn endpoints(&self) -> Vec<String>;

    /// The client of the store, if that is the source.
    fn store(&self) -> Option<Client> {
        None
    }

    /// The settings, with what the source has to say about this host's addresses. Does not wait long for that.
    fn adjust<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Config> {
        Box::pin(ready(config.clone()))
    }

    /// Waits until the source answers.
    fn connect<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Result<Connected, DaemonError>>;

    /// Says why the daemon has ended, if the source has a place for that.
    fn leave<'a>(&'a self, _config: &'a Config, _why: String) -> BoxFuture<'a, ()> {
        Box::pin(ready(()))
    }
}

/// The leases of one network.
pub(super) trait Leases: Send + Sync {
    /// What tells the network from others of this host, in messages.
    fn name(&self) -> &str;

    /// As [`LeaseSource::endpoints`].
    fn endpoints(&self) -> Vec<String>;

    /// The keys and their prefix, if the source has room for more than leases.
    fn keys(&self) -> Option<(Keys, String)>;

    /// How `cli` asks this host for reports.
    fn exchange(&self) -> Exchange;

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

    /// Waits until this host may have a lease. Returns whether another host has its id, so that it needs a new one.
    fn settle<'a>(
        &'a self,
        config: &'a Config,
        netlink: &'a Netlink,
        claim: Claim,
    ) -> BoxFuture<'a, Result<bool, DaemonError>>;

    /// Works until this host has its lease.
    fn acquire<'a>(
        &'a self,
        config: &'a Config,
        settings: KeeperSettings,
    ) -> BoxFuture<'a, Result<Acquired, DaemonError>>;

    /// Sends all leases, then their changes, and all again after a gap. To be run once containers can start.
    fn watch(&self, updates: mpsc::Sender<Update>) -> BoxFuture<'static, ()>;
}

/// Keeps this host's lease.
pub(super) trait Upkeep: Send {
    /// Does what is due, or waits for that. May be cancelled and called again.
    fn step(&mut self) -> BoxFuture<'_, ()>;

    /// The lease, while this host has it.
    fn held(&self) -> Option<&Held>;

    /// Why the daemon cannot go on with this lease, once that is so.
    fn loss(&self) -> Option<DaemonError>;

    /// Cleans up after the loss.
    fn give_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Whether the source lets this host count as ready.
    fn is_ready(&self) -> bool {
        true
    }

    /// Takes what the watch reports. Returns whether the leases that a listing lacks are gone.
    fn observe(&mut self, _update: &Update) -> bool {
        true
    }

    /// Takes the leases that are not programmed: one may say that this host is the copy of another.
    fn handle_skipped(&mut self, skipped: &[Skipped]);

    /// Takes whether the host has its address.
    fn handle_address(&mut self, _is_there: bool) {}
}

impl dyn Upkeep + '_ {
    /// Does `work` and keeps the lease meanwhile, so that a kernel which does not answer cannot cost the host its lease.
    /// `None` if the lease is lost before the work is done.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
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
