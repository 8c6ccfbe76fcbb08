//! The leases of the v3 API. A lease expires unless it is renewed, and its keys are then deleted.
//!
//! All times come from the leader's clock and are replicated with the requests. A new leader resets every
//! lease to its full TTL ([`RestartLeases`](super::request::V3Op::RestartLeases)), so the clocks of different
//! members are never compared. If lease checkpoints are enabled, the leader periodically replicates its time,
//! and a new leader instead gives each lease the time that remained at the last lease checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{KeyBytes, V3Refusal};
use crate::auth::Users;
use crate::keyspace::v2::hash::Hasher;

/// The longest time to live, in seconds, as in etcd.
pub const MAX_TTL_S: i64 = 9_000_000_000;
const SECOND_NS: i64 = 1_000_000_000;
/// The memory of a lease. It covers the first node of its set of keys, the two copies of its times, and
/// the list of changes in which a new leader puts every lease.
const LEASE_BYTES: usize = 512;
/// The memory of one key in the set of a lease, whose nodes may be half empty.
const ATTACHED_KEY_BYTES: usize = 40;

/// The number of keys up to which checking all of them is cheaper than taking a sample.
const FEW_KEYS: usize = 8;

/// What a renewal needs to know about a lease. Unlike the lease itself, it is cheap to copy.
#[derive(Debug)]
pub struct LeaseView {
    pub times: LeaseTimes,
    /// The result of [`V3Lease::sample_keys`], which holds only for `users`.
    pub(super) keys: Box<[KeyBytes]>,
    pub(super) users: Arc<Users>,
}

/// The times of a lease, as they are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTimes {
    /// The granted TTL, in seconds.
    pub ttl_s: i64,
    /// The expiry time on the leader's clock, in nanoseconds.
    pub ends_ns: i64,
}

impl LeaseTimes {
    /// Returns the remaining time in nanoseconds. This is the full TTL if the lease comes from a backup and
    /// no leader has started its timer yet, or if its expiry time overflows an `i64`.
    pub fn remaining_ns(self, now_ns: i64) -> i64 {
        let granted = expiry_time(0, self.ttl_s);
        if self.ends_ns <= granted || self.ends_ns == i64::MAX {
            return granted;
        }
        self.ends_ns.saturating_sub(now_ns).clamp(0, granted)
    }

    /// Returns the times after a renewal at `now_ns`.
    #[must_use]
    pub fn renewed_at(self, now_ns: i64) -> LeaseTimes {
        LeaseTimes { ends_ns: expiry_time(now_ns, self.ttl_s), ..self }
    }
}

/// A lease and the keys attached to it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct V3Lease {
    /// The granted TTL, in seconds.
    pub ttl_s: i64,
    /// The expiry time on the leader's clock, in nanoseconds.
    pub ends_ns: i64,
    keys: BTreeSet<KeyBytes>,
}

impl V3Lease {
    /// Returns the attached keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &KeyBytes> {
        self.keys.iter()
    }

    /// Returns the remaining time in nanoseconds: see [`LeaseTimes::remaining_ns`].
    pub fn remaining_ns(&self, now_ns: i64) -> i64 {
        self.times().remaining_ns(now_ns)
    }

    /// Returns the TTL and expiry time in their stored form.
    pub fn times(&self) -> LeaseTimes {
        LeaseTimes { ttl_s: self.ttl_s, ends_ns: self.ends_ns }
    }

    /// Returns some of the keys. One of `users` who has a permission for these has it for all keys.
    pub(super) fn sample_keys(&self, users: &Users) -> BTreeSet<&KeyBytes> {
        if self.keys.len() <= FEW_KEYS {
            return self.keys().collect();
        }
        let first_from = |bound| self.keys.range::<[u8], _>((bound, Bound::Unbounded)).next();
        users.boundaries().filter_map(first_from).chain(self.keys.first()).collect()
    }

    pub fn view(&self, users: &Arc<Users>) -> LeaseView {
        let keys = if users.is_enabled { self.sample_keys(users) } else { BTreeSet::new() };
        LeaseView { times: self.times(), keys: keys.into_iter().cloned().collect(), users: Arc::clone(users) }
    }

    fn hash(&self, id: i64) -> u64 {
        let mut hasher = Hasher::default();
        for number in [id, self.ttl_s, self.ends_ns] {
            hasher.write(&number.to_le_bytes());
        }
        hasher.finish().low_u64()
    }
}

