//! The preflight check `clients`, which keeps a command from locking out a client of the store. This module
//! performs no I/O.
//!
//! A *foreign client* is one that `cli cluster` does not keep working by itself, such as a Kubernetes API
//! server or a backup job. [`foreign`] finds them, and [`Clients`] says what each change does to them.

mod foreign;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt::Write as _, net::Ipv4Addr};

use cli_common::{
    hosts::Host,
    known_clients::{Incomplete, KnownClient, MemberTable, Origin, rough, seen_clients},
    section::{english_list, grouped},
};
use cli_protocol::cluster::{files, store_wire::Member};
use cli_ssh::finding::Finding;
use pki::{identity::Revocation, inspect::Certificate};

use self::foreign::Home;
use super::{
    layout::{Layout, Status},
    step::{Plan, Step},
    target::Target,
};

/// The name of the check.
pub(crate) const CHECK: &str = "clients";
/// The problem of clients whose certificate from the new CA proves nothing, because `cli cluster` has
/// replaced it under them. Go programs reread their certificate for each connection, but not their CA file.
pub(crate) const NEEDS_RESTART: &str = "these clients use a host's own certificate, so the store cannot see \
    whether they have loaded the new CA. Restart each of them with the host's current CA file. Then, if no \
    other client is a problem, add --ignore clients";
/// The maximum number of clients that one finding lists.
const MAX_LISTED: usize = 20;

/// What the members know of the store's foreign clients.
#[derive(Debug)]
pub(crate) struct Clients {
    foreign: Vec<KnownClient>,
    /// The members' tables, each with the name of its member's host.
    tables: Vec<(String, MemberTable)>,
}

/// The part of a plan of `up`, `replace` or `remove` that can take a client's access away.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// The names of the hosts whose certificates are revoked, each with its revocations.
    revoked: Vec<(String, Vec<Revocation>)>,
    /// The hosts at whose address no member will run any more.
    members: Vec<Host>,
}

impl Removals {
    pub(crate) fn of(layout: &Layout, plan: &Plan) -> Self {
        let mut removals = Self::default();
        // Without a quorum nothing is removed, and removing the last host ends the store on purpose.
        if layout.status != Status::Working || layout.roster.hosts.is_empty() {
            return removals;
        }

        // An earlier command has checked the removals that it has recorded, and they must be finished.
        let recorded = layout.survey.current_roster().leaving;
        for leaver in &layout.roster.leaving {
            if recorded.iter().any(|other| other.entry.id == leaver.entry.id) {
                continue;
            }
            let host = &leaver.entry.host;
            removals.revoked.push((host.name.clone(), layout.roster.revocations_of(&leaver.entry)));

            let mut members = layout.roster.hosts.iter().filter(|entry| entry.host.is_store);
            if leaver.member.is_some() && members.all(|entry| entry.host.reached_at() != host.reached_at()) {
                removals.members.push(host.clone());
            }
        }

        let retired = plan.hosts(|step| matches!(step, Step::RetireMembers(_)));
        let revoked = plan.hosts(|step| matches!(step, Step::RevokeOldKeys(_)));
        for target in &layout.targets {
            if retired.contains(&target.id) {
                removals.members.push(target.host.clone());
            }
            if let Some(entry) = layout.roster.entry(target.id)
                && revoked.contains(&target.id)
            {
                let gets_key = plan.certificates(target.id).is_some_and(|new| new.restricts);
                let mut old = entry.keys.clone();
                old.retain(|key| gets_key || !target.credentials.keys().contains(key));
                old.retain(|key| !layout.roster.is_shared(key, entry.id));
                removals
                    .revoked
                    .push((entry.host.name.clone(), old.into_iter().map(Revocation::Key).collect()));
            }
        }
        removals
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.revoked.is_empty() && self.members.is_empty()
    }
}

impl Clients {
    /// `tables` has the members' tables by their ids.
    pub(crate) fn new(layout: &Layout, mut tables: BTreeMap<u64, MemberTable>) -> Self {
        let leaving = layout.roster.leaving.iter().map(|leaver| &leaver.entry);
        let hosts: Vec<&Host> = layout.roster.hosts.iter().chain(leaving).map(|entry| &entry.host).collect();
        let name = |member: &Member| {
            let host =
                hosts.iter().find(|host| member.peer_urls.contains(&files::peer_url(host.reached_at())));
            host.map_or_else(|| format!("the member {:x}", member.id), |host| host.name.clone())
        };

        let started = layout.store.members.iter().filter(|member| !member.name.is_empty());
        let tables = started.map(|member| (name(member), tables.remove(&member.id).unwrap_or_default()));
        let mut clients = Self::of_hosts(&Home::all(layout), tables.collect());
        clients.foreign.retain(|client| !client.revocations().any(|one| layout.store.has_revoked(&one)));
        clients
    }

