//! The preflight check `clients`, which keeps a command from locking out a client of the store. This module
//! performs no I/O.
//!
//! A *foreign client* is one that `cli cluster` does not keep working by itself, such as a Kubernetes API
//! server or a backup job. [`foreign`] finds them, and [`Clients`] says what each change does to them:
//! here for the removal of hosts and members, and in [`rotation`] for the CA. [`exposures`] closes what none
//! of them uses.

pub(crate) mod exposures;
mod foreign;
mod rotation;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    net::Ipv4Addr,
};

use cli_common::{
    hosts::{Entry, Host},
    known_clients::{KnownClient, MemberTable, Origin, doubts, seen_clients},
};
use cli_protocol::cluster::{files, store_wire::Member};
use cli_ssh::finding::Finding;
use pki::identity::Revocation;

use self::foreign::Home;
use super::{
    layout::{Layout, Status},
    registered::CHECK,
    step::{Plan, Step},
    target::Target,
};

/// The maximum number of clients that one finding lists.
const MAX_LISTED: usize = 20;

/// What the members know of the store's foreign clients.
#[derive(Debug)]
pub(crate) struct Clients {
    foreign: Vec<KnownClient>,
    /// The members' tables, each with the name of its member's host.
    tables: Vec<(String, MemberTable)>,
    homes: Vec<Home>,
    /// Whether the operator has passed `--ignore clients`. The problems are then warnings, because the
    /// operator must still repair the clients that they name.
    pub(crate) is_overridden: bool,
}

/// What a change does to the clients that a problem names.
#[derive(Debug, Clone, Copy)]
enum Lockout {
    Certain,
    UnlessRestarted,
}

/// The part of a plan of `up`, `replace`, `remove` or `restore` that can take a client's access away.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// The names of the hosts whose certificates are revoked, each with its revocations.
    revoked: Vec<(String, Vec<Revocation>)>,
    /// The hosts at whose address no member will run any more.
    members: Vec<Host>,
    /// The revocations that a restore brings from its backup.
    restored: Vec<Revocation>,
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

    /// Returns the removals of a restore, which removes the `lost` store hosts.
    pub(crate) fn of_restore(layout: &Layout, lost: &[&Entry], in_backup: &[Revocation]) -> Self {
        let revocations = |entry: &&Entry| (entry.host.name.clone(), layout.roster.revocations_of(entry));
        Self {
            revoked: lost.iter().map(revocations).collect(),
            members: lost.iter().map(|entry| entry.host.clone()).collect(),
            restored: in_backup.iter().copied().filter(|one| !layout.store.has_revoked(one)).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.revoked.is_empty() && self.members.is_empty() && self.restored.is_empty()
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
        let mut clients = Self::of_hosts(Home::all(layout), tables.collect());
        clients.foreign.retain(|client| !client.revocations().any(|one| layout.store.has_revoked(&one)));
        clients
    }

    fn of_hosts(homes: Vec<Home>, tables: Vec<(String, MemberTable)>) -> Self {
        let seen = seen_clients(tables.iter().map(|(name, table)| (name.as_str(), table)));
        Self { foreign: foreign::select(&seen, &homes), tables, homes, is_overridden: false }
    }

    pub(crate) fn check_removals(&self, Removals { revoked, members, restored }: &Removals) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, revocations) in revoked {
            let text = "these clients use a certificate of this host, and its revocation would lock them \
                out. Stop them, or give them another one with the same common name. If they may lose access, \
                as when the key is stolen, add --ignore clients";
            findings.extend(self.check_revocations(name, text, revocations));
        }
        let text = "the backup has revoked the certificates of these clients. Give them new keys and \
            certificates. If they may lose access, add --ignore clients";
        findings.extend(self.check_revocations("all hosts", text, restored));

        for host in members {
            let (name, address) = (&host.name, host.reached_at());
            let stays = |member: &String| members.iter().all(|host| host.name != *member);
            let is_stranded =
                |client: &&KnownClient| client.members.contains(name) && !client.members.iter().any(stays);
            let (stranded, others): (Vec<_>, Vec<_>) = self.users_of(name).partition(is_stranded);

            let text = "these clients have used no member that stays, and would lose access. Add the other \
                members to their endpoints, and restart them. If they may lose access, add --ignore clients";
            findings.extend(self.problem(Lockout::Certain, name, text, stranded));
            let text = format!(
                "no member will run at {address}, so afterwards remove it from the endpoints of these \
                 clients, such as --etcd-servers"
            );
            findings.extend(warning(name, &text, others));
        }

        findings.extend(self.doubts("lose access"));
        findings
    }

    fn check_revocations(&self, host: &str, text: &str, revocations: &[Revocation]) -> Option<Finding> {
        let is_revoked = |client: &&KnownClient| client.revocations().any(|one| revocations.contains(&one));
        self.problem(Lockout::Certain, host, text, self.foreign.iter().filter(is_revoked))
    }

    /// Checks the move of a member, which has already lost its old address.
    pub(crate) fn check_move(&self, name: &str, [old, new]: [Ipv4Addr; 2]) -> Option<Finding> {
        let text =
            format!("replace {old} with {new} in the endpoints of these clients, such as --etcd-servers");
        let remote = self.users_of(name).filter(|client| matches!(client.origin, Origin::Address(_)));
        warning(name, &text, remote)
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
        let text = format!("an unknown client of the store may {effect}, because {}", doubts(&self.tables)?);
        Some(Finding::warning(CHECK, "all hosts", text))
    }

    /// Returns a problem that lists the clients, unless there are none.
    fn problem(
        &self,
        lockout: Lockout,
        host: &str,
        text: &str,
        clients: impl IntoIterator<Item = impl Display>,
    ) -> Option<Finding> {
        if !self.is_overridden {
            return warning(host, text, clients).map(|finding| Finding { is_problem: true, ..finding });
        }

        let unless = match lockout {
            Lockout::Certain => "",
            Lockout::UnlessRestarted => " unless they were restarted",
        };
        warning(host, &format!("because of --ignore clients, these clients lose access{unless}"), clients)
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

/// Formats clients as an indented list, in which each line begins with a line break.
pub(crate) fn list(clients: impl IntoIterator<Item = impl Display>) -> String {
    let mut clients = clients.into_iter();
    let mut text = String::new();
    for client in clients.by_ref().take(MAX_LISTED) {
        let _ = write!(text, "\n    {client}");
    }

    let more = clients.count();
    if more > 0 {
        let _ = write!(text, "\n    and {more} more, which `cli store clients` shows");
    }
    text
}

/// Returns a warning that lists the clients, unless there are none.
fn warning(host: &str, text: &str, clients: impl IntoIterator<Item = impl Display>) -> Option<Finding> {
    let clients = list(clients);
    if clients.is_empty() {
        return None;
    }
    Some(Finding::warning(CHECK, host, format!("{text}:{clients}")))
}
