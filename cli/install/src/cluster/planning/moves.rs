//! Finds the hosts whose IP addresses have changed, and checks whether they can be moved. This module
//! performs no I/O.

use std::net::Ipv4Addr;

use cli_common::hosts::{Entry, Host};
use cli_protocol::cluster::{files, wire::AllowRule};
use cli_ssh::finding::Finding;
use overlay_types::Subnet;

use super::{
    address, cluster_checks,
    inspected::InspectedHost,
    layout::Layout,
    recognize::{Machine, has_host_address, member_on},
    target::Target,
};

/// A host and its previous address.
#[derive(Debug, Clone)]
pub(crate) struct Move {
    /// The host, with its current address.
    pub(crate) target: Target,
    /// The host as it is recorded.
    pub(crate) old: Host,
    /// The names of the certificates that must be issued for the current address.
    pub(crate) certificates: Vec<&'static str>,
}

impl Move {
    fn new(entry: &Entry, machine: &Machine, all: &[Host], listed: &[Host]) -> Self {
        let old = entry.host.clone();
        let mut target = Target::new(entry, machine.inspected.clone(), machine.credentials.clone());
        let host = &mut target.host;
        host.address = address::replacement(&old, &machine.inspected, all).unwrap_or(old.address);
        if machine.is_named {
            host.public = address::new_public(&old, &machine.inspected, listed).or(old.public);
        }

        let mut certificates = Vec::new();
        if *host != old {
            host.ssh.clone_from(&machine.inspected.ssh);
            certificates.extend(files::CERTIFICATES.into_iter().filter(|name| machine.credentials.has(name)));
        }
        Self { target, old, certificates }
    }

    pub(crate) fn has_new_address(&self) -> bool {
        self.old != self.target.host
    }

    /// Returns the old and the new address. They are the public ones if those differ.
    pub(crate) fn addresses(&self) -> [Ipv4Addr; 2] {
        let hosts = [&self.old, &self.target.host];
        if self.old.public == self.target.host.public {
            hosts.map(|host| host.address)
        } else {
            hosts.map(Host::reached_at)
        }
    }

    /// Returns the host's `store.env` with its current addresses, if it has that file.
    pub(crate) fn store_settings(&self) -> Option<String> {
        let Target { host, machine, .. } = &self.target;
        // An interrupted move may have left a third address there.
        let listened = listen_address(machine).unwrap_or(self.old.address);
        let advertised =
            store_setting(machine, "ETCD_INITIAL_ADVERTISE_PEER_URLS").and_then(files::address_of_peer);
        let advertised = advertised.unwrap_or(self.old.reached_at());

        let update = |line: &str| {
            let (old, new) = if line.contains("ETCD_LISTEN_") {
                (listened, host.address)
            } else {
                (advertised, host.reached_at())
            };
            line.replace(&format!("//{old}:"), &format!("//{new}:"))
        };
        Some(machine.file(files::STORE_ENV)?.split_inclusive('\n').map(update).collect())
    }

    /// Returns a rule with the new address for each of the `opened` rules that has the old one.
    pub(crate) fn firewall_rules(&self, opened: &[AllowRule]) -> Vec<AllowRule> {
        let [old, new] = self.addresses().map(Subnet::host);
        let moved = |rule: &AllowRule| {
            let AllowRule::PortFrom(port, source) = *rule else { return None };
            if source == old { Some(AllowRule::PortFrom(port, new)) } else { None }
        };
        opened.iter().filter_map(moved).filter(|rule| !opened.contains(rule)).collect()
    }

    pub(crate) fn member_name(&self) -> Option<&str> {
        store_setting(&self.target.machine, "ETCD_NAME")
    }

    /// Reports that the host has lost its address, and how to confirm the new one.
    pub(crate) fn unconfirmed(&self) -> Option<Finding> {
        address::check_address(&self.old, &self.target.machine)
    }

    /// Reports that the new address is recorded for another host, whose member and lease are known by it.
    pub(crate) fn conflict(&self, layout: &Layout) -> Option<Finding> {
        let Target { host: host @ Host { name, .. }, machine, .. } = &self.target;
        let address = host.reached_at();
        let hosts = layout.survey.current_roster().list();
        let is_other = |other: &&Host| other.name != *name && other.name != machine.facts.name;
        let other = &hosts.iter().filter(is_other).find(|other| other.reached_at() == address)?.name;
        let text = format!(
            "its new address {address} belongs to {other} in the list of hosts. Give it its old address {}, \
             or one that is not in that list. If {other} is lost, run `cli cluster remove {other} --ignore \
             address` first",
            self.old.reached_at()
        );
        Some(Finding::fatal("address", name, text))
    }
}

