//! Which hosts the cluster has, and which machine is which of them. A machine is known by its certificates, and never by its name. Pure.

use std::{collections::BTreeMap, net::Ipv4Addr};

use pki::identity::{HostId, KeyHash};

use super::{
    credentials::{Credentials, Trusted},
    inspected::InspectedHost,
};
use crate::{
    cluster::protocol::{
        files,
        store_wire::{Member, StoreState},
    },
    hosts::{self, Entry, Host, Roster},
};

/// All that is known before anything is changed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Survey {
    /// The hosts in `weft.hosts`.
    pub(crate) listed: Vec<Host>,
    /// The destinations of the hosts on the command line.
    pub(crate) named: Vec<String>,
    pub(crate) machines: Vec<Machine>,
    /// Why nobody was reached at these destinations.
    pub(crate) failures: BTreeMap<String, String>,
    pub(crate) trusted: Trusted,
    pub(crate) store: Option<StoreState>,
    /// Why no member has answered, if one was asked.
    pub(crate) store_failure: Option<String>,
    pub(crate) roster: Option<Roster>,
}

/// A machine that was reached.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    pub(crate) inspected: InspectedHost,
    pub(crate) credentials: Credentials,
    pub(crate) is_named: bool,
    /// Whether it has the cluster's CA, or a certificate of it.
    pub(crate) is_of_cluster: bool,
}

/// What a machine has been so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Past {
    /// It has the certificates of a host in the roster.
    Known,
    /// It has no certificates of `cli cluster`.
    Blank,
    /// It has certificates of this cluster that are neither in the roster nor revoked.
    Unlisted,
    /// It has been removed, or is being removed.
    Removed,
    /// It has the certificates of a host that is somewhere else.
    Copy,
    /// It is in another cluster.
    Foreign,
}

/// A machine with the host whose place it has.
#[derive(Debug, Clone)]
pub(crate) struct Match {
    pub(crate) machine: Machine,
    pub(crate) past: Past,
    pub(crate) host: Option<HostId>,
}

/// Whether `ssh` gets to this host by this destination, perhaps as another user.
pub(crate) fn is_way_to(destination: &str, host: &Host) -> bool {
    fn without_user(destination: &str) -> &str {
        destination.rsplit('@').next().unwrap_or_default()
    }
    let name = without_user(destination);
    host.is_called(destination) || name == without_user(&host.ssh) || name == host.reached_at().to_string()
}

/// Whether a machine has the address of this host. Behind NAT that may be the address of others, too.
pub(crate) fn is_at(machine: &InspectedHost, host: &Host) -> bool {
    machine.facts.addresses.iter().any(|address| address.ip == host.address)
        && (host.public.is_none() || is_way_to(&machine.ssh, host))
}

/// The member that a machine runs, or would run if it were started.
pub(crate) fn member_on<'a>(
    machine: &InspectedHost,
    host: Option<&Host>,
    store: &'a StoreState,
) -> Option<&'a Member> {
    let own = machine.facts.addresses.iter().map(|address| address.ip);
    let mut addresses = host
        .map(Host::reached_at)
        .into_iter()
        .chain(own.filter(|_| host.is_none_or(|host| host.public.is_none())));
    // An operator may have given it a URL with a host name.
    let name = machine.file(files::STORE_ENV).and_then(|settings| files::variable(settings, "ETCD_NAME"));
    let is_by_name = |member: &&Member| {
        name == Some(&member.name) && member.peer_urls.iter().all(|url| files::address_of_peer(url).is_none())
    };
    let by_address = addresses.find_map(|address| store.member_at(&files::peer_url(address)));
    by_address.or_else(|| store.members.iter().find(is_by_name))
}

impl Machine {
    /// Its copy of the list of hosts.
    fn list(&self) -> Vec<Host> {
        hosts::readable(self.inspected.file(files::HOSTS).unwrap_or_default())
    }

