//! Decides from the preflight's probes which new hosts are behind NAT, and which of them share a LAN (a
//! *site*). This module performs no I/O.
//!
//! A host is behind NAT if it has only private addresses, and a host in another network does not reach them,
//! although that host is public or is reached by it. Anything else is a closed port, which the operator
//! should open.

use std::{collections::BTreeSet, net::Ipv4Addr};

use cli_common::hosts::Host;
use cli_protocol::cluster::wire::Address;
use overlay_api::vpn::is_public;

use super::{
    address::{external_addresses, find_address, ssh_address},
    inspected::InspectedHost,
};

/// A machine that is a host of the cluster, or is about to join it.
pub(crate) struct Participant<'a> {
    pub(crate) machine: &'a InspectedHost,
    pub(crate) recorded: Option<&'a Host>,
}

/// The probes that have arrived, as the indexes of their sender and their receiver.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// The receiver itself has answered these.
    pub(crate) confirmed: BTreeSet<(usize, usize)>,
    /// Any machine that has the receiver's address in the sender's network may have answered these.
    pub(crate) any: BTreeSet<(usize, usize)>,
}

impl Participant<'_> {
    /// Returns the addresses at which other hosts would try to reach this one.
    pub(crate) fn addresses(&self) -> Vec<Ipv4Addr> {
        let facts = &self.machine.facts;
        let own_ssh = ssh_address(self.machine).filter(|ip| find_address(facts, *ip).is_some());
        match self.recorded.and_then(|host| host.address_for(host)).or(self.machine.nat).or(own_ssh) {
            Some(address) => vec![address],
            None => external_addresses(facts).map(|address| address.ip).collect(),
        }
    }

    /// Returns whether SSH uses another port of a public address, which a home router may forward alone.
    fn has_forwarded_ssh(&self) -> bool {
        self.machine.nat.is_some() && self.machine.ssh.trim_start_matches("ssh://").contains(':')
    }

    fn may_be_behind_nat(&self) -> bool {
        let has_public_address = external_addresses(&self.machine.facts).any(|address| is_public(address.ip));
        self.recorded.is_none()
            && !has_public_address
            && (self.machine.nat.is_none() || self.has_forwarded_ssh())
    }

    /// Returns whether `other` may be a reachable host outside of this one's networks.
    fn is_remote(&self, other: &Self) -> bool {
        let is_local =
            |ip: &Ipv4Addr| external_addresses(&self.machine.facts).any(|own| own.network.contains(*ip));
        other.machine.ssh != self.machine.ssh
            && other.recorded.is_none_or(|host| host.site.is_none())
            && !other.addresses().iter().any(is_local)
    }

    /// Returns whether this host must be probed to tell whether it is behind NAT.
    pub(crate) fn is_suspect(&self, all: &[Self]) -> bool {
        self.may_be_behind_nat() && all.iter().any(|other| self.is_remote(other))
    }

    fn lan(&self) -> Option<&Address> {
        find_address(&self.machine.facts, self.machine.facts.default_address?)
    }

    /// Returns whether the addresses of both hosts fit into one LAN.
    fn has_same_network(&self, other: &Self) -> bool {
        self.lan()
            .zip(other.lan())
            .is_some_and(|(own, other)| own.network == other.network && own.ip != other.ip)
    }

    /// Returns whether both hosts are known to use one router. This works even if their firewalls drop all
    /// probes.
    fn has_same_gateway(&self, other: &Self) -> bool {
        let [own_mac, other_mac] = [self, other].map(|host| &host.machine.facts.gateway_mac);
        own_mac.is_some() && own_mac == other_mac
    }
}

