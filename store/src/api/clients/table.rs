//! The bounded table of a member's clients. This module performs no I/O: the caller passes the time.
//!
//! Clients that were only ever refused have their own, smaller limit, so that strangers cannot displace an
//! admitted client. Among the admitted ones, a full table keeps those that it has known longest, unless they
//! are stale. The usual order, least recently seen first, would give a weekly backup job's place to a flood.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::connection::Traffic;
use crate::client::clients::{
    ClientId, ClientRecord, ClientTable, Dropped, Gap, KNOWN_FOR, Refusal, RefusalReason,
};

/// The limit on admitted clients. Clients with an open connection may exceed it, because they are never
/// dropped. The connection limit bounds their number.
const MAX_ADMITTED: usize = 8192;
/// The limit on clients that were only ever refused.
const MAX_REFUSED: usize = 512;
/// A full table frees this share of its entries at once, so that a flood does not sort it for each client.
const TRIMMED_SHARE: usize = 16;
/// A longer period between two snapshots is a [`Gap`]. A restart is shorter.
const MAX_UNRECORDED_MS: u64 = 5 * 60_000;
/// Refusals that are further apart are unrelated. gRPC tries again after at most two minutes.
const MAX_RETRY_MS: u64 = 10 * 60_000;

#[derive(Debug)]
pub(super) struct Table {
    admitted: BTreeMap<Arc<ClientId>, Entry>,
    refused: BTreeMap<ClientId, ClientRecord>,
    max_admitted: usize,
    /// The number of admitted clients at which the table is trimmed next.
    trim_at: usize,
    recording_since_ms: u64,
    last_snapshot_ms: u64,
    last_gap: Option<Gap>,
    dropped: Dropped,
}

#[derive(Debug)]
struct Entry {
    record: ClientRecord,
    /// The counters of the open connections, by connection ID.
    open: BTreeMap<u64, Arc<Traffic>>,
}

impl Table {
    pub(super) fn new(now_ms: u64) -> Table {
        Table::from_saved(ClientTable { now_ms, recording_since_ms: now_ms, ..ClientTable::default() })
    }

    /// Continues a table from an earlier [snapshot](Table::snapshot).
    pub(super) fn from_saved(saved: ClientTable) -> Table {
        let mut admitted = BTreeMap::new();
        let mut refused = BTreeMap::new();
        for record in saved.clients {
            if record.last_seen_ms.is_some() {
                admitted.insert(Arc::new(record.id.clone()), Entry { record, open: BTreeMap::new() });
            } else {
                refused.insert(record.id.clone(), record);
            }
        }

        Table {
            admitted,
            refused,
            max_admitted: MAX_ADMITTED,
            trim_at: MAX_ADMITTED,
            recording_since_ms: saved.recording_since_ms,
            last_snapshot_ms: saved.now_ms,
            last_gap: saved.last_gap,
            dropped: saved.dropped,
        }
    }

    /// Returns whether this client has been admitted before.
    pub(super) fn knows(&self, id: &ClientId) -> bool {
        self.admitted.contains_key(id)
    }

    /// Lists a connection as one of the client `id`. Returns the table's copy of `id`, for all connections of
    /// the client to share.
    pub(super) fn add_connection(
        &mut self,
        id: &ClientId,
        traffic: &Arc<Traffic>,
        now_ms: u64,
    ) -> Arc<ClientId> {
        let known = self.admitted.get_key_value(id).map(|(id, _)| Arc::clone(id));
        let id = known.unwrap_or_else(|| self.add_client(id, now_ms));

        let entry = self.admitted.get_mut(&id).expect("the entry was found or added above");
        entry.open.insert(traffic.connection, Arc::clone(traffic));
        entry.record.last_seen_ms = Some(now_ms);
        entry.record.last_admitted_ms = Some(now_ms);
        id
    }

    fn add_client(&mut self, id: &ClientId, now_ms: u64) -> Arc<ClientId> {
        if self.admitted.len() >= self.trim_at {
            self.trim_admitted(now_ms);
        }

        // The entry takes over the refusals that preceded the client's first admission. Those of a handshake
        // have no program and no user.
        let handshake = ClientId { is_proxy: false, program: None, user: None, ..id.clone() };
        let mut earlier = self.refused.remove(id);
        if earlier.is_none() && id.certificate.is_some() {
            earlier = self.refused.remove(&handshake);
        }
        let record = ClientRecord { id: id.clone(), ..earlier.unwrap_or_else(|| new_record(id, now_ms)) };

        let id = Arc::new(id.clone());
        self.admitted.insert(Arc::clone(&id), Entry { record, open: BTreeMap::new() });
        id
    }

    /// Reverses [`Table::add_connection`], and adds the connection's traffic to the client's.
    pub(super) fn remove_connection(&mut self, id: &ClientId, traffic: &Traffic, now_ms: u64) {
        let Some(entry) = self.admitted.get_mut(id) else { return };
        entry.open.remove(&traffic.connection);
        entry.record.last_seen_ms = Some(now_ms);
        collect(&mut entry.record, traffic);
    }