/// All leases, indexed by ID and by expiry time.
#[derive(Debug, Clone, Default)]
pub struct V3Leases {
    by_id: BTreeMap<i64, V3Lease>,
    /// The expiry time and ID of each lease, earliest first.
    by_expiry: BTreeSet<(i64, i64)>,
    /// The sum of the hashes of all leases.
    sum: u64,
    /// The number of keys of all leases.
    attached_keys: usize,
    /// The leases that were granted, renewed or removed since [`V3Leases::take_changed`].
    changed: BTreeSet<i64>,
    /// The leases whose view has changed since [`V3Leases::take_unpublished`].
    unpublished: BTreeSet<i64>,
    /// The time of the last lease checkpoint. It only tells a new leader what to propose and does not affect
    /// how entries are applied, so it may differ between members.
    checkpoint_ns: Option<i64>,
}

impl V3Leases {
    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the memory that all leases take, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.len() * LEASE_BYTES + self.attached_keys * ATTACHED_KEY_BYTES
    }

    pub fn get(&self, id: i64) -> Option<&V3Lease> {
        self.by_id.get(&id)
    }

    /// Iterates over all leases, sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &V3Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    /// Iterates over the IDs of all leases, beginning with the one that expires first.
    pub fn ids_by_expiry(&self) -> impl Iterator<Item = i64> {
        self.by_expiry.iter().map(|(_, id)| *id)
    }

    /// Returns the earliest expiry time, in nanoseconds on the leader's clock.
    pub fn next_expiry(&self) -> Option<i64> {
        self.by_expiry.first().map(|(ends_ns, _)| *ends_ns)
    }

    /// Returns the time of the last lease checkpoint, if any. The timer of every lease has run at least until
    /// this time.
    pub fn checkpoint(&self) -> Option<i64> {
        self.checkpoint_ns
    }

    pub(super) fn set_checkpoint(&mut self, now_ns: i64) {
        self.checkpoint_ns = Some(now_ns);
    }

    /// Moves the lease checkpoint back to `now_ns` if that is earlier. An earlier time comes from another
    /// leader's clock, and the old checkpoint would shorten a lease that was granted or renewed by that
    /// clock.
    fn clamp_checkpoint(&mut self, now_ns: i64) {
        self.checkpoint_ns = self.checkpoint_ns.map(|checkpoint_ns| checkpoint_ns.min(now_ns));
    }

    /// Returns the IDs of the leases that were granted, renewed or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<i64> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the leases whose view has changed since the last call, and those that were removed.
    pub(super) fn take_unpublished(
        &mut self,
        users: &Arc<Users>,
    ) -> impl Iterator<Item = (i64, Option<LeaseView>)> {
        let ids = std::mem::take(&mut self.unpublished);
        ids.into_iter().map(move |id| (id, self.get(id).map(|lease| lease.view(users))))
    }

    /// Marks the views of all leases as outdated.
    pub(super) fn record_change_of_users(&mut self) {
        self.unpublished.extend(self.by_id.keys());
    }

    pub(super) fn mark_changed(&mut self, ids: impl Iterator<Item = i64>) {
        self.changed.extend(ids);
    }

    /// Adds a lease that was stored.
    pub fn restore(&mut self, id: i64, ttl_s: i64, ends_ns: i64) {
        self.set(id, V3Lease { ttl_s, ends_ns, keys: BTreeSet::new() });
        self.changed.clear();
        self.unpublished.clear();
    }

    pub(super) fn sum(&self) -> u64 {
        self.sum
    }

    pub(super) fn grant(&mut self, id: i64, ttl_s: i64, now_ns: i64) -> Result<(), V3Refusal> {
        if ttl_s > MAX_TTL_S {
            return Err(V3Refusal::LeaseTtlTooLarge);
        }
        if self.by_id.contains_key(&id) {
            return Err(V3Refusal::LeaseExists);
        }
        self.clamp_checkpoint(now_ns);
        self.set(id, V3Lease { ttl_s, ends_ns: expiry_time(now_ns, ttl_s), keys: BTreeSet::new() });
        Ok(())
    }

    /// Resets a lease to its full TTL. Returns the TTL, or `None` if the lease does not exist.
    pub(super) fn renew(&mut self, id: i64, now_ns: i64) -> Option<i64> {
        let mut lease = self.take(id)?;
        let ttl_s = lease.ttl_s;
        lease.ends_ns = expiry_time(now_ns, ttl_s);
        self.clamp_checkpoint(now_ns);
        self.set(id, lease);
        Some(ttl_s)
    }

    pub(super) fn renew_all(&mut self, now_ns: i64) {
        let ids: Vec<i64> = self.by_id.keys().copied().collect();
        for id in ids {
            self.renew(id, now_ns);
        }
        self.checkpoint_ns = None;
    }

    /// Restarts every lease at `now_ns` with the time that it had left at `until_ns`.
    pub(super) fn resume_all(&mut self, until_ns: i64, now_ns: i64) {
        let ids: Vec<i64> = self.by_id.keys().copied().collect();
        for id in ids {
            let Some(mut lease) = self.take(id) else { continue };
            lease.ends_ns = now_ns.saturating_add(lease.remaining_ns(until_ns));
            self.set(id, lease);
        }
        self.checkpoint_ns = Some(now_ns);
    }

    /// Returns the lease that expires first, if it has expired by `now_ns`.
    pub(super) fn next_expired(&self, now_ns: i64) -> Option<i64> {
        self.by_expiry.first().filter(|(ends_ns, _)| *ends_ns <= now_ns).map(|(_, id)| *id)
    }

    fn set(&mut self, id: i64, lease: V3Lease) {
        self.by_expiry.insert((lease.ends_ns, id));
        self.sum = self.sum.wrapping_add(lease.hash(id));
        self.attached_keys += lease.keys.len();
        self.by_id.insert(id, lease);
        self.changed.insert(id);
        self.unpublished.insert(id);
    }

    /// Removes a lease and returns it. The caller is responsible for deleting its keys.
    pub(super) fn take(&mut self, id: i64) -> Option<V3Lease> {
        let lease = self.by_id.remove(&id)?;
        self.by_expiry.remove(&(lease.ends_ns, id));
        self.sum = self.sum.wrapping_sub(lease.hash(id));
        self.attached_keys -= lease.keys.len();
        self.changed.insert(id);
        self.unpublished.insert(id);
        Some(lease)
    }

    /// Attaches a key to a lease. The ID 0 means no lease.
    pub(super) fn attach(&mut self, id: i64, key: &KeyBytes) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            self.attached_keys += usize::from(lease.keys.insert(key.clone()));
            self.unpublished.insert(id);
        }
    }

    pub(super) fn detach(&mut self, id: i64, key: &KeyBytes) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            self.attached_keys -= usize::from(lease.keys.remove(key));
            self.unpublished.insert(id);
        }
    }
}

