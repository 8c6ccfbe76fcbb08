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
    /// The index of the last entry that may attach a key to a lease, by that lease and the entry's user.
    attached: BTreeMap<(i64, Option<String>), u64>,
}

impl LeaseBarriers {
    /// Examines the next committed entry.
    pub(super) fn record_committed(&mut self, entry: &Entry) {
        self.examined = entry.index;
        if entry.entry_type != EntryType::EntryNormal {
            return;
        }

        match CommandWithId::decode_lease_effect(&entry.data) {
            LeaseEffect::Attaches { leases, user } => {
                self.attached.extend(leases.into_iter().map(|lease| ((lease, user.clone()), entry.index)));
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
    /// `restricted_user` is its user, if that needs permissions for the keys of the lease.
    pub(super) fn may_pass(
        &self,
        lease: i64,
        restricted_user: Option<&str>,
        applied: u64,
        committed: u64,
    ) -> bool {
        let is_revoked = self.revoked.get(&lease).is_some_and(|index| *index > applied);
        if committed > self.examined || self.for_all > applied || is_revoked {
            return false;
        }
        if restricted_user.is_none() {
            return true;
        }

        // The user's own entries can attach only keys that it may write.
        let mut attached = self.attached.range((lease, None)..).take_while(|((id, _), _)| *id == lease);
        attached.all(|((_, user), index)| *index <= applied || user.as_deref() == restricted_user)
    }
}
