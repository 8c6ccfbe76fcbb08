//! Decides which conntrack entries are released. This module performs no I/O.
//!
//! | The connection's socket on this host | The entry is released |
//! |---|---|
//! | exists | never. If a stray RST has made the entry expire soon, it gets its full timeout back |
//! | was found by an earlier pass, and is gone | at once |
//! | is missing in an ordinary container | after [two minutes](UNSEEN_SECONDS) |
//! | may be one of a container's sockets, such as a sidecar's | never |
//! | is invisible, and nobody has answered | after five minutes, as on the kernel's path |
//! | is invisible | only as the last resort, if the table is nearly full |
//!
//! A pass that is late, fails or never runs therefore only keeps entries for longer.

use std::hash::{BuildHasher as _, RandomState};
use std::io;

use overlay_types::Subnet;

use crate::host::kernel::conntrack::CLOSED_SECONDS;
use crate::host::kernel::conntrack::tcp::{Connection, Key};
use crate::host::kernel::tcp_sockets::{Place, Search, Sockets};

/// The idle time after which the kernel's path forgets a connection with unacknowledged data.
const UNACKNOWLEDGED_SECONDS: u32 = 300;
/// The time that remains for a connection whose socket was never found. A server that has responded with a
/// SYN cookie can still create the socket for two minutes.
const UNSEEN_SECONDS: u32 = 125;
/// The idle time after which the last resort also takes connections that never used the fast path. RFC 5382
/// (REQ-5) lets any NAT abandon a connection then.
const ABANDONED_SECONDS: u32 = 124 * 60;
/// The remaining time below which an entry may have one of the short timeouts, and may not be idle at all.
const SHORT_SECONDS: u32 = 3600;
/// The time that remains for an entry of the last resort.
const URGENT_SECONDS: u32 = 1;

/// Returns by how many entries a table of `max` entries is more than 90% full.
pub(super) fn excess(count: u32, max: u32) -> usize {
    // A maximum of 0 means that there is no limit.
    if max == 0 {
        return 0;
    }
    count.saturating_sub(max - max / 10) as usize
}

/// What a pass has learned about a connection's socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Record {
    FoundAt(Place),
    /// The connection may be alive, although a lookup finds no socket.
    Hidden,
}

/// The records of the last pass. A hash stands for each connection, to save memory.
#[derive(Default)]
pub(super) struct KnownSockets {
    hasher: RandomState,
    /// The list is sorted by the hashes.
    records: Vec<(u64, Record)>,
}

impl KnownSockets {
    fn get(&self, key: &Key) -> Option<Record> {
        let index = self.records.binary_search_by_key(&self.hasher.hash_one(key), |(hash, _)| *hash).ok()?;
        Some(self.records[index].1)
    }

    fn push(&mut self, key: &Key, record: Record) {
        self.records.push((self.hasher.hash_one(key), record));
    }

    /// Adds the sockets that were found between two passes.
    pub(super) fn remember(&mut self, found: impl IntoIterator<Item = (Key, Place)>) {
        let count = self.records.len();
        for (key, place) in found {
            self.push(&key, Record::FoundAt(place));
        }
        if self.records.len() > count {
            // This sort is quick for a list that is nearly sorted.
            self.records.sort_by_key(|(hash, _)| *hash);
            self.records.dedup_by_key(|(hash, _)| *hash);
        }
    }

    /// Returns whether a missing socket proves nothing about this connection.
    pub(super) fn is_hidden(&self, key: &Key) -> bool {
        self.get(key) == Some(Record::Hidden)
    }
}

/// The entries to change.
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    /// The entries of live connections that are about to expire.
    pub expiring: Vec<Key>,
    /// The entries to release, each with its remaining seconds. The last verdict on an entry counts.
    pub released: Vec<(Key, u32)>,
    /// How many of them the last resort has chosen without proof.
    pub abandoned: usize,
}

/// Examines the entries of one pass.
pub(super) struct Judge<'a, S> {
    before: &'a KnownSockets,
    sockets: &'a S,
    /// The subnets whose connections may take the fast path.
    subnets: &'a [Subnet],
    /// The timeout that each packet gives to an entry.
    full_timeout: u32,
    known: KnownSockets,
    verdicts: Verdicts,
    /// The connections whose socket was never found.
    unseen: Vec<Connection>,
    /// The number of entries that will be gone within seconds.
    leaving: usize,
    error: Option<io::Error>,
}