    fn of_hosts(homes: &[Home], tables: Vec<(String, MemberTable)>) -> Self {
        let seen = seen_clients(tables.iter().map(|(name, table)| (name.as_str(), table)));
        Self { foreign: foreign::select(&seen, homes), tables }
    }

    /// Checks a renewal that keeps the CA's key. It locks nobody out, but a client's copy of the CA's
    /// certificate still expires in `days_left` days.
    pub(crate) fn check_renewal(&self, days_left: i64) -> Vec<Finding> {
        let expiry =
            if days_left < 0 { "has expired".to_owned() } else { format!("expires in {days_left} days") };
        let advice = format!(
            "the current certificate of the CA {expiry}, and the CA files of other clients are not renewed. \
             Afterwards, give each a copy of {}, and restart it",
            files::CA
        );
        let mut findings = Vec::from_iter(warning("all hosts", &advice, self.with_tls()));
        findings.extend(self.doubts("have a CA file that is not renewed"));
        findings
    }

    /// Checks the end of the trust in the old CA. `new_ca` is the CA that replaces it, if that exists
    /// already.
    pub(crate) fn check_rotation(&self, new_ca: Option<&Certificate>) -> Vec<Finding> {
        let (switched, others): (Vec<_>, Vec<_>) =
            self.with_tls().partition(|client| has_switched(client, new_ca));

        let lockout = if new_ca.is_some() {
            "these clients have not been seen with a certificate from the new CA, and would lose access. See \
             `cli help install`, under \"Replacing the CA\". If a key is stolen, add --ignore clients, which \
             locks them out"
        } else {
            "a new CA would lock out these clients. To give them time to switch, add --keep-old-ca. If a key \
             is stolen, add --ignore clients, which locks them out"
        };
        let unproven = "these clients have a certificate from the new CA. They keep working if they have \
            been restarted with a CA file that has the new CA, which the store cannot see";

        let mut findings = Vec::from_iter(problem("all hosts", lockout, others));
        findings.extend(self.check_restarts(new_ca));
        let with_own_certificate = switched.into_iter().filter(|client| client.host().is_none());
        findings.extend(warning("all hosts", unproven, with_own_certificate));
        findings.extend(self.doubts("lose access"));
        findings
    }

    /// Checks that `new_ca` can sign the `server` certificates of these hosts during a rotation.
    pub(crate) fn check_new_servers(&self, new_ca: Option<&Certificate>, hosts: &[String]) -> Vec<Finding> {
        if hosts.is_empty() {
            return Vec::new();
        }

        let text = format!(
            "the store would get a certificate from the new CA on {}, and these clients would reject it, \
             because they have not switched to that CA. Switch them first: see `cli help install`, under \
             \"Replacing the CA\". If they may lose access, add --ignore clients",
            english_list(hosts)
        );
        let others = self.with_tls().filter(|client| !has_switched(client, new_ca));
        problem("all hosts", &text, others).into_iter().chain(self.check_restarts(new_ca)).collect()
    }

    /// Reports the clients that have a host's own certificate from `new_ca`.
    fn check_restarts(&self, new_ca: Option<&Certificate>) -> Option<Finding> {
        let unproven =
            self.with_tls().filter(|client| client.host().is_some() && has_switched(client, new_ca));
        problem("all hosts", NEEDS_RESTART, unproven)
    }

