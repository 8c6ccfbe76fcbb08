//! The journal of `cli cluster restore`. It holds the current list of hosts (the roster), the certificate
//! revocations, the network settings and the service addresses, which restoring an older backup must not
//! undo.
//!
//! The journal is written to a host before the first member is stopped, and deleted once it has been applied
//! to the restored store. This module performs no I/O.

use std::{collections::BTreeSet, net::Ipv4Addr};

use cli_common::hosts::{self, Entry, LeavingHost, Roster};
use cli_protocol::cluster::{files, store_wire::Enforcement};
use cli_ssh::finding::Finding;
use overlay_api::{dns::records::Records, protection::Acknowledgements, services::Registry};
use pki::identity::{KeyHash, Revocation};
use serde::{Deserialize, Serialize};

use super::{
    layout::Layout,
    recognize::{Machine, Survey},
    restored_network::NetworkSettings,
};

/// The cluster state that is carried over into the restored store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub(crate) roster: Roster,
    pub(crate) revocations: BTreeSet<Revocation>,
    /// The roster's revision in the store, or 0 if the roster was derived from the hosts' files.
    roster_revision: i64,
    /// The highest revision that the store is known to have had.
    pub(crate) revision: i64,
    /// Whether a quorum of the members has confirmed this journal's contents.
    pub(crate) is_complete: bool,
    /// The settings of the running network, if they are known. Journals of release 0.3.0 lack them.
    pub(crate) network: Option<NetworkSettings>,
    /// The acknowledgements of requested downgrades, which a host that is down has yet to read.
    #[serde(default)]
    pub(crate) acknowledged: Acknowledgements,
    /// The service addresses that clients hold, and the active instances.
    #[serde(default)]
    pub(crate) services: Registry,
    /// The drain records, if they are known. A backup that was saved during a deployment has a drain that
    /// nobody would end.
    pub(crate) drains: Option<Records>,
}

/// Returns the unreachable hosts that have a member. They are removed from the cluster, because together they
/// could keep serving the old data.
pub(crate) fn lost_members(layout: &Layout) -> Vec<&Entry> {
    layout
        .roster
        .hosts
        .iter()
        .filter(|entry| entry.host.is_store && !layout.is_reached(&entry.host))
        .collect()
}

/// Returns a split-brain warning if the lost members form a quorum of the old store, because this command
/// cannot stop them.
pub(crate) fn split_brain_warning(layout: &Layout) -> Option<String> {
    let names: Vec<&str> = lost_members(layout).into_iter().map(|entry| entry.host.name.as_str()).collect();
    let members = layout.roster.hosts.iter().filter(|entry| entry.host.is_store).count();
    if 2 * names.len() <= members {
        return None;
    }

    Some(format!(
        "if {} come back, they form a second store, whose writes are lost. Keep them powered off, or \
         re-add each one immediately with `cli cluster up HOST`",
        names.join(", ")
    ))
}

/// Reports a backup that may be another cluster's. Two clusters can have the same names and ids, but not the
/// same keys.
pub(crate) fn check_backup_origin(layout: &Layout, saved: Option<&Roster>) -> Option<Finding> {
    let keys = |roster: &Roster| -> BTreeSet<KeyHash> {
        let all = roster.hosts.iter().chain(roster.leaving.iter().map(|leaver| &leaver.entry));
        all.flat_map(|entry| &entry.keys).copied().collect()
    };
    let Some(saved) = saved.filter(|saved| !keys(saved).is_empty()) else {
        let text = "the backup has no list of hosts, so it is not known whether it is this cluster's";
        return Some(Finding::warning("backup", "all hosts", text));
    };

    let ours = keys(&layout.roster);
    let is_known = |key: &KeyHash| ours.contains(key) || layout.store.has_revoked(&Revocation::Key(*key));
    if layout.targets.is_empty() || keys(saved).iter().any(is_known) {
        return None;
    }

    let names: Vec<&str> = saved.hosts.iter().map(|entry| entry.host.name.as_str()).collect();
    let text = format!(
        "the backup seems to be another cluster's: this one knows no key of its hosts ({}). If that is what \
         you want, add --ignore backup",
        names.join(", ")
    );
    Some(Finding::problem("backup", "all hosts", text))
}

