//! Cleans up the conntrack entries that remain when a container's address passes to a new owner, so that the
//! new owner cannot bypass network isolation. TCP entries are ignored, because the new owner has different
//! sequence numbers.
//!
//! A stale entry must be deleted, or datagrams to or from the new owner would pass as replies. There is one
//! exception: if the previous owner was the client, the entry is kept for as long as the rules reject its
//! flow, and so blocks both directions. Without it, a late response from the server would start a new flow,
//! to which the new owner could reply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use overlay_api::wire::mesh::reach::{Flow, Port, Protocol};
use overlay_api::wire::problem::Code;
use serde::{Deserialize, Serialize};

use super::rules::{Id, Rules, id};
use crate::host::kernel::conntrack::{self, Entry};
use crate::host::system::file;
use crate::problem::Problems;

/// The hash of this string is saved along with the owners' IDs. If it differs on loading, the file comes from
/// a build with another hash function, and the IDs are meaningless.
const HASH_CANARY: &str = "holders";

/// Maps each address to the ID of the container or pod that owns it.
type Holders = BTreeMap<IpAddr, Id>;

/// The state that is saved for the next overlayd process.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct State {
    /// The hash of [`HASH_CANARY`].
    sample: Id,
    /// The owners according to the last rules.
    holders: Holders,
    /// The released addresses whose entries have not been searched for yet, each with its previous owner.
    given_up: Holders,
    /// The entries of former clients, which are kept to block their flows.
    kept: BTreeSet<Entry>,
}

pub(super) struct StaleFlows {
    state: State,
    /// The state file. It is next to `subnet.env`, so a reboot clears it along with the conntrack table.
    file: PathBuf,
    save_problems: Problems,
    search_problems: Problems,
}

/// The entries left by former clients at the `searched` addresses, plus the unexpired entries from earlier
/// searches.
pub(super) struct SearchResult {
    searched: Holders,
    entries: Vec<Entry>,
}

impl StaleFlows {
    pub(super) fn new(file: PathBuf) -> Self {
        let saved = file::read(&file, true).ok().and_then(|text| serde_json::from_str(&text).ok());
        let mut state: State = saved.unwrap_or_default();
        if state.sample != id(&HASH_CANARY) {
            state.holders.clear();
        }
        let [save_problems, search_problems] = [Code::Isolation; 2].map(Problems::new);
        Self { state, file, save_problems, search_problems }
    }

    /// Records which addresses have changed owners. `rules` must be complete. Call this before installing
    /// them, so that the saved state includes every owner that was ever granted access.
    pub(super) fn track_owners(&mut self, rules: &Rules) {
        if self.state.holders != rules.holders {
            self.state.given_up.extend(rules.released_since(&self.state.holders));
            self.state.holders.clone_from(&rules.holders);
            self.save();
        } else if self.save_problems.is_active() {
            self.save();
        }
    }

    /// Discards all state, when there is nothing to isolate.
    pub(super) fn clear(&mut self) {
        let state = std::mem::take(&mut self.state);
        if state != State::default() {
            // Ignore a failure, because the entries are harmless and will expire.
            conntrack::delete(state.kept.into_iter().collect()).ok();
            file::remove(&self.file).ok();
        }
        self.save_problems.set(None);
        self.search_problems.set(None);
    }

    pub(super) fn is_search_due(&self) -> bool {
        !self.state.given_up.is_empty()
    }

    /// Returns whether the entries of the address's previous owner have yet to be cleaned up.
    pub(super) fn awaits_search(&self, address: IpAddr) -> bool {
        self.state.given_up.contains_key(&address) && !self.search_problems.is_active()
    }

    /// Returns a job that searches the conntrack table, if a search is due. The job deletes the entries of
    /// former servers and returns those of former clients. It reads the entire table, so run it without the
    /// enforcer's lock.
    pub(super) fn search(&self) -> Option<impl FnOnce() -> io::Result<SearchResult> + use<>> {
        let (searched, kept) =
            self.is_search_due().then(|| (self.state.given_up.clone(), self.state.kept.clone()))?;
        Some(move || {
            let is_server_entry = |entry: &Entry| searched.contains_key(&entry.server.ip());
            let is_stale = |entry: &Entry| {
                entry.protocol != Protocol::Tcp as u8
                    && (is_server_entry(entry)
                        || searched.contains_key(&entry.client.ip())
                        || kept.contains(entry))
            };
            let (server_entries, entries) = conntrack::list(is_stale)?.into_iter().partition(is_server_entry);
            conntrack::delete(server_entries)?;
            Ok(SearchResult { searched, entries })
        })
    }

    /// Stores the result of a search. After a failure the search remains due.
    pub(super) fn finish_search(&mut self, result: io::Result<SearchResult>, rules: Option<&Rules>) {
        self.search_problems.set(result.as_ref().err().map(|error| {
            format!(
                "a container may receive datagrams meant for the previous owner of its address, because the \
                 conntrack table cannot be read: {error}; run `modprobe nf_conntrack_netlink`"
            )
        }));
        let Ok(SearchResult { searched, entries }) = result else { return };
        self.state.given_up.retain(|address, holder| searched.get(address) != Some(holder));
        self.state.kept = entries.into_iter().collect();
        if !rules.is_some_and(|rules| self.delete_allowed(rules)) {
            self.save();
        }
    }