impl<'a, S: Sockets> Judge<'a, S> {
    pub(super) fn new(
        before: &'a KnownSockets,
        sockets: &'a S,
        subnets: &'a [Subnet],
        full_timeout: u32,
    ) -> Self {
        let (known, verdicts, unseen) = Default::default();
        Self { before, sockets, subnets, full_timeout, known, verdicts, unseen, leaving: 0, error: None }
    }

    pub(super) fn examine(&mut self, connection: &Connection) {
        if let Err(error) = self.try_examine(connection) {
            self.error = Some(error);
        }
    }

    fn try_examine(&mut self, connection: &Connection) -> io::Result<()> {
        let key = &connection.key;
        let record = self.before.get(key);
        let is_expiring = connection.seconds_left <= CLOSED_SECONDS;

        // Look at the known place first, because a socket outlives the removal of its address.
        let place = match record {
            Some(Record::FoundAt(place)) if self.sockets.exists_at(key, place)? => Some(place),
            _ => self.sockets.find(key)?,
        };
        if let Some(place) = place {
            self.known.push(key, Record::FoundAt(place));
            if is_expiring {
                self.verdicts.expiring.push(*key);
            }
            return Ok(());
        }

        if !is_expiring && !matches!(record, Some(Record::FoundAt(_))) {
            self.unseen.push(*connection);
            return Ok(());
        }

        // Remember a lost socket too, because each packet from its peer restores the entry's timeout.
        if let Some(record) = record {
            self.known.push(key, record);
        }
        if !is_expiring {
            self.verdicts.released.push((*key, CLOSED_SECONDS));
        }
        self.leaving += 1;
        Ok(())
    }

    /// Returns the records for the next pass, and the entries to change in a table with this [`excess`].
    ///
    /// # Errors
    /// Fails if a socket could not be looked up.
    pub(super) fn finish(mut self, excess: usize) -> io::Result<(KnownSockets, Verdicts)> {
        if let Some(error) = self.error {
            return Err(error);
        }

        // The search must follow the listing, or it would miss the sockets of the newest entries.
        let keys: Vec<Key> = self.unseen.iter().map(|connection| connection.key).collect();
        let results = self.sockets.search(&keys)?;

        // The candidates for the last resort: whether each may be alive, its remaining seconds, and its key.
        let mut candidates = Vec::new();
        for (Connection { key, seconds_left, is_answered }, result) in self.unseen.into_iter().zip(results) {
            // Outside these subnets, a container may share its address with other machines.
            let may_be_fast = key.has_end_in(self.subnets);
            if result == Search::Absent && may_be_fast {
                if seconds_left > UNSEEN_SECONDS {
                    self.verdicts.released.push((key, UNSEEN_SECONDS));
                }
                candidates.push((false, seconds_left, key));
                continue;
            }

            self.known.push(&key, Record::Hidden);
            if result == Search::Plausible || seconds_left <= SHORT_SECONDS.min(self.full_timeout / 2) {
                continue;
            }
            let idle_seconds = self.full_timeout.saturating_sub(seconds_left);
            let min_idle_seconds = if may_be_fast { UNACKNOWLEDGED_SECONDS } else { ABANDONED_SECONDS };
            if !is_answered && idle_seconds >= UNACKNOWLEDGED_SECONDS {
                self.verdicts.released.push((key, CLOSED_SECONDS));
                self.leaving += 1;
            } else if idle_seconds >= min_idle_seconds {
                candidates.push((true, seconds_left, key));
            }
        }

        // The dead connections go first, and then those that have been idle longest.
        candidates.sort_unstable_by_key(|(may_be_alive, seconds_left, _)| (*may_be_alive, *seconds_left));
        for (may_be_alive, _, key) in candidates.into_iter().take(excess.saturating_sub(self.leaving)) {
            self.verdicts.released.push((key, URGENT_SECONDS));
            self.verdicts.abandoned += usize::from(may_be_alive);
        }

        self.known.records.sort_unstable_by_key(|(hash, _)| *hash);
        Ok((self.known, self.verdicts))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "verdict_tests.rs"]
mod tests;
