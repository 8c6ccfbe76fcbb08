//! The input of the load balancer: the services, and the replicas that should receive their connections. This
//! module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::mesh::reach::{Port, Protocol};
use overlay_types::{Family, Subnet, Vni};

/// The desired state of this host's load balancer. A plan without services removes it from the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Distinguishes the tables of different networks on this host.
    pub vni: Vni,
    /// The ranges of all address families. A family may have several.
    pub ranges: Vec<Range>,
    /// The services by name, such as `web.shop`.
    pub services: BTreeMap<String, Service>,
    pub proxy: Proxy,
}

/// The proxy of `cli ingress`, which connects to replicas without a service address. Both sets are empty
/// unless this is an entry host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proxy {
    pub addresses: BTreeSet<IpAddr>,
    /// The replicas to which the proxy's connections are reset.
    pub lost: BTreeSet<IpAddr>,
}

impl Plan {
    pub(super) fn ranges_of(&self, family: Family) -> impl Iterator<Item = &Range> {
        self.ranges.iter().filter(move |range| range.services.family() == family)
    }

    /// Returns whether the address family needs a load balancer.
    pub(super) fn uses(&self, family: Family) -> bool {
        !self.services.is_empty() && self.ranges_of(family).next().is_some()
    }
}

/// A range of service addresses, with the networks of its address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The range of the service addresses. It lies inside `network`, and no host leases it.
    pub services: Subnet,
    /// The overlay network.
    pub network: Subnet,
    /// This host's subnet.
    pub own: Subnet,
}

/// A service. Each collection holds the addresses of both families.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// The virtual IPs, at most one for each family.
    pub addresses: Vec<IpAddr>,
    /// The replicas that receive new connections.
    pub replicas: BTreeSet<IpAddr>,
    /// The replicas that are still running, but only keep their existing connections.
    pub draining: BTreeSet<IpAddr>,
    /// The draining replicas that keep only their established connections, and lose their UDP flows.
    pub failing: BTreeSet<IpAddr>,
    /// The replicas that are known to be gone or replaced. Their connections are reset.
    pub gone: BTreeSet<IpAddr>,
    /// Whether only one instance may receive traffic. While that instance runs, all other connections are
    /// reset.
    pub is_single: bool,
    pub published: Vec<PublishedPort>,
}

/// A port on the host's own addresses that leads to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    pub protocol: Protocol,
    pub host_port: u16,
    pub target_port: u16,
    /// If set, the port is open only on the addresses in this network.
    pub bound_to: Option<Subnet>,
}

impl PublishedPort {
    /// Returns whether a program that listens at this address would compete for the port's clients.
    pub(super) fn conflicts_with(self, listener: IpAddr) -> bool {
        listener.is_unspecified() || self.bound_to.is_none_or(|network| network.contains(listener))
    }

    pub(super) fn on_host(self) -> Port {
        Port { protocol: self.protocol, number: self.host_port }
    }
}