fn store_setting<'a>(machine: &'a InspectedHost, name: &str) -> Option<&'a str> {
    files::variable(machine.file(files::STORE_ENV)?, name).filter(|value| !value.is_empty())
}

fn listen_address(machine: &InspectedHost) -> Option<Ipv4Addr> {
    files::address_of_peer(store_setting(machine, "ETCD_LISTEN_PEER_URLS")?).filter(|ip| !ip.is_unspecified())
}

/// Returns the roster's hosts that have a new address.
pub(crate) fn moved_hosts(layout: &Layout) -> Vec<Move> {
    let roster = layout.survey.current_roster();
    let all = roster.list();
    let moves = layout.targets.iter().filter(|target| target.credentials.is_trusted()).filter_map(|target| {
        let machine =
            layout.survey.machines.iter().find(|machine| machine.inspected.ssh == target.machine.ssh)?;
        Some(Move::new(roster.entry(target.id)?, machine, &all, &layout.survey.listed))
    });
    moves.filter(Move::has_new_address).collect()
}

/// Returns all reached machines that have a member's data, whether they have moved or not. It relies on their
/// own files, because the roster may be unreadable without a quorum.
pub(crate) fn members(layout: &Layout) -> Vec<Move> {
    let all = layout.roster.list();
    let member = |machine: &Machine| {
        let Machine { inspected, credentials, .. } = machine;
        let advertised = machine.member_address().filter(|_| credentials.has("server"))?;
        let address = listen_address(inspected).unwrap_or(advertised);
        let mut entry = Entry::founding(Host {
            name: inspected.facts.name.clone(),
            address,
            site: None,
            public: (advertised != address).then_some(advertised),
            is_store: true,
            ssh: inspected.ssh.clone(),
        });
        entry.id = credentials.id().unwrap_or(entry.id);
        Some(Move::new(&entry, machine, &all, &layout.survey.listed))
    };
    let mut found: Vec<Move> = layout.survey.machines.iter().filter_map(member).collect();
    // A clone must never vote beside its original, which is the one that has kept its address.
    found.sort_by_key(Move::has_new_address);
    let mut members: Vec<Move> = Vec::new();
    for member in found {
        if members.iter().all(|other| other.target.id != member.target.id) {
            members.push(member);
        }
    }
    members
}

/// Returns the value of [`files::EXTRA_PEER_URLS`] that lets these members find each other.
pub(crate) fn extra_peer_urls(members: &[Move]) -> String {
    let entry = |member: &Move| {
        Some(format!("{}={}", member.member_name()?, files::peer_url(member.target.host.reached_at())))
    };
    members.iter().filter_map(entry).collect::<Vec<_>>().join(",")
}

/// Returns whether the member has [`files::EXTRA_PEER_URLS`], which marks an unfinished move.
pub(crate) fn has_extra_peer_urls(machine: &InspectedHost) -> bool {
    let in_force = machine.facts.weft.in_force.get(files::EXTRA_PEER_URLS);
    store_setting(machine, files::EXTRA_PEER_URLS).is_some() || in_force.is_some_and(|urls| !urls.is_empty())
}

/// Returns whether every member is known to serve at the address that the store has for it.
pub(crate) fn are_recorded(layout: &Layout) -> bool {
    layout.store.members.iter().all(|member| {
        let runs_it = |Target { host, machine, .. }: &Target| {
            has_host_address(machine, host) && member_on(machine, Some(host), &layout.store) == Some(member)
        };
        member.is_serving && layout.targets.iter().any(runs_it)
    })
}

/// Checks that these members can form a quorum.
pub(crate) fn check_reconnection(layout: &Layout, members: &[Move]) -> Option<Finding> {
    let machines = &layout.survey.machines;
    let hosts = layout.roster.list();
    let vacant = hosts.iter().filter(|host| {
        host.is_store && !machines.iter().any(|machine| has_host_address(&machine.inspected, host))
    });
    // Without the store, it may be unknown which host a machine at a new address is. Assume that it is a
    // missing one.
    let elsewhere = machines.iter().filter(|machine| {
        machine.belongs_to_cluster && !hosts.iter().any(|host| has_host_address(&machine.inspected, host))
    });
    let unreachable = vacant.count().saturating_sub(elsewhere.count());
    if unreachable >= members.len() {
        return Some(cluster_checks::no_quorum(layout));
    }
    None
}
