//! A negative cache of the destinations outside the overlay, whose flows cannot use the eBPF fast path.
//!
//! An address outside the overlay network may belong to a Service, so only a sample shows whether its packets
//! really leave the overlay. Once one has, the container's packets to that destination take the slow path
//! for one validity period, without a flow entry or a sample.
//!
//! The flow entries of that destination miss the SYN and FIN packets in the meantime. That is safe, because
//! a slot is never overwritten while it is valid, and so it outlives all entries that were learned before it.

use crate::fast_path::Settings;
use crate::packet::Address;
use crate::sample::{FlowKey, Validity};
use crate::{compiler_barrier, slot_index};

/// The number of slots. Each destination has only one possible slot, and is not cached if that is taken.
pub const SLOTS: u32 = 1 << 10;

/// A slot of the cache.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct ExternalDestination {
    validity: Validity,
    address: Address,
    scope: u64,
}

/// Packs the container's bridge port, the protocol and the server's port into one number. The lower port is
/// taken to be the server's, so that the replies from a published port share a slot too.
fn scope(key: &FlowKey) -> u64 {
    let ports = u64::from(u32::from_be_bytes(key.flow.ports));
    u64::from(key.origin.device) << 32
        | u64::from(key.flow.protocol) << 16
        | (ports >> 16).min(ports & 0xffff)
}

impl ExternalDestination {
    /// Returns the index of the flow's slot.
    pub fn slot(key: &FlowKey) -> u32 {
        let [first, .., last] = key.flow.destination;
        slot_index(scope(key) ^ u64::from(first ^ last) << 8, SLOTS)
    }

    /// Stores the flow's destination, unless the slot is in use. `now` is in jiffies.
    pub fn insert(&mut self, key: &FlowKey, settings: &Settings, now: u64) {
        if !self.validity.is_valid(settings, now) {
            self.address = key.flow.destination;
            self.scope = scope(key);
            compiler_barrier(self);
            self.validity = Validity::new(0, settings, now);
        }
    }

    /// Returns whether the flow is known to leave the overlay.
    pub fn covers(&self, key: &FlowKey, settings: &Settings, now: u64) -> bool {
        self.validity.is_valid(settings, now)
            && self.scope == scope(key)
            && self.address == key.flow.destination
    }
}
