//! The part of the lease state machine that runs while the lease is held. It decides when the lease is
//! renewed ([`LeaseMachine::adopt`]) and when it is lost. This module performs no I/O.

use std::time::{Duration, Instant};

use overlay_api::wire::lease::{Lease, TTL_S};
use overlay_types::{Subnet, non_host_address_kind};
use tracing::{info, warn};

use super::{
    ACQUISITION_FAILED, HeldLease, LeaseLoss, LeaseMachine, LeaseRequest, OwnLeaseEvent, RECLAIM_PERIOD,
    RENEWAL_FAILED, RETRY_FIRST, Reply, update_request,
};

impl LeaseMachine {
    /// Handles what the watch reports about our subnet. Events older than our own last write matter only if
    /// the store was restored from a backup.
    pub(crate) fn handle_own_event(&mut self, event: OwnLeaseEvent, now: Instant) {
        let Some(held) = self.held else { return };
        match event {
            // Either the listing was read before our last write, or the store was restored from a backup or
            // replaced. In that case indexes cannot be compared, so read the key.
            OwnLeaseEvent::Listed { index } if index < held.modified_index => {
                self.pending = Some(LeaseRequest::Read(held.subnet));
            }
            // Another client has written an invalid address, which the peers ignore. Restore our value.
            OwnLeaseEvent::Put(Lease { modified_index: index, value, .. })
                if index > held.modified_index
                    && non_host_address_kind(value.public_ip).is_some()
                    && !self.is_ours(&value) =>
            {
                self.write_again(held, index, &format!("its PublicIP is {}", value.public_ip), now);
            }
            OwnLeaseEvent::Unreadable { index, why } if index > held.modified_index => {
                self.write_again(held, index, &why, now);
            }
            OwnLeaseEvent::Put(lease) if lease.modified_index > held.modified_index => {
                self.handle_stored_lease(held, lease, now);
            }
            // A restore has raised the revision, and brought back our lease from before a change of the
            // backend. The peers ignore that lease, so overwrite it. If the event was merely late, the
            // comparison fails.
            OwnLeaseEvent::Put(Lease { modified_index, value, .. })
                if self.pending.is_none()
                    && value.public_ip == self.settings.value.public_ip
                    && !self.has_our_id(&value) =>
            {
                self.pending = Some(update_request(&HeldLease { modified_index, ..held }));
            }
            OwnLeaseEvent::Removed { index } if index > held.modified_index => {
                self.lose(LeaseLoss::Revoked { subnet: held.subnet });
            }
            _ => {}
        }
    }

    fn write_again(&mut self, held: HeldLease, index: u64, why: &str, now: Instant) {
        let HeldLease { subnet, expires, .. } = held;
        if self.log_throttle.admit_line(why, now) {
            warn!(%subnet, "the key of this host's lease {subnet} was overwritten ({why}): writing the lease \
                again");
        }
        self.pending =
            Some(LeaseRequest::Update { subnet, prev_index: index, ttl_s: expires.map(|_| TTL_S) });
    }

    /// Handles a reply while this host holds a lease.
    pub(super) fn handle_held_reply(&mut self, request: &LeaseRequest, reply: Reply, now: Instant) {
        let Some(held) = self.held else { return };
        let subnet = held.subnet;
        match reply {
            Reply::Written { modified_index, ttl_s } => {
                // The watch may have reported this write before the reply arrived.
                if modified_index > held.modified_index {
                    self.adopt(subnet, modified_index, ttl_s, now);
                    self.sync_address(self.had_address);
                }
                if let Some(ttl_s) = ttl_s {
                    info!(%subnet, "Lease renewed, new expiration: in {ttl_s} s");
                } else {
                    info!(%subnet, "the subnet is reserved, so its lease does not expire");
                }
            }
            Reply::Found(lease) => self.handle_stored_lease(held, lease, now),
            Reply::Conflict => self.pending = Some(LeaseRequest::Read(subnet)),
            // The watch has reported a newer write than the one that this request was based on: read the key.
            Reply::NotFound
                if matches!(
                    request,
                    LeaseRequest::Update { prev_index, .. } if *prev_index != held.modified_index
                ) =>
            {
                self.pending = Some(LeaseRequest::Read(subnet));
            }
            Reply::NotFound => self.lose(LeaseLoss::Revoked { subnet }),
            Reply::Unreadable { index, why } => self.write_again(held, index, &why, now),
            Reply::Unavailable(why) | Reply::Refused(why) => {
                if self.log_throttle.admit_line(&why, now) {
                    warn!(%subnet, "{RENEWAL_FAILED} (trying again in {} s): \
                        {why}", self.retry_delay.as_secs());
                }
                self.retry_after(now);
            }
            Reply::Listed { .. } | Reply::Deleted => {}
        }
    }

