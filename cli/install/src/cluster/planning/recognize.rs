//! Determines the cluster's list of hosts (the roster), and matches the machines reached over SSH to its
//! entries. A machine is identified by its certificates, never by its host name. This module performs no I/O.

use std::{collections::BTreeMap, net::Ipv4Addr};

use cli_common::hosts::{self, Entry, Host, Roster};
use cli_protocol::cluster::{
    files,
    store_wire::{Member, StoreState},
};
use pki::identity::{HostId, KeyHash};

use super::{
    credentials::{Credentials, TrustedCas},
    inspected::InspectedHost,
};

/// Everything that a command has learned before it changes anything.
#[derive(Debug, Clone, Default)]
pub(crate) struct Survey {
    /// The hosts in `weft.hosts`.
    pub(crate) listed: Vec<Host>,
    /// The SSH destinations on the command line.
    pub(crate) named: Vec<String>,
    pub(crate) machines: Vec<Machine>,
    /// For each destination whose login failed, the reason.
    pub(crate) failures: BTreeMap<String, String>,
    pub(crate) trusted: TrustedCas,
    pub(crate) store: Option<StoreState>,
    /// The reason why no member responded, if any was queried.
    pub(crate) store_failure: Option<String>,
    pub(crate) roster: Option<Roster>,
}

/// A machine that was reached.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    pub(crate) inspected: InspectedHost,
    pub(crate) credentials: Credentials,
    /// Whether the machine was named on the command line.
    pub(crate) is_named: bool,
    /// Whether the machine has the cluster's CA certificate, or a certificate signed by that CA.
    pub(crate) belongs_to_cluster: bool,
}

/// How a machine relates to this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It has the certificates of a host in the roster.
    Known,
    /// It has no certificates issued by `cli cluster`.
    Blank,
    /// It has certificates of this cluster that are neither in the roster nor revoked.
    Unlisted,
    /// It has been removed, or is being removed.
    Removed,
    /// It is a clone: it has the certificates of a host that runs on another machine.
    Copy,
    /// It is in another cluster.
    Foreign,
}

/// A machine, and the roster's host that it matches, if any.
#[derive(Debug, Clone)]
pub(crate) struct Match {
    pub(crate) machine: Machine,
    pub(crate) relation: Relation,
    pub(crate) host: Option<HostId>,
}

/// Whether this SSH destination leads to this host, perhaps as another user.
pub(crate) fn leads_to(destination: &str, host: &Host) -> bool {
    fn without_user(destination: &str) -> &str {
        destination.rsplit('@').next().unwrap_or_default()
    }
    let name = without_user(destination);
    host.is_called(destination) || name == without_user(&host.ssh) || name == host.reached_at().to_string()
}

/// Whether a machine has this host's address. Behind NAT several hosts may share it, so the destination or
/// the ID must match too.
pub(crate) fn has_host_address(machine: &InspectedHost, host: &Host) -> bool {
    let advertised = files::variable(machine.facts.weft.file(files::OVERLAYD_ENV), super::tunnel::PUBLIC_IP);
    let has_id = host.site.is_some() && advertised == Some(&host.reached_at().to_string());
    machine.facts.addresses.iter().any(|address| address.ip == host.address)
        && (host.public.is_none() || has_id || leads_to(&machine.ssh, host))
}

/// Returns whether a member with these `--listen-client-urls` serves its usual client URL at `address`.
pub(crate) fn listens_at(urls: &str, address: Ipv4Addr) -> bool {
    let own = hosts::client_url(address);
    let matching = [own.as_str(), "https://0.0.0.0:2379", "https://[::]:2379", "https://:2379"];
    urls.split(',').any(|url| matching.contains(&url))
}

/// Returns the store member that a machine runs, or would run if it were started.
pub(crate) fn member_on<'a>(
    machine: &InspectedHost,
    host: Option<&Host>,
    store: &'a StoreState,
) -> Option<&'a Member> {
    let mut addresses = Vec::from_iter(host.map(Host::reached_at));
    // Behind NAT, other hosts may have the same addresses as this machine.
    if host.is_none_or(|host| host.public.is_none()) {
        addresses.extend(machine.facts.addresses.iter().map(|address| address.ip));
    }

    // An operator may have given the member a peer URL with a host name instead of an address.
    let name = machine.file(files::STORE_ENV).and_then(|settings| files::variable(settings, "ETCD_NAME"));
    let is_by_name = |member: &&Member| {
        name == Some(&member.name) && member.peer_urls.iter().all(|url| files::address_of_peer(url).is_none())
    };
    let by_address = addresses.into_iter().find_map(|address| store.member_at(&files::peer_url(address)));
    by_address.or_else(|| store.members.iter().find(is_by_name))
}

