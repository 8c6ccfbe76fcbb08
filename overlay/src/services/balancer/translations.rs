//! Derives from the [`Plan`] which destinations this host translates in one address family, and to which
//! replicas. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::mesh::reach::Port;
use overlay_types::{Family, Subnet};

use super::plan::{Plan, Proxy, Range};

/// The addresses at which the host's programs listen, for each published port that has such a program.
pub(super) type Occupied = BTreeMap<Port, BTreeSet<IpAddr>>;

/// The host's addresses and networks in one address family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HostState {
    pub addresses: BTreeSet<IpAddr>,
    /// The networks of the container bridges. Other machines may not use this host's service addresses.
    pub container_networks: BTreeSet<Subnet>,
}

/// The replicas of a service in one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pool {
    pub name: String,
    /// The replicas that receive new connections.
    pub eligible: Vec<IpAddr>,
    /// The replicas that keep their connections, including the eligible ones.
    pub running: BTreeSet<IpAddr>,
    /// The running replicas that lose their UDP flows.
    pub failing: BTreeSet<IpAddr>,
    /// The replicas whose connections are reset.
    pub gone: BTreeSet<IpAddr>,
    pub is_single: bool,
}

/// The destination of a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PortTarget {
    pub pool: Pool,
    pub port: u16,
    pub bound_to: Option<Subnet>,
    /// The host's addresses at which another program has the port.
    pub except: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Translations {
    pub network: Subnet,
    /// This host's subnet.
    pub own: Subnet,
    pub ranges: Vec<Subnet>,
    pub host: HostState,
    pub addresses: BTreeMap<IpAddr, Pool>,
    pub ports: BTreeMap<Port, PortTarget>,
    pub proxy: Proxy,
}

impl Translations {
    /// Returns `None` if the plan has no range in this family.
    pub(super) fn new(plan: &Plan, family: Family, host: HostState, occupied: &Occupied) -> Option<Self> {
        let Range { network, own, .. } = *plan.ranges_of(family).next()?;
        let ranges = plan.ranges_of(family).map(|range| range.services).collect();
        let is_in_network = |address: &IpAddr| network.contains(*address);
        let proxy = Proxy {
            addresses: plan.proxy.addresses.iter().copied().filter(is_in_network).collect(),
            lost: plan.proxy.lost.iter().copied().filter(is_in_network).collect(),
        };
        let mut this =
            Self { network, own, ranges, host, addresses: BTreeMap::new(), ports: BTreeMap::new(), proxy };
        for (name, service) in &plan.services {
            let mut pool = Pool {
                name: name.clone(),
                eligible: service.replicas.iter().copied().filter(is_in_network).collect(),
                running: service.replicas.union(&service.draining).copied().filter(is_in_network).collect(),
                failing: service.failing.clone(),
                gone: service.gone.clone(),
                is_single: service.is_single,
            };
            if let Some(address) = service.addresses.iter().find(|address| this.is_in_range(**address)) {
                this.addresses.insert(*address, pool.clone());
            }
            if pool.eligible.iter().any(|address| own.contains(*address)) {
                pool.eligible.retain(|address| own.contains(*address));
            }
            for published in &service.published {
                if published.bound_to.is_some_and(|network| network.family() != family) {
                    continue;
                }

                let listeners = || occupied.get(&published.on_host()).into_iter().flatten().copied();
                if !listeners().any(|address| address.is_unspecified()) {
                    let except = listeners().filter(|address| Family::of(*address) == family).collect();
                    let target = PortTarget {
                        pool: pool.clone(),
                        port: published.target_port,
                        bound_to: published.bound_to,
                        except,
                    };
                    this.ports.insert(published.on_host(), target);
                }
            }
        }
        Some(this)
    }

    pub(super) fn is_in_range(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Returns the container networks outside this host's subnet.
    pub(super) fn other_networks(&self) -> impl Iterator<Item = Subnet> {
        self.host.container_networks.iter().copied().filter(|network| !self.own.contains_subnet(*network))
    }

    pub(super) fn local_replicas(&self) -> BTreeSet<IpAddr> {
        let pools = self.addresses.values().chain(self.ports.values().map(|target| &target.pool));
        pools.flat_map(|pool| pool.running.range(self.own.base()..=self.own.last())).copied().collect()
    }
}

/// Returns the host's addresses at which no port is published, because the kernel does not forward their
/// clients' packets: the loopback addresses, and the link-local addresses of IPv6.
pub(super) fn unpublished(family: Family) -> impl Iterator<Item = Subnet> {
    let all = [
        Subnet::new([127, 0, 0, 0].into(), 8),
        Subnet::new([0, 0, 0, 0, 0, 0, 0, 1].into(), 128),
        Subnet::new([0xfe80, 0, 0, 0, 0, 0, 0, 0].into(), 10),
    ];
    all.into_iter().flatten().filter(move |subnet| subnet.family() == family)
}

pub(super) fn is_publishable(address: IpAddr) -> bool {
    !unpublished(Family::of(address)).any(|subnet| subnet.contains(address))
}
