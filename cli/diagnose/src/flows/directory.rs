//! Finds the name and the host for each address in the hosts' reports. This module performs no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_api::wire::lease::Lease;
use overlay_api::wire::mesh::probe_address;
use overlay_types::Subnet;
use serde::Serialize;

/// The names of a container, a pod or a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Workload {
    /// The container's name, or `NAMESPACE/POD`.
    pub(crate) name: String,
    /// The container's Compose service, such as `db.shop`.
    pub(crate) service: Option<String>,
    /// The Compose project or the Kubernetes namespace.
    pub(crate) namespace: Option<String>,
    /// The clients that the container would admit in an isolated network, as entries of its label.
    #[serde(skip)]
    pub(crate) admitted: Vec<String>,
}

/// The names in a cluster at one moment.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The workloads by host and address. Hosts use the same addresses in their private networks.
    pub(crate) workloads: BTreeMap<(Subnet, IpAddr), Workload>,
    pub(crate) services: BTreeMap<IpAddr, Workload>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Workload,
    Service,
    Host,
    /// An address without a known owner.
    Address,
    /// A name that a client has looked up.
    Name,
}

/// A client or a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct End {
    /// The end's names. An address without a known owner is its own name.
    #[serde(flatten)]
    pub(super) names: Workload,
    pub(super) kind: Kind,
    pub(super) address: Option<IpAddr>,
    pub(super) host: Option<String>,
}

impl End {
    pub(super) fn looked_up(name: String) -> Self {
        Self { names: Workload { name, ..Workload::default() }, kind: Kind::Name, address: None, host: None }
    }

    /// Returns the name that all replicas of a service share.
    pub(super) fn group(&self) -> &str {
        self.names.service.as_ref().unwrap_or(&self.names.name)
    }
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    /// The names of the hosts, by the subnet that identifies them.
    pub(super) hosts: BTreeMap<Subnet, String>,
    /// The subnets of both address families, each with its host, by their first address.
    subnets: BTreeMap<IpAddr, (Subnet, Subnet)>,
    /// The hosts' own addresses.
    host_addresses: BTreeMap<IpAddr, Subnet>,
    names: Names,
}

impl Directory {
    pub(super) fn add_host(&mut self, lease: &Lease, name: String) {
        let host = lease.subnet;
        self.hosts.insert(host, name);
        for subnet in lease.name().ipv6().into_iter().chain([host]) {
            self.subnets.insert(subnet.base(), (subnet, host));
            self.host_addresses.extend([(subnet.base(), host), (subnet.first_host(), host)]);
        }

        let ipv6 = lease.value.ipv6.as_ref().and_then(|endpoint| endpoint.public_ip);
        self.host_addresses.extend(ipv6.into_iter().chain([lease.value.public_ip]).map(|ip| (ip, host)));
    }

    /// Adds newer names. The containers that have gone keep theirs, until their addresses are reused.
    pub(super) fn add_names(&mut self, names: Names) {
        self.names.workloads.extend(names.workloads);
        self.names.services.extend(names.services);
    }

    /// Returns the host whose subnet contains the address.
    pub(super) fn owner(&self, address: IpAddr) -> Option<Subnet> {
        self.subnet_of(address).map(|(_, host)| host)
    }

    /// Returns the subnet that contains the address, and its host.
    fn subnet_of(&self, address: IpAddr) -> Option<(Subnet, Subnet)> {
        let (_, &(subnet, host)) = self.subnets.range(..=address).next_back()?;
        subnet.contains(address).then_some((subnet, host))
    }

    /// Returns whether no known container has this end's address, and overlayd probes from it. That is the
    /// last address of the host's subnet, or of docker0's slice of it.
    pub(super) fn is_probe(&self, end: &End) -> bool {
        let Some(address) = end.address.filter(|_| end.kind == Kind::Address) else { return false };
        self.subnet_of(address).is_some_and(|(subnet, _)| {
            let slices = (0..3).filter_map(|bits| Subnet::containing(subnet.base(), subnet.len() + bits));
            slices.filter_map(probe_address).any(|probe| probe == address)
        })
    }

    /// Identifies an address in the report of `observer`.
    pub(super) fn end(&self, address: IpAddr, observer: Subnet) -> End {
        let owner = self.owner(address);
        let workload_host = owner.unwrap_or(observer);
        let named = |name: String| Workload { name, ..Workload::default() };

        let (kind, names, host) = if let Some(host) = self.host_addresses.get(&address) {
            (Kind::Host, named(self.hosts[host].clone()), Some(*host))
        } else if let Some(workload) = self.names.workloads.get(&(workload_host, address)) {
            (Kind::Workload, workload.clone(), Some(workload_host))
        } else if let Some(service) = self.names.services.get(&address) {
            (Kind::Service, service.clone(), None)
        } else {
            (Kind::Address, named(address.to_string()), owner)
        };
        End {
            names,
            kind,
            address: Some(address),
            host: host.and_then(|host| self.hosts.get(&host).cloned()),
        }
    }
}
