//! Finds the committed entries that must be applied before a lease is [renewed from
//! memory](super::lease_answers). All others may be passed, so a write that takes long to apply costs no
//! client its lease.
//!
//! Entries that expire leases are no barriers. The leader has [proposed them
//! itself](super::maintenance::MaintenanceScheduler::promise), and knows which leases they can end.

use std::collections::BTreeMap;

use raft::eraftpb::{Entry, EntryType};

use crate::wire::command::{CommandWithId, LeaseEffect};

/// The barriers among the committed entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct LeaseBarriers {
    /// The index of the last entry that was examined.
    examined: u64,
    /// The index of the last entry that may affect the renewal of any lease.
    for_all: u64,
    /// The index of the last entry that revokes each of these leases.
    revoked: BTreeMap<i64, u64>,
    /// The index of the last entry that may attach a key to each of these leases.
    attached: BTreeMap<i64, u64>,
}

impl LeaseBarriers {
    /// Examines the next committed entry.
    pub(super) fn record_committed(&mut self, entry: &Entry) {
        self.examined = entry.index;
        if entry.entry_type != EntryType::EntryNormal {
            return;
        }

        match CommandWithId::decode_lease_effect(&entry.data) {
            LeaseEffect::Attaches(leases) => {
                self.attached.extend(leases.into_iter().map(|lease| (lease, entry.index)));
            }
            LeaseEffect::Revokes(lease) => {
                self.revoked.insert(lease, entry.index);
            }
            LeaseEffect::MayForbidRenewals => self.for_all = entry.index,
        }
    }

    pub(super) fn record_applied(&mut self, applied: u64) {
        self.revoked.retain(|_, index| *index > applied);
        self.attached.retain(|_, index| *index > applied);
    }

    /// Whether a renewal of `lease` that succeeds at the index `applied` also succeeds at `committed`.
    /// `is_restricted` says whether its user needs permissions for the keys of the lease.
    pub(super) fn may_pass(&self, lease: i64, is_restricted: bool, applied: u64, committed: u64) -> bool {
        let is_pending = |entries: &BTreeMap<i64, u64>| entries.get(&lease).is_some_and(|at| *at > applied);
        if committed > self.examined || self.for_all > applied || is_pending(&self.revoked) {
            return false;
        }
        !is_restricted || !is_pending(&self.attached)
    }
}