    /// The members with which its own was first started.
    pub(crate) fn founders(&self) -> Vec<Host> {
        let settings = self.inspected.file(files::STORE_ENV).filter(|_| self.credentials.has("server"));
        let settings =
            settings.filter(|text| files::variable(text, "ETCD_INITIAL_CLUSTER_STATE") == Some("new"));
        let members =
            settings.and_then(|text| files::variable(text, "ETCD_INITIAL_CLUSTER")).unwrap_or_default();
        let host = |member: &str| {
            let (name, url) = member.split_once('=').filter(|(name, _)| hosts::is_name(name))?;
            let address = files::address_of_peer(url)?;
            Some(Host {
                name: name.to_owned(),
                address,
                public: None,
                is_store: true,
                ssh: address.to_string(),
            })
        };
        members.split(',').filter_map(host).collect()
    }

    /// Where the others reach its member, if it has the data of one.
    pub(crate) fn member_address(&self) -> Option<Ipv4Addr> {
        let settings = self.inspected.file(files::STORE_ENV).filter(|_| self.inspected.has_data())?;
        files::address_of_peer(files::variable(settings, "ETCD_INITIAL_ADVERTISE_PEER_URLS")?)
    }

    /// Where it knows the store to be.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let own = self
            .inspected
            .file(files::STORE_ENV)
            .and_then(|text| files::variable(text, "ETCD_LISTEN_CLIENT_URLS"));
        let mut urls: Vec<String> =
            own.into_iter().flat_map(|urls| urls.split(',')).map(str::to_owned).collect();
        urls.retain(|url| url.starts_with("https://"));
        let list = Some(self.list()).filter(|list| !list.is_empty()).unwrap_or_else(|| self.founders());
        urls.extend(files::client_urls(&list));
        urls.sort();
        urls.dedup();
        urls
    }
}