impl Machine {
    /// Returns this machine's copy of the list of hosts.
    fn list(&self) -> Vec<Host> {
        hosts::parse_lenient(self.inspected.file(files::HOSTS).unwrap_or_default())
    }

    /// Returns the initial members in this machine's `ETCD_INITIAL_CLUSTER`, or an empty list if its member
    /// joined later.
    pub(crate) fn initial_members(&self) -> Vec<Host> {
        let Some(settings) = self.inspected.file(files::STORE_ENV) else { return Vec::new() };
        let is_initial = files::variable(settings, "ETCD_INITIAL_CLUSTER_STATE") == Some("new");
        if !is_initial || !self.credentials.has("server") {
            return Vec::new();
        }

        let host = |member: &str| {
            let (name, url) = member.split_once('=').filter(|(name, _)| hosts::is_name(name))?;
            let address = files::address_of_peer(url)?;
            Some(Host { is_store: true, ..Host::new(name, address) })
        };
        let members = files::variable(settings, "ETCD_INITIAL_CLUSTER").unwrap_or_default();
        members.split(',').filter_map(host).collect()
    }

    /// Returns the peer address of this machine's member, if the machine has a member's data.
    pub(crate) fn member_address(&self) -> Option<Ipv4Addr> {
        if !self.inspected.has_data() {
            return None;
        }

        let settings = self.inspected.file(files::STORE_ENV)?;
        files::address_of_peer(files::variable(settings, "ETCD_INITIAL_ADVERTISE_PEER_URLS")?)
    }

    /// Returns the store's client URLs, according to this machine's files.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let own = self
            .inspected
            .file(files::STORE_ENV)
            .and_then(|text| files::variable(text, "ETCD_LISTEN_CLIENT_URLS"));
        let mut urls: Vec<String> =
            own.into_iter().flat_map(|urls| urls.split(',')).map(str::to_owned).collect();
        urls.retain(|url| url.starts_with("https://"));

        let mut list = self.list();
        if list.is_empty() {
            list = self.initial_members();
        }
        urls.extend(files::client_urls(&list));
        urls.sort();
        urls.dedup();
        urls
    }
}