    /// Records that the client `id` was refused.
    pub(super) fn refuse(&mut self, id: &ClientId, refusal: Refusal) {
        // A refused certificate locks out all programs and users that present it. Their entries follow `id`.
        let is_certificate = id.certificate.is_some() && refusal.reason != RefusalReason::WrongPassword;
        let is_affected = |other: &ClientId| {
            let has_same_certificate = other.address == id.address
                && other.listener == id.listener
                && other.certificate == id.certificate;
            other == id || is_certificate && has_same_certificate
        };

        let mut is_known = false;
        let following = self.admitted.range_mut::<ClientId, _>((Bound::Included(id), Bound::Unbounded));
        for (_, entry) in following.take_while(|(other, _)| is_affected(other)) {
            add_refusal(&mut entry.record, refusal.clone());
            is_known = true;
        }
        if is_known {
            return;
        }

        if self.refused.len() >= MAX_REFUSED && !self.refused.contains_key(id) {
            self.trim_refused();
        }
        let record = self.refused.entry(id.clone()).or_insert_with(|| new_record(id, refusal.at_ms));
        add_refusal(record, refusal);
    }

    /// Drops the stale clients and the newest ones, unless they are connected.
    fn trim_admitted(&mut self, now_ms: u64) {
        let batch = self.max_admitted / TRIMMED_SHARE;
        let rank = |entry: &Entry| {
            let unseen_ms = now_ms.saturating_sub(entry.record.last_seen_ms.unwrap_or_default());
            let is_stale = entry.open.is_empty() && Duration::from_millis(unseen_ms) > KNOWN_FOR;
            (is_stale, if is_stale { unseen_ms } else { entry.record.first_seen_ms })
        };
        let mut ranked: Vec<_> = self.admitted.iter().map(|(id, entry)| (rank(entry), id, entry)).collect();
        ranked.sort_by_key(|(rank, ..)| *rank);

        let excess = ranked.iter().skip(self.max_admitted - batch);
        let idle = excess.filter(|(.., entry)| entry.open.is_empty());
        let victims: Vec<_> =
            idle.map(|(_, id, entry)| (Arc::clone(id), entry.record.last_seen_ms)).collect();
        for (id, last_seen_ms) in victims {
            self.admitted.remove(&id);
            self.dropped.admitted += 1;
            self.dropped.last_seen_ms = self.dropped.last_seen_ms.max(last_seen_ms);
        }

        self.trim_at = self.max_admitted.max(self.admitted.len() + batch);
    }

    /// Drops the clients whose last refusal is oldest. One that keeps trying comes back.
    fn trim_refused(&mut self) {
        let mut records: Vec<_> = self.refused.values().collect();
        records.sort_by_key(|record| Reverse(record.last_refusal.as_ref().map(|refusal| refusal.at_ms)));

        let excess = records.iter().skip(MAX_REFUSED - MAX_REFUSED / TRIMMED_SHARE);
        let victims: Vec<_> = excess.map(|record| record.id.clone()).collect();
        for id in victims {
            self.refused.remove(&id);
            self.dropped.refused += 1;
        }
    }

    /// Returns the current contents. It must be called more often than [`MAX_UNRECORDED_MS`].
    pub(super) fn snapshot(&mut self, now_ms: u64) -> ClientTable {
        // This also notices a clock that has jumped ahead, which would make a young table seem complete.
        if now_ms.saturating_sub(self.last_snapshot_ms) > MAX_UNRECORDED_MS {
            self.last_gap = Some(Gap { from_ms: self.last_snapshot_ms, until_ms: now_ms });
        }
        self.last_snapshot_ms = now_ms;

        for Entry { record, open } in self.admitted.values_mut() {
            record.connections = open.len() as u64;
            record.watches = open.values().map(|traffic| traffic.watches.load(Relaxed)).sum();
            for traffic in open.values() {
                record.last_seen_ms = Some(now_ms);
                collect(record, traffic);
            }
        }

        let admitted = self.admitted.values().map(|entry| &entry.record);
        ClientTable {
            now_ms,
            recording_since_ms: self.recording_since_ms,
            last_gap: self.last_gap,
            dropped: self.dropped,
            save_error: None,
            plaintext_urls: Vec::new(),
            clients: admitted.chain(self.refused.values()).cloned().collect(),
        }
    }
}

fn new_record(id: &ClientId, now_ms: u64) -> ClientRecord {
    ClientRecord {
        id: id.clone(),
        first_seen_ms: now_ms,
        last_seen_ms: None,
        last_admitted_ms: None,
        connections: 0,
        watches: 0,
        requests: 0,
        received_bytes: 0,
        sent_bytes: 0,
        refusals: 0,
        last_refusal: None,
    }
}

/// Moves a connection's counts into its client's record.
fn collect(record: &mut ClientRecord, traffic: &Traffic) {
    record.requests += traffic.requests.swap(0, Relaxed);
    record.received_bytes += traffic.received_bytes.swap(0, Relaxed);
    record.sent_bytes += traffic.sent_bytes.swap(0, Relaxed);
}

/// Continues the record's series of refusals with the same reason, or begins a new one.
fn add_refusal(record: &mut ClientRecord, refusal: Refusal) {
    let is_recent = |last: &&Refusal| refusal.at_ms.saturating_sub(last.at_ms) <= MAX_RETRY_MS;
    let recent = record.current_refusal().filter(is_recent).map(|last| last.reason);

    // All handshakes without a certificate from one address share a record. A port scan or a health check
    // must not hide the only sign that a client there is locked out.
    let is_anonymous =
        matches!(refusal.reason, RefusalReason::NoCertificate | RefusalReason::NotTls | RefusalReason::Other);
    if is_anonymous && recent == Some(RefusalReason::RejectsMember) {
        return;
    }

    record.refusals = if recent == Some(refusal.reason) { record.refusals + 1 } else { 1 };
    record.last_refusal = Some(refusal);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "table_tests.rs"]
mod tests;