/// Returns the site of each participant that is behind NAT. A new site is named after its first host.
pub(crate) fn sites(all: &[Participant<'_>], arrivals: &Arrivals) -> Vec<Option<String>> {
    let mut sites: Vec<Option<String>> = all.iter().map(|one| one.recorded?.site.clone()).collect();
    for (index, host) in all.iter().enumerate() {
        if !is_behind_nat(all, index, arrivals) {
            continue;
        }

        let is_same_site = |other: &usize| {
            let is_reached_in_lan = arrivals.confirmed.contains(&(*other, index))
                && host.lan().is_some_and(|lan| host.addresses() == [lan.ip]);
            if host.has_same_network(&all[*other]) {
                return is_reached_in_lan || host.has_same_gateway(&all[*other]);
            }

            // A router between the two may let only the other host connect.
            is_reached_in_lan && arrivals.any.contains(&(index, *other))
        };
        let shared = (0..all.len()).filter(is_same_site).find_map(|other| sites[other].clone());
        sites[index] = Some(shared.unwrap_or_else(|| unused_name(&host.machine.facts.name, &sites)));
    }
    sites
}

fn is_behind_nat(all: &[Participant<'_>], index: usize, arrivals: &Arrivals) -> bool {
    let host = &all[index];
    // The router may answer at its own SSH port.
    let incoming = if host.has_forwarded_ssh() { &arrivals.confirmed } else { &arrivals.any };
    let is_hidden_from = |(other_index, other): (usize, &Participant<'_>)| {
        let is_on_internet = !other.may_be_behind_nat() && other.addresses().into_iter().all(is_public);
        let is_reachable = is_on_internet || arrivals.any.contains(&(index, other_index));
        host.is_remote(other) && is_reachable && !incoming.contains(&(other_index, index))
    };
    host.may_be_behind_nat() && all.iter().enumerate().any(is_hidden_from)
}

/// A site keeps its name after its first host has left, and that host may now be elsewhere.
fn unused_name(host: &str, sites: &[Option<String>]) -> String {
    let mut name = host.to_owned();
    while sites.iter().flatten().any(|site| *site == name) {
        name += "-2";
    }
    name
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_types::Subnet;

    use super::*;

    /// Builds machines named `a`, `b` and so on from their addresses and their gateways.
    fn machines(hosts: &[(&str, &str)]) -> Vec<InspectedHost> {
        let machine = |(name, (ip, gateway)): (char, &(&str, &str))| {
            let ip: Ipv4Addr = ip.parse().unwrap();
            let network = Subnet::containing(ip.into(), 24).unwrap();
            let mut machine = InspectedHost { ssh: name.into(), ..InspectedHost::default() };
            machine.facts.name = name.into();
            machine.facts.addresses = vec![Address { ip, network, interface: "eth0".into() }];
            machine.facts.default_address = Some(ip);
            machine.facts.gateway_mac = Some((*gateway).into());
            machine
        };
        ('a'..).zip(hosts).map(machine).collect()
    }

    fn found(machines: &[InspectedHost], arrived: &[(usize, usize)]) -> String {
        let all: Vec<_> = machines.iter().map(|machine| Participant { machine, recorded: None }).collect();
        let arrivals = Arrivals { any: arrived.iter().copied().collect(), ..Arrivals::default() };
        sites(&all, &arrivals).iter().map(|site| site.as_deref().unwrap_or("-")).collect()
    }

    #[test]
    fn homes_with_the_same_addresses_are_told_apart() {
        let all = machines(&[
            ("192.0.2.1", "x"),
            ("192.168.1.11", "y"),
            ("192.168.1.12", "z"),
            ("192.168.1.12", "y"),
        ]);
        assert_eq!(found(&all, &[]), "-bcb");
        assert_eq!(found(&all, &[(1, 2), (2, 1)]), "-bcb", "other machines have answered");
    }

    #[test]
    fn a_host_that_has_not_used_its_gateway_joins_the_site_that_reaches_it() {
        let mut machines = machines(&[("192.0.2.1", "x"), ("192.168.1.11", "y"), ("192.168.1.12", "y")]);
        machines[2].facts.gateway_mac = None;
        let all: Vec<_> = machines.iter().map(|machine| Participant { machine, recorded: None }).collect();
        let arrivals = Arrivals { confirmed: [(1, 2)].into(), any: [(1, 2)].into() };
        assert_eq!(sites(&all, &arrivals)[2].as_deref(), Some("b"));
    }

    #[test]
    fn a_closed_firewall_is_not_taken_for_nat() {
        assert_eq!(found(&machines(&[("10.0.0.1", "x"), ("10.0.0.2", "x")]), &[(1, 0)]), "--");
        assert_eq!(found(&machines(&[("192.0.2.1", "x"), ("198.51.100.1", "y")]), &[(1, 0)]), "--");

        let routed = machines(&[("10.0.0.1", "x"), ("10.0.1.2", "y")]);
        assert_eq!(found(&routed, &[]), "--");
        assert_eq!(found(&routed, &[(0, 1), (1, 0)]), "--");
        assert_eq!(found(&routed, &[(1, 0)]), "-b");
    }

    #[test]
    fn a_forwarded_ssh_port_is_not_taken_for_a_public_address() {
        let mut all = machines(&[("192.0.2.1", "x"), ("10.0.0.2", "y")]);
        all[1].nat = "203.0.113.2".parse().ok();
        for (ssh, expected) in [("root@203.0.113.2", "--"), ("root@203.0.113.2:2222", "-b")] {
            ssh.clone_into(&mut all[1].ssh);
            assert_eq!(found(&all, &[(0, 1), (1, 0)]), expected);
        }
    }
}