    /// Handles the `lease` that our key now holds: adopts it, reclaims it, or marks our lease as lost.
    fn handle_stored_lease(&mut self, held: HeldLease, lease: Lease, now: Instant) {
        let Lease { subnet, value, modified_index, ttl_s, .. } = lease;
        if self.is_ours(&value) {
            self.adopt(subnet, modified_index, ttl_s, now);
            return self.sync_address(!value.has_no_address());
        }
        let public_ip = value.public_ip;
        // A lower index means that the store was restored. If our address is gone, it may belong to our
        // replacement, or `cli cluster` may have moved the lease.
        let is_takeover = modified_index > held.modified_index
            && held.expires.is_none_or(|expires| now < expires)
            && self.has_address;
        let Some(host) = self.duplicate_host(&value).filter(|_| is_takeover) else {
            let data = value.backend_data.map_or_default(|d| d.to_string());
            return self.lose(LeaseLoss::Taken { subnet, public_ip, data });
        };
        if self.provisional_until.replace(now + RECLAIM_PERIOD).is_some_and(|until| until <= now) {
            self.displaced.clear();
        }
        if self.displaced.insert(host, modified_index).is_some_and(|index| index < held.modified_index) {
            return self.lose(LeaseLoss::Reclaimed { subnet, public_ip });
        }
        let shared = if self.has_our_id(&value) { self.settings.id.kind() } else { "public address" };
        let why = format!("by another host at {public_ip}, which has the same {shared}");
        self.write_again(held, modified_index, &why, now);
    }

    /// Records the lease as held from `now` on, and schedules its renewal for `renew_margin` before it
    /// expires.
    pub(super) fn adopt(&mut self, subnet: Subnet, modified_index: u64, ttl_s: Option<u64>, now: Instant) {
        let expires = ttl_s.map(|s| now + Duration::from_secs(s));
        // A listing reports the same lease again, with its remaining TTL. That is not worth logging.
        let is_same = |held: &HeldLease| match (held.expires, expires) {
            (Some(one), Some(other)) => one.max(other) - one.min(other) < Duration::from_secs(60),
            (one, other) => one == other,
        };
        let is_known = self.held.as_ref().is_some_and(|held| held.subnet == subnet && is_same(held));
        self.held = Some(HeldLease { subnet, modified_index, expires });
        self.retry_delay = RETRY_FIRST;

        // The first attempts often fail at boot, while the store elects a leader.
        if !is_known {
            crate::problem::retract(ACQUISITION_FAILED);
            crate::problem::retract(RENEWAL_FAILED);
        }

        // A reply can arrive after the watch has reported a later write, which must still be overwritten.
        self.pending = self.pending.take().filter(|request| {
            matches!(request, LeaseRequest::Update { prev_index, .. } if *prev_index > modified_index)
        });
        // A reservation has no TTL and is never renewed. The delay has a minimum, so that a store which
        // shortens every TTL does not cause a loop of writes.
        let margin =
            if self.settings.reserves { Duration::from_secs(TTL_S) } else { self.settings.renew_margin };
        let renew = |at: Instant| at.checked_sub(margin).unwrap_or(now).max(now + RETRY_FIRST);
        self.deadline = expires.map(renew);
        if is_known {
            return;
        }
        if let Some(at) = self.deadline {
            info!(%subnet, "Waiting for {} s to renew lease", (at - now).as_secs());
        } else {
            info!(%subnet, "Lease is a reservation without expiry, it is not renewed");
        }
    }

    /// Rewrites the lease if it has an address that the host has lost, or lacks one that the host has.
    pub(super) fn sync_address(&mut self, lease_has_address: bool) {
        if lease_has_address != self.has_address {
            self.pending = self.held.as_ref().map(update_request);
        }
    }

    fn lose(&mut self, loss: LeaseLoss) {
        self.held = None;
        self.lost = Some(loss);
    }
}