/// Returns overlayd's copies of the service registry. Those of worker hosts are ignored, because these hosts
/// may not change the registry.
fn saved_services(layout: &Layout) -> impl Iterator<Item = Registry> {
    let members = layout.targets.iter().filter(|target| target.host.is_store);
    members.filter_map(|target| serde_json::from_str(target.machine.file(files::SAVED_SERVICES)?).ok())
}

fn entries(roster: &mut Roster) -> impl Iterator<Item = &mut Entry> {
    roster.hosts.iter_mut().chain(roster.leaving.iter_mut().map(|leaver| &mut leaver.entry))
}

/// Clears the member ids of departing hosts, because the restored store has none of the old members.
fn forget_members(roster: &mut Roster) {
    for leaver in &mut roster.leaving {
        leaver.member = None;
    }
}

impl Journal {
    /// Finds the journal of an interrupted restore.
    pub(crate) fn find(survey: &Survey) -> Option<Self> {
        Self::find_with_machine(survey).map(|(journal, _)| journal)
    }

    /// Returns the journal's roster, unless the store has a newer one. The old store may have changed since
    /// the journal was written. The restored store has the backup's roster only while it listens on
    /// 127.0.0.1.
    pub(crate) fn roster(survey: &Survey) -> Option<Roster> {
        let (journal, machine) = Self::find_with_machine(survey)?;
        let is_on_loopback = machine.endpoints().contains(&hosts::client_url(Ipv4Addr::LOCALHOST));
        let is_store_current = !is_on_loopback && survey.has_quorum() && survey.roster.is_some();
        if is_store_current { None } else { Some(journal.roster) }
    }

    fn find_with_machine(survey: &Survey) -> Option<(Self, &Machine)> {
        let is_in_cluster = |Machine { credentials, .. }: &&Machine| {
            let is_revoked = |revocation: Revocation| {
                survey.store.as_ref().is_some_and(|store| store.has_revoked(&revocation))
            };
            credentials.is_trusted() && !credentials.revocations().any(is_revoked)
        };

        survey.machines.iter().filter(is_in_cluster).find_map(|machine| {
            let journal: Self = serde_json::from_str(machine.inspected.file(files::JOURNAL)?).ok()?;
            journal.roster.check().ok()?;
            Some((journal, machine))
        })
    }

    /// Builds the journal from the state of the members and hosts, and from the journal of an earlier
    /// attempt, if there is one.
    pub(crate) fn new(layout: &Layout) -> Self {
        let members = &layout.store.members;
        let is_complete = layout.store.has_quorum
            && members.iter().any(|member| matches!(member.enforces, Enforcement::Revocations(_)));
        let new = Self { is_complete, roster_revision: layout.store.revision, ..Self::default() };
        let mut journal = Self::find(&layout.survey).unwrap_or(new);

        journal.revision = journal.revision.max(layout.store.revision);
        journal.acknowledged.merge(&layout.store.acknowledged);
        for member in members {
            if let Enforcement::Revocations(all) = &member.enforces {
                journal.revocations.extend(all);
            }
        }

        let mut roster = layout.roster.clone();
        if layout.survey.roster.is_none() {
            // The roster was derived from the hosts' copies of the host list, which contain neither ids nor
            // keys.
            for entry in roster.hosts.iter_mut().filter(|entry| layout.target(entry.id).is_none()) {
                entry.has_unknown_keys = true;
            }
        }

        let lost = lost_members(layout);
        let gone = roster.hosts.extract_if(.., |entry| lost.iter().any(|other| other.id == entry.id));
        roster.leaving.extend(gone.map(|entry| LeavingHost { entry, member: None }));
        forget_members(&mut roster);

        // Until the journal is applied, a restored store has the backup's config, just as it has its roster.
        let is_store_current = Self::roster(&layout.survey).is_none();
        let stored_network = if is_store_current { NetworkSettings::from_store(layout) } else { None };
        let network = NetworkSettings::running(layout, stored_network.or(journal.network));

        // Among copies of the same version, the last one wins.
        let stored_services = if is_store_current { Some(layout.store.services.clone()) } else { None };
        let copies = saved_services(layout).chain([journal.services]).chain(stored_services);
        let services = copies.max_by_key(Registry::version).unwrap_or_default();

        let stored_drains = if is_store_current { layout.store.drains.clone() } else { None };
        Self { roster, network, services, drains: stored_drains.or(journal.drains), ..journal }
    }