    pub(crate) fn check_removals(&self, Removals { revoked, members }: &Removals) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, revocations) in revoked {
            let text = "these clients use a certificate of this host, and its revocation would lock them \
                out. Give them their own, with the same common name. If they may lose access, as when the \
                key is stolen, add --ignore clients";
            let is_revoked =
                |client: &&KnownClient| client.revocations().any(|one| revocations.contains(&one));
            findings.extend(problem(name, text, self.foreign.iter().filter(is_revoked)));
        }

        for host in members {
            let (name, address) = (&host.name, host.reached_at());
            let stays = |member: &String| members.iter().all(|host| host.name != *member);
            let is_stranded =
                |client: &&KnownClient| client.members.contains(name) && !client.members.iter().any(stays);
            let (stranded, others): (Vec<_>, Vec<_>) = self.users_of(name).partition(is_stranded);

            let text = "these clients have used no member that stays, and would lose access. Add the other \
                members to their endpoints, and restart them. If they may lose access, add --ignore clients";
            findings.extend(problem(name, text, stranded));
            let text = format!(
                "no member will run at {address}, so afterwards remove it from the endpoints of these \
                 clients, such as --etcd-servers"
            );
            findings.extend(warning(name, &text, others));
        }

        findings.extend(self.doubts("lose access"));
        findings
    }

    /// Checks the move of a member, which has already lost its old address.
    pub(crate) fn check_move(&self, name: &str, [old, new]: [Ipv4Addr; 2]) -> Option<Finding> {
        let text =
            format!("replace {old} with {new} in the endpoints of these clients, such as --etcd-servers");
        let remote = self.users_of(name).filter(|client| matches!(client.origin, Origin::Address(_)));
        warning(name, &text, remote)
    }

    /// Returns the clients that verify the members' certificates.
    pub(crate) fn with_tls(&self) -> impl Iterator<Item = &KnownClient> {
        self.foreign.iter().filter(|client| client.uses_tls)
    }

    /// Returns the clients of a member. Without its table, those of the other members probably use it too.
    fn users_of(&self, name: &str) -> impl Iterator<Item = &KnownClient> {
        let has_table =
            self.tables.iter().any(|(of, table)| of == name && matches!(table, MemberTable::Read(_)));
        self.foreign.iter().filter(move |client| {
            if has_table {
                client.members.contains(name)
            } else {
                matches!(client.origin, Origin::Address(_))
            }
        })
    }

    /// Warns if a client may be missing from the tables. `effect` says what could happen to it.
    pub(crate) fn doubts(&self, effect: &str) -> Option<Finding> {
        let doubt = |(name, table): &(String, MemberTable)| {
            let why = match table {
                MemberTable::Unreadable => "cannot be read".to_owned(),
                MemberTable::Missing => "does not exist before `cli cluster upgrade`".to_owned(),
                MemberTable::Read(table) => match table.incomplete()? {
                    Incomplete::TooYoung(_) => "is too young to know a weekly job".to_owned(),
                    Incomplete::Dropped => "has been full".to_owned(),
                    Incomplete::Gap(length) => format!("has a gap of {}", rough(length)),
                },
            };
            Some((why, name.clone()))
        };
        let doubts: BTreeMap<_, Vec<_>> = grouped(self.tables.iter().filter_map(doubt));
        let mut reasons: Vec<String> =
            doubts.iter().map(|(why, names)| format!("{why} on {}", english_list(names))).collect();
        if self.tables.is_empty() {
            reasons.push("cannot be read while the store is down".to_owned());
        }
        if reasons.is_empty() {
            return None;
        }

        let reasons = reasons.join(", and ");
        let text =
            format!("an unknown client of the store may {effect}, because the table of clients {reasons}");
        Some(Finding::warning(CHECK, "all hosts", text))
    }
}

/// Returns the names of the targets that get a `server` certificate while two CAs are trusted. Each target
/// comes with the names of its new certificates.
pub(crate) fn new_servers<'a>(
    layout: &Layout,
    targets: impl Iterator<Item = (&'a Target, &'a Vec<&'static str>)>,
) -> Vec<String> {
    if layout.trusted().count() < 2 {
        return Vec::new();
    }
    let certified = targets.filter(|(_, names)| names.contains(&"server"));
    certified.map(|(target, _)| target.host.name.clone()).collect()
}

/// Returns whether the client has a certificate from `new_ca`.
fn has_switched(client: &KnownClient, new_ca: Option<&Certificate>) -> bool {
    let (Some(ca), Some(certificate)) = (new_ca, &client.certificate) else { return false };
    match &certificate.issuer_key_id {
        Some(id) => ca.key_id().as_ref() == Some(id),
        None => certificate.issuer == ca.subject,
    }
}

/// Formats clients as an indented list, in which each line begins with a line break.
pub(crate) fn list(clients: &[&KnownClient]) -> String {
    let mut text = String::new();
    for client in clients.iter().take(MAX_LISTED) {
        let _ = write!(text, "\n    {client}");
    }
    if clients.len() > MAX_LISTED {
        let _ =
            write!(text, "\n    and {} more, which `cli store clients` shows", clients.len() - MAX_LISTED);
    }
    text
}

/// Returns a warning that lists the clients, unless there are none.
fn warning<'a>(
    host: &str,
    text: &str,
    clients: impl IntoIterator<Item = &'a KnownClient>,
) -> Option<Finding> {
    let clients: Vec<_> = clients.into_iter().collect();
    if clients.is_empty() {
        return None;
    }
    Some(Finding::warning(CHECK, host, format!("{text}:{}", list(&clients))))
}

fn problem<'a>(
    host: &str,
    text: &str,
    clients: impl IntoIterator<Item = &'a KnownClient>,
) -> Option<Finding> {
    warning(host, text, clients).map(|finding| Finding { is_problem: true, ..finding })
}
