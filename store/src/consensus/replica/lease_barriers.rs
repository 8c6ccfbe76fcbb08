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
    by_lease: BTreeMap<i64, u64>,
}

impl LeaseBarriers {
    /// Examines the next committed entry.
    pub(super) fn record_committed(&mut self, entry: &Entry) {
        self.examined = entry.index;
        if entry.entry_type != EntryType::EntryNormal {
            return;
        }

        match CommandWithId::decode_lease_effect(&entry.data) {
            LeaseEffect::None => {}
            LeaseEffect::Revokes(lease) => {
                self.by_lease.insert(lease, entry.index);
            }
            LeaseEffect::MayForbidRenewals => self.for_all = entry.index,
        }
    }

    pub(super) fn record_applied(&mut self, applied: u64) {
        self.by_lease.retain(|_, index| *index > applied);
    }

    /// Whether a renewal of `lease` has the same result at the index `applied` as at `committed`, provided
    /// that the lease exists and authentication is disabled at `applied`.
    pub(super) fn may_pass(&self, lease: i64, applied: u64, committed: u64) -> bool {
        let barrier = self.by_lease.get(&lease).map_or(self.for_all, |index| self.for_all.max(*index));
        committed <= self.examined && barrier <= applied
    }
}
