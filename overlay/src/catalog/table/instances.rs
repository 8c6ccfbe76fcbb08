//! A view of the containers on all hosts with their readiness and liveness, for load balancing and the
//! discovery API. This module performs no I/O.

use std::sync::Arc;

use overlay_api::containers::Container;
use overlay_types::Subnet;

use super::{Table, Target, Verdict};

/// A container that has an address in the overlay.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each user of the view needs other facts")]
pub(crate) struct Instance<'a> {
    /// The container, with only its networks and addresses in the overlay.
    pub(crate) container: &'a Arc<Container>,
    /// The first subnet of the container's host.
    pub(crate) host: Subnet,
    pub(crate) is_local: bool,
    pub(crate) liveness: Liveness,
    /// Whether the container is local, or its first liveness check has ended.
    pub(crate) is_checked: bool,
    /// Whether the container is local, or its host has confirmed its address.
    pub(crate) is_confirmed: bool,
    /// Whether the container's host knows all of its containers, and this is none of them.
    pub(crate) is_denied: bool,
}

/// Whether a container still runs at its address, according to its record and the liveness checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Alive,
    /// The record is current, but the container's host has stopped responding.
    Unresponsive,
    /// The record is stale, and the container's host does not confirm it. The address must not be used.
    Unconfirmed,
    /// The container's host does not find the container at the address. The address must not be used.
    Gone,
}

impl Instance<'_> {
    /// Returns whether the container is healthy and not drained, regardless of its liveness.
    pub(crate) fn is_ready(&self) -> bool {
        self.container.condition.is_ready()
    }
}

impl Table {
    /// Returns all containers, starting with the local ones.
    pub(crate) fn instances(&self) -> impl Iterator<Item = Instance<'_>> {
        let remote = self.remote.containers().filter(|target| self.is_peer(target));
        self.local.containers().chain(remote).map(|target| self.instance(target))
    }

    /// Returns the containers of another host.
    pub(crate) fn instances_of(&self, host: Subnet) -> impl Iterator<Item = Instance<'_>> {
        self.remote
            .containers_of(host)
            .filter(|target| self.is_peer(target))
            .map(|target| self.instance(target))
    }

    /// Returns the replicas of a Compose service such as `web.shop`, starting with the local ones.
    pub(crate) fn replicas(&self, service: &str) -> impl Iterator<Item = Instance<'_>> + use<'_> {
        let replicas = self
            .targets(service)
            .filter(|target| target.is_replica && target.address == target.claim.address);
        replicas.map(|target| self.instance(target))
    }

    fn instance<'a>(&self, target: &'a Target) -> Instance<'a> {
        let host = target.claim.host;
        let is_local = self.is_own(target.address);
        let verdict = self.verdict(&target.claim);
        let liveness = match verdict {
            Some(Verdict::Denied | Verdict::Unlisted) => Liveness::Gone,
            _ if !self.is_usable(target) => Liveness::Unconfirmed,
            _ if !is_local && self.is_answering(host) == Some(false) => Liveness::Unresponsive,
            _ => Liveness::Alive,
        };
        let is_checked = is_local || verdict.is_some();
        let is_confirmed = is_local || verdict == Some(Verdict::Confirmed);
        let is_denied = verdict == Some(Verdict::Denied);
        Instance {
            container: &target.container,
            host,
            is_local,
            liveness,
            is_checked,
            is_confirmed,
            is_denied,
        }
    }
}