    /// Deletes the kept entries whose flows `rules` allow. Call this after each rule update. Returns whether
    /// any were deleted, in which case the state has been saved.
    pub(super) fn delete_allowed(&mut self, rules: &Rules) -> bool {
        let is_allowed = |entry: &&Entry| {
            is_published(entry, rules) || flow_of(entry).is_none_or(|flow| rules.allows(flow))
        };
        let allowed: Vec<_> = self.state.kept.iter().filter(is_allowed).cloned().collect();
        // After a failure the entries stay in `kept`, and the next call retries.
        if allowed.is_empty() || conntrack::delete(allowed.clone()).is_err() {
            return false;
        }
        self.state.kept.retain(|entry| allowed.binary_search(entry).is_err());
        self.save();
        true
    }

    fn save(&mut self) {
        self.state.sample = id(&HASH_CANARY);
        let text = serde_json::to_string(&self.state).unwrap_or_default();
        self.save_problems.set(file::write_secret(&self.file, &text).err().map(|error| {
            format!(
                "overlayd will not notice addresses that change hands while it is stopped, because it \
                 cannot write {}: {error}",
                self.file.display()
            )
        }));
    }
}

/// Returns whether the entry is exempt from the rules, because its client has connected to a published port.
fn is_published(entry: &Entry, rules: &Rules) -> bool {
    entry.is_translated && entry.destination().is_some_and(|destination| rules.is_published(destination.ip()))
}

/// Converts a conntrack entry into a flow. Returns `None` for a protocol that rules cannot refer to.
fn flow_of(entry: &Entry) -> Option<Flow> {
    let protocol = Protocol::from_number(entry.protocol)?;
    let port = Port { protocol, number: entry.server.port() };
    Some(Flow { client: entry.client.ip(), server: entry.server.ip(), port })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn held_by(holder: Id) -> Rules {
        Rules { holders: [(ADDRESS, holder)].into(), ..Rules::default() }
    }

    #[expect(clippy::unnecessary_wraps, reason = "matches the return type of a search")]
    fn empty_result_for(holder: Id) -> io::Result<SearchResult> {
        Ok(SearchResult { searched: held_by(holder).holders, entries: Vec::new() })
    }

    #[test]
    fn a_search_is_due_until_it_has_succeeded_for_the_last_holder() {
        let dir = tempfile::tempdir().unwrap();
        let start = || StaleFlows::new(dir.path().join("holders.json"));
        start().track_owners(&held_by(1));
        start().track_owners(&held_by(1));
        assert!(!start().is_search_due());
        start().track_owners(&held_by(2));

        let mut stale_flows = start();
        stale_flows.finish_search(Err(io::ErrorKind::Unsupported.into()), None);
        assert!(
            stale_flows.search_problems.is_active() && stale_flows.is_search_due() && start().is_search_due()
        );
        stale_flows.track_owners(&held_by(3));
        stale_flows.finish_search(empty_result_for(1), None);
        assert!(!stale_flows.search_problems.is_active() && stale_flows.is_search_due());
        stale_flows.finish_search(empty_result_for(2), None);
        assert!(!stale_flows.is_search_due() && !start().is_search_due());
    }

    #[test]
    fn state_of_release_0_3_0_loads_completely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("holders.json");
        let text = include_str!("../../../tests/formats/0.3.0/overlayd.holders.json");
        file::write_secret(&path, text).unwrap();
        let state = StaleFlows::new(path).state;
        let server = "10.1.2.2:5000".parse().unwrap();
        assert!(state.kept.iter().any(|flow| flow.server == server && flow.destination() == Some(server)));
        // If a Rust release changes the hash function, the owners' IDs are discarded on purpose.
        if state.sample == id(&"holders") {
            assert_eq!(serde_json::json!(state), text.parse::<serde_json::Value>().unwrap());
            assert_eq!(
                state.holders[&server.ip()],
                id(&overlay_api::containers::Text::lossy("b1b1b1b1b1b1"))
            );
        }
    }

    #[test]
    fn a_file_that_cannot_be_used_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("holders.json");
        let from_another_build = r#"{"sample":1,"holders":{"10.0.0.2":7},"given_up":{},"kept":[]}"#;
        for text in ["", "{\"sample\":", from_another_build] {
            file::write_secret(&path, text).unwrap();
            StaleFlows::new(path.clone()).track_owners(&held_by(1));
            let next = StaleFlows::new(path.clone());
            assert!(!next.is_search_due() && next.state.holders == held_by(1).holders, "{text}");
        }
    }

    #[test]
    fn write_failure_is_reported_until_a_write_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("holders.json");
        std::fs::create_dir(&path).unwrap();
        let mut stale_flows = StaleFlows::new(path.clone());
        stale_flows.track_owners(&held_by(1));
        assert!(stale_flows.save_problems.is_active());
        std::fs::remove_dir(&path).unwrap();
        stale_flows.track_owners(&held_by(1));
        assert!(!stale_flows.save_problems.is_active() && path.is_file());
    }
}