    /// Whether the removal of this host was finished before the restore began.
    pub(crate) fn has_removed(&self, entry: &Entry) -> bool {
        self.is_complete
            && self.revocations.contains(&Revocation::Host(entry.id))
            && self.roster.leaving.iter().all(|leaver| leaver.entry.id != entry.id)
    }

    /// Merges the backup's roster (`saved`, written at `revision`) with the journal's. A host that only the
    /// backup lists has been removed since.
    pub(crate) fn merge(&self, mut saved: Roster, revision: i64) -> Roster {
        if !self.is_complete && (1..revision).contains(&self.roster_revision) {
            // The backup is newer: the member that supplied the journal's roster was partitioned from the
            // others before the backup was taken.
            let is_gone =
                |entry: &mut Entry| self.roster.leaving.iter().any(|leaver| leaver.entry.id == entry.id);
            let gone = saved.hosts.extract_if(.., is_gone);
            saved.leaving.extend(gone.map(|entry| LeavingHost { entry, member: None }));
            forget_members(&mut saved);
            return saved;
        }

        let mut roster = self.roster.clone();
        if !self.is_complete {
            roster.unrevoked.extend(saved.unrevoked);
            // A roster that was derived from the hosts' files has no choices.
            if self.roster_revision == 0 {
                roster.choices = saved.choices;
            }
        }

        let staying = saved.hosts.into_iter().map(|entry| (entry, true));
        let leaving = saved.leaving.into_iter().map(|leaver| (leaver.entry, false));
        for (old, was_staying) in staying.chain(leaving) {
            let is_known = entries(&mut roster).any(|entry| entry.id == old.id);
            let unidentified = entries(&mut roster).find(|entry| {
                was_staying
                    && entry.has_unknown_keys
                    && entry.keys.is_empty()
                    && entry.host.reached_at() == old.host.reached_at()
                    && (!is_known || entry.id == old.id)
            });
            if let Some(entry) = unidentified {
                entry.id = old.id;
                entry.keys = old.keys;
            } else if !is_known {
                roster.leaving.push(LeavingHost { entry: old, member: None });
            }
        }
        roster
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_common::hosts::parse;

    use super::*;

    fn roster(list: &str) -> Roster {
        Roster { hosts: parse(list).unwrap().into_iter().map(Entry::founding).collect(), ..Roster::default() }
    }

    #[test]
    fn newer_roster_decides_which_hosts_stay() {
        let merged = |is_complete, roster_revision| {
            let roster_now = roster("a 10.0.0.1\nb 10.0.0.2");
            let journal = Journal { roster: roster_now, roster_revision, is_complete, ..Journal::default() };
            let Roster { hosts, leaving, .. } = journal.merge(roster("a 10.0.0.1\nc 10.0.0.3"), 5);
            let staying: String = hosts.into_iter().map(|entry| entry.host.name).collect();
            let leaving: String = leaving.into_iter().map(|leaver| leaver.entry.host.name).collect();
            format!("{staying} without {leaving}")
        };
        assert_eq!(merged(false, 6), "ab without c");
        assert_eq!(merged(false, 0), "ab without c", "a roster derived from the hosts' files must win");
        assert_eq!(
            merged(true, 4),
            "ab without c",
            "a complete journal must win even with the low revisions of a new cluster"
        );
        assert_eq!(merged(false, 4), "ac without ");
    }
}
