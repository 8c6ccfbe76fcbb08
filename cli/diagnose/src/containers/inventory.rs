//! The container inventory: every host that has a subnet lease, with the containers that it has published in
//! the store.
//!
//! `cli containers`, `cli drain`, `cli reach` and `cli health` all use it. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use cli_common::hosts;
use overlay_api::{
    containers::{Container, List, Name},
    dns::{drain::Drain, records::HostContainers},
    published::Published,
    services::{
        Registry,
        availability::{self, Availability},
        hosts::Hosts,
    },
    wire::lease::{Lease, LeaseName},
};
use overlay_types::Subnet;

use crate::host_names;

#[derive(Debug)]
pub(super) struct Inventory {
    pub(super) hosts: Vec<Host>,
    /// Whether the cluster was installed with `cli cluster`, in which case its hosts have the `weft`
    /// container network.
    pub(super) is_managed: bool,
    /// The names in the roster, including those of hosts that have lost their lease.
    roster: BTreeSet<String>,
    /// The known Compose services and standalone containers, each with the hosts on which it has run.
    pub(super) services: BTreeMap<Name, BTreeSet<String>>,
    /// The services that have stable addresses.
    pub(super) registry: Registry,
    pub(super) service_hosts: Hosts,
}

#[derive(Debug)]
pub(super) struct Host {
    /// The host's name, or its address if it has no usable name.
    pub(crate) name: String,
    pub(super) address: IpAddr,
    pub(super) subnet: Subnet,
    pub(super) lease: LeaseName,
    pub(super) drain: Drain,
    /// Whether the host has ever published containers.
    pub(super) has_ever_published: bool,
    /// Whether the host may run containers that need names.
    pub(super) needs_list: bool,
    /// The host's published record, or `None` if its overlayd publishes nothing.
    pub(super) published: Option<HostContainers>,
}

/// A container together with its host.
pub(super) struct Entry<'a> {
    pub(super) host: &'a Host,
    pub(super) container: &'a Container,
    /// The container restricted to its overlay addresses, or `None` if it is outside the overlay.
    pub(super) inside: Option<Container>,
}

impl Inventory {
    pub(super) fn new(leases: &[Lease], published: Published, roster: &[hosts::Host]) -> Self {
        let mut services: BTreeMap<Name, BTreeSet<String>> = BTreeMap::new();
        for host in published.services.values() {
            let name = host.hostname.as_ref().map(ToString::to_string);
            for service in host.all() {
                services.entry(service.clone()).or_default().extend(name.clone());
            }
        }
        let Published { drains, registry, service_hosts, .. } = published;
        let persisted_services = published.services;
        let mut published: BTreeMap<Subnet, _> =
            published.hosts.into_iter().map(|host| (host.subnet, host)).collect();
        let names = host_names::resolve(leases, roster, |lease| {
            Some(published.get(&lease.subnet)?.hostname.as_str())
        });
        let claimed = leases.iter().filter(|lease| !lease.is_unclaimed());
        let host = |lease: &Lease| {
            let address = lease.value.lost_address().unwrap_or(lease.value.public_ip);
            let name = names.get(&lease.subnet).cloned().unwrap_or_else(|| address.to_string());
            let key_prefix = format!("{}/", lease.name());
            Host {
                name,
                address,
                subnet: lease.subnet,
                lease: lease.name(),
                drain: drains.get(&lease.subnet).cloned().unwrap_or_default(),
                has_ever_published: persisted_services
                    .range(key_prefix.clone()..)
                    .next()
                    .is_some_and(|(key, _)| key.starts_with(&key_prefix)),
                needs_list: true,
                published: published.remove(&lease.subnet),
            }
        };
        let mut hosts: Vec<Host> = claimed.map(host).collect();
        hosts.sort_by(|a, b| a.name.cmp(&b.name));

        let roster: BTreeSet<String> = roster.iter().map(|host| host.name.clone()).collect();
        Self { hosts, is_managed: !roster.is_empty(), roster, services, registry, service_hosts }
    }

    /// Returns whether the host that had this name and subnet has been removed from the cluster.
    pub(super) fn is_removed(&self, name: &str, subnet: Subnet) -> bool {
        // A host that was renamed still has its lease.
        self.is_managed && !self.roster.contains(name) && !self.hosts.iter().any(|host| host.subnet == subnet)
    }

    /// Returns whether the cluster has no host of this name any more.
    pub(super) fn has_left(&self, name: &str) -> bool {
        self.is_managed && !self.roster.contains(name)
    }

    /// Returns whether any host publishes its containers for DNS.
    pub(super) fn has_dns(&self) -> bool {
        self.hosts.iter().any(|host| host.published.is_some())
    }

    /// Returns the services for which no host reports a running container in the overlay.
    pub(super) fn services_down(&self) -> Vec<(&Name, &BTreeSet<String>)> {
        let inside = self.entries().into_iter().filter_map(|entry| entry.inside);
        let running: BTreeSet<Name> = inside.flat_map(|container| container.names().into_keys()).collect();
        self.services.iter().filter(|(service, _)| !running.contains(*service)).collect()
    }

    pub(super) fn availability(&self) -> BTreeMap<Name, Availability> {
        availability::count(&self.registry, self.hosts.iter().filter_map(|host| host.published.as_ref()))
    }

    /// Returns all containers, sorted by host and then by name.
    pub(super) fn entries(&self) -> Vec<Entry<'_>> {
        self.hosts.iter().flat_map(Host::entries).collect()
    }
}

impl Host {
    /// Returns whether `cli drain` has withdrawn all containers of this host from DNS.
    pub(super) fn is_drained(&self) -> bool {
        self.published.as_ref().is_some_and(|own| self.drain.host.as_ref() == Some(&own.hostname))
    }

    pub(super) fn list(&self) -> Option<&List> {
        self.published.as_ref()?.list.as_ref()
    }

    fn entries(&self) -> Vec<Entry<'_>> {
        let is_inside = |address| self.published.as_ref().is_some_and(|own| own.is_in_overlay(address));
        let containers = self.list().into_iter().flat_map(|list| &list.containers);
        let mut entries: Vec<Entry<'_>> = containers
            .map(|container| Entry { host: self, container, inside: container.filter_addresses(is_inside) })
            .collect();
        entries.sort_by_key(Entry::name);
        entries
    }
}

impl<'a> Entry<'a> {
    /// Returns the container's name in its runtime, or its ID if it has no name.
    pub(super) fn name(&self) -> &'a str {
        self.container.name.as_ref().unwrap_or(&self.container.id).as_str()
    }

    /// Returns the container's DNS names, starting with its own name.
    pub(super) fn names(&self) -> Vec<String> {
        let Some(inside) = &self.inside else { return Vec::new() };
        let own = inside.own_name();
        let mut names: Vec<_> = inside.names().into_keys().collect();
        names.sort_by_key(|name| (Some(name) != own.as_ref(), name.labels().count()));
        names.iter().map(ToString::to_string).collect()
    }

    /// Returns the container's overlay addresses.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.inside.iter().flat_map(Container::addresses).collect()
    }

    /// Returns whether the container has addresses, but none in the overlay. This is `false` with host
    /// networking, where a container has no address of its own.
    pub(super) fn is_outside_overlay(&self) -> bool {
        self.inside.is_none() && self.container.addresses().next().is_some()
    }
}

pub(super) fn is_attached_to(container: &Container, network: &str) -> bool {
    container.networks.iter().any(|one| one.name.as_str() == network)
}
