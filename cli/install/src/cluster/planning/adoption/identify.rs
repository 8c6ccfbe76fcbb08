//! Matches the machines of an adoption to the store's members and subnet leases, which already fix the
//! hosts' addresses and roles.

use std::net::{IpAddr, Ipv4Addr};

use cli_common::{
    hosts::{self, Host, Roster},
    output::quoted,
};
use cli_protocol::cluster::{
    adoption::ExistingStore,
    files,
    store_wire::{Member, StoreState},
    wire::Service,
};
use cli_ssh::finding::Finding;
use overlay_api::wire::env::Previous;

use super::{Candidate, obstacle};
use crate::cluster::planning::address::find_address;

pub(super) fn stored_roster(store: &ExistingStore) -> Result<Option<Roster>, Finding> {
    store.state.roster.as_deref().map(Roster::parse).transpose().map_err(|why| {
        obstacle("all hosts", format!("the store's key {} is not a list of hosts: {why}", hosts::KEY))
    })
}

/// Returns the address of a member whose peer URL has the form that `cli cluster` uses.
pub(super) fn address_of(member: &Member) -> Option<Ipv4Addr> {
    let [url] = &member.peer_urls[..] else { return None };
    files::address_of_peer(url)
}

pub(super) fn member<'a>(host: &Host, store: &'a StoreState) -> Option<&'a Member> {
    store.member_at(&files::peer_url(host.reached_at()))
}

/// Returns the public address in the lease of the subnet that the candidate's overlayd uses.
pub(super) fn lease_address(candidate: &Candidate, store: &ExistingStore) -> Option<Ipv4Addr> {
    let subnet = Previous::parse(candidate.machine.file(files::SUBNET_ENV)?).subnet?;
    let (_, address) = store.leases.iter().find(|(leased, _)| *leased == subnet)?;
    let IpAddr::V4(address) = *address else { return None };

    let advertised = candidate.daemon(Service::Overlayd)?.flag("public-ip");
    let is_own = find_address(&candidate.machine.facts, address).is_some();
    (is_own || advertised == Some(&address.to_string())).then_some(address)
}

/// Returns the candidate as a host of the roster, or the reason why it cannot be one.
pub(super) fn host(candidate: &Candidate, store: &ExistingStore) -> Result<Host, String> {
    let facts = &candidate.machine.facts;
    let is_own = |address: &Ipv4Addr| find_address(facts, *address).is_some();
    let host = |address| Host { ssh: candidate.machine.ssh.clone(), ..Host::new(&facts.name, address) };

    let leased = lease_address(candidate, store);
    if let (Some(daemon), None) = (candidate.daemon(Service::Overlayd), leased) {
        return Err(format!(
            "the store has no lease of this host for the IPv4 subnet in {}: check that {}.service belongs \
             to this cluster, and restart it",
            files::SUBNET_ENV,
            daemon.unit()
        ));
    }
    let has_lease = store.leases.iter().any(|(_, holder)| matches!(holder, IpAddr::V4(ip) if is_own(ip)));
    if candidate.daemon(Service::Overlayd).is_none() && has_lease {
        return Err(
            "it has a subnet lease, but flanneld or overlayd does not run: start it. If the host has no \
            containers, you can delete its key below the network's `subnets` instead"
                .to_owned(),
        );
    }

    if let Some(daemon) = candidate.daemon(Service::Store) {
        let name = daemon.member_name();
        let named = store.state.members.iter().filter(|member| member.name == name);
        let address = named.filter_map(address_of).find(is_own).ok_or(
            "the store has no member with its name and the peer URL https://ADDRESS:2380, where ADDRESS is \
             one of its own IPv4 addresses: compare with `cli member list`, and use `cli member update`",
        )?;
        return Ok(Host { is_store: true, ..host(address) });
    }

    let leased = leased.ok_or(
        "it runs neither a member nor an overlay: start them, or leave the host out and add it later \
         with `cli cluster up`",
    )?;
    if is_own(&leased) {
        return Ok(host(leased));
    }
    let own = facts.tunnel.source.or(facts.default_address).ok_or("it has no default route")?;
    Ok(Host { public: Some(leased), ..host(own) })
}

/// Reports the members that belong to no host of the roster.
pub(super) fn unnamed_members(roster: &Roster, store: &ExistingStore) -> Vec<Finding> {
    let is_named = |id| {
        let mut store_hosts = roster.hosts.iter().filter(|entry| entry.host.is_store);
        store_hosts.any(|entry| member(&entry.host, &store.state).is_some_and(|member| member.id == id))
    };
    let report = |member: &Member| {
        let urls = quoted(&member.peer_urls.join(","));
        obstacle("all hosts", format!("the store has a member at {urls}: name its host too"))
    };
    store.state.members.iter().filter(|member| !is_named(member.id)).map(report).collect()
}

/// Reports the subnet leases of hosts that are not adopted. Later changes of the network would cut them off.
pub(super) fn unnamed_leases(
    roster: &Roster,
    candidates: &[Candidate],
    store: &ExistingStore,
) -> Vec<Finding> {
    let is_named = |holder: IpAddr| {
        let mut addresses = candidates.iter().flat_map(|candidate| &candidate.machine.facts.addresses);
        roster.hosts.iter().any(|entry| entry.host.reached_at() == holder)
            || addresses.any(|address| address.ip == holder)
            || candidates
                .iter()
                .filter_map(|candidate| lease_address(candidate, store))
                .any(|ip| ip == holder)
    };
    let report = |(subnet, holder): &(_, IpAddr)| {
        let text = format!(
            "it has the subnet {subnet}: name this host too. With --ignore login it keeps working, but \
             `cli cluster` does not manage it until you adopt it"
        );
        Finding::problem("login", &holder.to_string(), text)
    };
    store.leases.iter().filter(|(_, holder)| !is_named(*holder)).map(report).collect()
}
