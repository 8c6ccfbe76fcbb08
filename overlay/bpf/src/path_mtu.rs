//! A cache of the packet sizes that have recently fit the path from a container to a TCP server, or back.
//!
//! A sample validates only packets up to its own size, and those of a handshake are small. Without this cache,
//! the first large packet of each short connection would be one more sample. Instead, a new connection takes
//! the limit from the sample of another one, until that sample expires.

use crate::fast_path::Settings;
use crate::flow_entry::FlowEntry;
use crate::packet::{Address, Flow};
use crate::sample::Validity;
use crate::{compiler_barrier, slot_index};

/// The number of slots. Each path has only one possible slot, and is not cached if that is taken.
pub const SLOTS: u32 = 1 << 10;

/// A slot of the cache. Its methods take a flow before NAT, and that flow's entry.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct PathMtu {
    pub validity: Validity,
    /// The source before NAT and the destination after NAT, by which the kernel selects a route.
    source: Address,
    destination: Address,
    scope: u64,
}

/// Packs the egress device, the traffic class and the server's port into one number.
fn scope(flow: &Flow, entry: &FlowEntry) -> u64 {
    u64::from(entry.device) << 32 | u64::from(flow.class) << 16 | u64::from(entry.server_port)
}

impl PathMtu {
    /// Returns the index of the path's slot.
    pub fn slot(flow: &Flow, entry: &FlowEntry) -> u32 {
        let addresses = Flow::address_digest(&flow.source, &entry.rewrite.to.destination);
        slot_index(scope(flow, entry) ^ u64::from(addresses) << 8, SLOTS)
    }

    /// Returns whether the slot has a valid limit for this path. `now` is in jiffies.
    pub fn covers(&self, flow: &Flow, entry: &FlowEntry, settings: &Settings, now: u64) -> bool {
        self.validity.is_valid(settings, now)
            && self.scope == scope(flow, entry)
            && self.source == flow.source
            && self.destination == entry.rewrite.to.destination
    }

    /// Records that a sample with this `validity` has fit the path. A running period is never extended, for the
    /// same reason as in [`FlowEntry::renew`].
    pub fn record(
        &mut self,
        flow: &Flow,
        entry: &FlowEntry,
        validity: &Validity,
        settings: &Settings,
        now: u64,
    ) {
        if !self.validity.is_valid(settings, now) {
            self.source = flow.source;
            self.destination = entry.rewrite.to.destination;
            self.scope = scope(flow, entry);
            compiler_barrier(self);
            self.validity = *validity;
        } else if validity.max_len > self.validity.max_len && self.covers(flow, entry, settings, now) {
            self.validity.max_len = validity.max_len;
        }
        compiler_barrier(self);
    }

    /// Forgets the limit, because the kernel has fragmented a sample after it was recorded.
    pub fn revoke(&mut self) {
        self.validity.max_len = 0;
    }
}
