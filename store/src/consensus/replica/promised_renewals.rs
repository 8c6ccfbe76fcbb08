//! Remembers the lease renewals that the leader has [promised](super::renewals), so that a member reports the
//! right remaining TTL before they are applied. Nothing here affects when a lease expires.

use std::collections::BTreeMap;

use crate::keyspace::v3::lease::V3Lease;

const SECOND_NS: i64 = 1_000_000_000;

/// The latest promise of the current leader for each lease, by lease ID.
#[derive(Debug, Default)]
pub struct PromisedRenewals(BTreeMap<i64, PromisedRenewal>);

#[derive(Debug, Clone, Copy)]
struct PromisedRenewal {
    /// The time of the promise on the leader's clock.
    renewed_ns: i64,
    ttl_s: i64,
}

impl PromisedRenewal {
    fn remaining_ns(self, now_ns: i64) -> i64 {
        let elapsed_ns = now_ns.saturating_sub(self.renewed_ns).max(0);
        self.ttl_s.saturating_mul(SECOND_NS).saturating_sub(elapsed_ns)
    }
}

impl PromisedRenewals {
    pub(super) fn insert(&mut self, lease: i64, ttl_s: i64, renewed_ns: i64) {
        self.0.insert(lease, PromisedRenewal { renewed_ns, ttl_s });
    }

    /// Adds newer promises, and forgets those that had run out by then.
    pub fn merge(&mut self, mut newer: PromisedRenewals) {
        if let Some(now_ns) = newer.0.values().map(|renewal| renewal.renewed_ns).max() {
            self.0.retain(|_, renewal| renewal.remaining_ns(now_ns) > 0);
            self.0.append(&mut newer.0);
        }
    }

    /// Forgets all promises. Their times mean nothing on another leader's clock.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the remaining time of the lease `id`, whose applied state is `lease`.
    pub fn remaining_ns(&self, id: i64, lease: &V3Lease, now_ns: i64) -> i64 {
        // A promise with another TTL belongs to an earlier lease with the same ID.
        let promised = self.0.get(&id).filter(|renewal| renewal.ttl_s == lease.ttl_s);
        lease.remaining_ns(now_ns).max(promised.map_or(0, |renewal| renewal.remaining_ns(now_ns)))
    }
}