impl Survey {
    pub(crate) fn has_quorum(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.has_quorum)
    }

    /// Whether the command line names this machine, and `weft.hosts` does not.
    pub(crate) fn is_new(&self, machine: &Machine) -> bool {
        machine.is_named && !self.listed.iter().any(|host| host.ssh == machine.inspected.ssh)
    }

    /// Returns the copies of the list on the cluster's hosts. A host gets its copy only once the store works.
    pub(crate) fn host_lists(&self) -> Vec<Vec<Host>> {
        let ours = self.machines.iter().filter(|machine| machine.belongs_to_cluster);
        ours.map(Machine::list).filter(|list| !list.is_empty()).collect()
    }

    /// Returns the public keys of the cluster that was found: those of its CAs and of its hosts.
    pub(crate) fn keys(&self) -> Vec<KeyHash> {
        let mut keys = hosts::keys_in(&self.trusted.pem);
        let ours = self.machines.iter().filter(|machine| machine.belongs_to_cluster);
        keys.extend(ours.flat_map(|machine| machine.credentials.keys()));
        keys.extend(self.roster.iter().flat_map(|roster| &roster.hosts).flat_map(|entry| &entry.keys));
        keys
    }

    /// Returns the store's roster, or else one that is derived from the hosts' files.
    pub(crate) fn current_roster(&self) -> Roster {
        self.roster.clone().unwrap_or_else(|| self.roster_from_files())
    }

    /// Derives the roster from the hosts' files. This is necessary if release 0.1.0 created the cluster, or
    /// if the store has never had a quorum or is unreachable.
    fn roster_from_files(&self) -> Roster {
        let lists = self.host_lists();
        let is_member = |host: &Host| {
            self.store
                .as_ref()
                .is_some_and(|store| store.member_at(&files::peer_url(host.reached_at())).is_some())
        };

        let mut candidates: Vec<Host> = if lists.is_empty() {
            // Until an initial member has started, the operator may still choose different ones.
            let bootstrap_machines = self
                .machines
                .iter()
                .filter(|candidate| candidate.inspected.has_data() || self.listed.is_empty());
            self.listed.iter().cloned().chain(bootstrap_machines.flat_map(Machine::initial_members)).collect()
        } else {
            // A host that was down for a while may still list hosts that are gone, so the majority decides.
            let is_in_most = |host: &Host| {
                let has =
                    |list: &&Vec<Host>| list.iter().any(|other| other.reached_at() == host.reached_at());
                2 * lists.iter().filter(has).count() > lists.len()
            };
            lists.iter().flatten().filter(|host| is_in_most(host) || is_member(host)).cloned().collect()
        };
        candidates.extend(self.listed.iter().filter(|host| is_member(host)).cloned());

        let mut list: Vec<Host> = Vec::new();
        for host in candidates {
            if host.find_duplicate(&list).is_none() {
                list.push(host);
            }
        }

        let ours = || self.machines.iter().filter(|machine| machine.belongs_to_cluster);
        // Only release 0.1.0 generated a certificate revocation list (CRL).
        let is_from_earlier_release = ours().any(|candidate| {
            candidate.credentials.lacks_id() || candidate.inspected.file(files::CRL).is_some()
        });
        let has_only_initial_hosts = |entries: &[Entry]| {
            ours()
                .filter_map(|candidate| candidate.credentials.id())
                .all(|id| entries.iter().any(|entry| entry.id == id))
        };

        let mut entries: Vec<Entry> = list.into_iter().map(Entry::founding).collect();
        let has_unknown_keys =
            is_from_earlier_release || (!lists.is_empty() && !has_only_initial_hosts(&entries));
        for entry in &mut entries {
            entry.has_unknown_keys = has_unknown_keys;
            let id = ours()
                .find(|candidate| has_host_address(&candidate.inspected, &entry.host))
                .and_then(|candidate| candidate.credentials.id());
            entry.id = id.unwrap_or(entry.id);
        }

        // A cloned machine has the id of its original, and needs one of its own.
        for at in 0..entries.len() {
            if entries[..at].iter().any(|other| other.id == entries[at].id) {
                entries[at].id = Entry::founding(entries[at].host.clone()).id;
            }
        }
        Roster { hosts: entries, ..Roster::default() }
    }

    /// Matches each machine to a host of this roster: by its certificates, or else by its address.
    pub(crate) fn recognize(&self, roster: &Roster) -> Vec<Match> {
        let mut matches: Vec<Match> =
            self.machines.iter().map(|machine| self.classify(machine, roster)).collect();
        let is_free =
            |matches: &[Match], entry: &Entry| matches.iter().all(|other| other.host != Some(entry.id));

        // Match the machines that have a host's certificates, but another address.
        for index in 0..matches.len() {
            if matches[index].relation == Relation::Known && matches[index].host.is_none() {
                let credentials = &matches[index].machine.credentials;
                let host = roster
                    .hosts
                    .iter()
                    .find(|entry| credentials.belong_to(entry) && is_free(&matches, entry));
                matches[index].host = host.map(|entry| entry.id);
                matches[index].relation = if host.is_some() { Relation::Known } else { Relation::Copy };
            }
        }

        // Match the machines that have a host's address, but not its certificates.
        for index in 0..matches.len() {
            let Match { machine: Machine { inspected, .. }, relation, host: None } = &matches[index] else {
                continue;
            };
            let is_at_address = |host: &Host| {
                has_host_address(inspected, host)
                    || (*relation == Relation::Blank && leads_to(&inspected.ssh, host))
            };
            let host =
                roster.hosts.iter().find(|entry| is_at_address(&entry.host) && is_free(&matches, entry));
            if host.is_some() && *relation == Relation::Unlisted {
                matches[index].relation = Relation::Known;
            }
            matches[index].host = host.map(|entry| entry.id);
        }

        // Two machines match one host: they are behind one NAT, or are one machine under two destinations.
        for index in 0..matches.len() {
            if matches[index].host.is_some()
                && matches[..index].iter().any(|other| other.host == matches[index].host)
            {
                matches[index].host = None;
                matches[index].relation = Relation::Copy;
            }
        }
        matches
    }

    /// Classifies a machine by its own certificates and addresses, without regard to the other machines.
    fn classify(&self, machine: &Machine, roster: &Roster) -> Match {
        let Machine { inspected, credentials, .. } = machine;
        let store = self.store.as_ref();
        let has_certificates = |entry: &&Entry| credentials.belong_to(entry);
        let exact_match = roster
            .hosts
            .iter()
            .filter(has_certificates)
            .find(|entry| has_host_address(inspected, &entry.host));

        let is_unmanaged = inspected.file(files::HOSTS).is_none() && !credentials.is_trusted();
        let is_revoked = store
            .is_some_and(|store| credentials.revocations().any(|revocation| store.has_revoked(&revocation)));
        let relation = if credentials.is_empty() || is_unmanaged {
            Relation::Blank
        } else if is_revoked {
            Relation::Removed
        } else if exact_match.is_some() {
            Relation::Known
        } else if roster.leaving.iter().any(|leaver| credentials.belong_to(&leaver.entry)) {
            Relation::Removed
        } else if roster.hosts.iter().any(|entry| has_certificates(&entry)) {
            Relation::Known
        } else if credentials.is_trusted() {
            Relation::Unlisted
        } else {
            Relation::Foreign
        };

        let host = if relation == Relation::Known { exact_match.map(|entry| entry.id) } else { None };
        Match { machine: machine.clone(), relation, host }
    }
}