fn expiry_time(now_ns: i64, ttl_s: i64) -> i64 {
    now_ns.saturating_add(ttl_s.saturating_mul(SECOND_NS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_restored_from_a_backup_has_its_full_ttl() {
        let now_ns = 50 * 365 * 86_400 * SECOND_NS;
        let lease = |ends_ns| V3Lease { ttl_s: 60, ends_ns, ..V3Lease::default() };
        assert_eq!(lease(60 * SECOND_NS).remaining_ns(now_ns), 60 * SECOND_NS);
        assert_eq!(lease(now_ns + 7).remaining_ns(now_ns), 7);
        assert_eq!(lease(now_ns - 7).remaining_ns(now_ns), 0);
        let longest =
            V3Lease { ttl_s: MAX_TTL_S, ends_ns: expiry_time(now_ns, MAX_TTL_S), ..V3Lease::default() };
        assert_eq!(longest.remaining_ns(now_ns + 7) / SECOND_NS, MAX_TTL_S);
        // A clock that is behind does not yield more than the TTL.
        assert_eq!(lease(now_ns + 61 * SECOND_NS).remaining_ns(now_ns), 60 * SECOND_NS);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod checkpoint_tests {
    use super::*;

    #[test]
    fn a_new_leaders_clock_shortens_no_lease() {
        let at = |seconds: i64| (1_000_000 + seconds) * SECOND_NS;
        // The new leader's clock is behind or ahead, and it renews one lease before it resumes all.
        for new_leader_s in [-500, 500] {
            let mut leases = V3Leases::default();
            for id in [1, 2] {
                leases.grant(id, 60, at(0)).unwrap();
            }
            leases.set_checkpoint(at(40));
            leases.renew(2, at(new_leader_s));
            leases.resume_all(leases.checkpoint().unwrap(), at(new_leader_s + 1));
            let left =
                [1, 2].map(|id| leases.get(id).unwrap().remaining_ns(at(new_leader_s + 1)) / SECOND_NS);
            assert_eq!(left, [if new_leader_s < 0 { 60 } else { 20 }, 60]);
        }
    }
}