impl Survey {
    pub(crate) fn has_majority(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.has_majority)
    }

    /// Whether it is named beside the hosts of `weft.hosts`.
    pub(crate) fn is_new(&self, machine: &Machine) -> bool {
        machine.is_named && !self.listed.iter().any(|host| host.ssh == machine.inspected.ssh)
    }

    /// The lists that the cluster's hosts have. A host gets one only when the store works.
    pub(crate) fn lists(&self) -> Vec<Vec<Host>> {
        let ours = self.machines.iter().filter(|machine| machine.is_of_cluster);
        ours.map(Machine::list).filter(|list| !list.is_empty()).collect()
    }

    /// The public keys of the cluster that was found: those of its CAs and of its hosts.
    pub(crate) fn keys(&self) -> Vec<KeyHash> {
        let mut keys = hosts::keys_in(&self.trusted.pem);
        let ours = self.machines.iter().filter(|machine| machine.is_of_cluster);
        keys.extend(ours.flat_map(|machine| machine.credentials.keys()));
        keys.extend(self.roster.iter().flat_map(|roster| &roster.hosts).flat_map(|entry| &entry.keys));
        keys
    }

    /// The store's roster, or else the one that follows from the files.
    pub(crate) fn present_roster(&self) -> Roster {
        self.roster.clone().unwrap_or_else(|| self.roster_from_files())
    }

    /// The hosts of a cluster that an earlier release has made, or whose store has not worked yet, or does not answer.
    fn roster_from_files(&self) -> Roster {
        let lists = self.lists();
        let is_member = |host: &Host| {
            self.store
                .as_ref()
                .is_some_and(|store| store.member_at(&files::peer_url(host.reached_at())).is_some())
        };
        let mut candidates: Vec<Host> = if lists.is_empty() {
            // Until a founder has started, the operator may choose others.
            let founders =
                self.machines.iter().filter(|one| one.inspected.has_data() || self.listed.is_empty());
            self.listed.iter().cloned().chain(founders.flat_map(Machine::founders)).collect()
        } else {
            // One that was away for a while may still list hosts that are gone.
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
            if host.same_among(&list).is_none() {
                list.push(host);
            }
        }
        let ours = || self.machines.iter().filter(|machine| machine.is_of_cluster);
        // Only earlier releases write a list of revoked certificates.
        let is_from_earlier_release =
            ours().any(|one| one.credentials.lacks_id() || one.inspected.file(files::CRL).is_some());
        let has_only_founders = |entries: &[Entry]| {
            ours().filter_map(|one| one.credentials.id()).all(|id| entries.iter().any(|entry| entry.id == id))
        };
        let mut entries: Vec<Entry> = list.into_iter().map(Entry::founding).collect();
        let has_unknown_keys = is_from_earlier_release || !lists.is_empty() && !has_only_founders(&entries);
        for entry in &mut entries {
            entry.has_unknown_keys = has_unknown_keys;
            let id =
                ours().find(|one| is_at(&one.inspected, &entry.host)).and_then(|one| one.credentials.id());
            entry.id = id.unwrap_or(entry.id);
        }
        // A copy of a machine has its id.
        for at in 0..entries.len() {
            if entries[..at].iter().any(|other| other.id == entries[at].id) {
                entries[at].id = Entry::founding(entries[at].host.clone()).id;
            }
        }
        Roster { hosts: entries, ..Roster::default() }
    }

    /// Finds out which machine is which host of this roster, or has taken its address.
    pub(crate) fn recognize(&self, roster: &Roster) -> Vec<Match> {
        let mut all: Vec<Match> =
            self.machines.iter().map(|machine| self.first_look(machine, roster)).collect();
        let is_free = |all: &[Match], entry: &Entry| all.iter().all(|other| other.host != Some(entry.id));
        // It has a host's certificates, and another address.
        for at in 0..all.len() {
            if all[at].past == Past::Known && all[at].host.is_none() {
                let credentials = &all[at].machine.credentials;
                let host =
                    roster.hosts.iter().find(|entry| credentials.are_of(entry) && is_free(&all, entry));
                all[at].host = host.map(|entry| entry.id);
                all[at].past = if host.is_some() { Past::Known } else { Past::Copy };
            }
        }
        // It is in the place of a host, without that one's certificates.
        for at in 0..all.len() {
            let Match { machine: Machine { inspected, .. }, past, host: None } = &all[at] else { continue };
            let is_its_place = |host: &Host| {
                is_at(inspected, host) || *past == Past::Blank && is_way_to(&inspected.ssh, host)
            };
            let host = roster.hosts.iter().find(|entry| is_its_place(&entry.host) && is_free(&all, entry));
            if host.is_some() && *past == Past::Unlisted {
                all[at].past = Past::Known;
            }
            all[at].host = host.map(|entry| entry.id);
        }
        // Two at one address: behind NAT, or one that is logged in to twice.
        for at in 0..all.len() {
            if all[at].host.is_some() && all[..at].iter().any(|other| other.host == all[at].host) {
                (all[at].host, all[at].past) = (None, Past::Copy);
            }
        }
        all
    }

    /// What a machine's own certificates and addresses say.
    fn first_look(&self, machine: &Machine, roster: &Roster) -> Match {
        let Machine { inspected, credentials, .. } = machine;
        let store = self.store.as_ref();
        let its_own = |entry: &&Entry| credentials.are_of(entry);
        let at_home = roster.hosts.iter().filter(its_own).find(|entry| is_at(inspected, &entry.host));
        let past = if credentials.is_empty()
            || inspected.file(files::HOSTS).is_none() && !credentials.is_trusted()
        {
            Past::Blank
        } else if store.is_some_and(|store| credentials.revocations().any(|one| store.has_revoked(&one))) {
            Past::Removed
        } else if at_home.is_some() {
            Past::Known
        } else if roster.leaving.iter().any(|leaver| credentials.are_of(&leaver.entry)) {
            Past::Removed
        } else if roster.hosts.iter().any(|entry| its_own(&entry)) {
            Past::Known
        } else if credentials.is_trusted() {
            Past::Unlisted
        } else {
            Past::Foreign
        };
        Match {
            machine: machine.clone(),
            past,
            host: at_home.filter(|_| past == Past::Known).map(|entry| entry.id),
        }
    }
}
