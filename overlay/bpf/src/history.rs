//! Records the packets of a TCP flow that take the slow path, so that overlayd can correct conntrack.
//!
//! Packets on the fast path leave no record, which would cost time. None is needed: a flow uses the fast path
//! only within one validity period after a sample, and retransmissions are soon further apart than that.

use crate::flow_entry::FlowEntry;
use crate::packet::Flow;
use crate::read_at;
use crate::sample::FlowKey;

/// The last slow-path packets of a flow. Times are the [`low_word`] of the jiffies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct History {
    /// When the last packet entered the slow path, or 0 if none has.
    pub seen_at: u32,
    /// When the last sample entered the slow path.
    pub sampled_at: u32,
    /// The time between the last two samples if they were the same segment, and otherwise 0.
    pub repeat_interval: u32,
    /// The digest of the last sample's TCP header.
    digest: u32,
    /// When the last RST entered the slow path, or 0 if none has.
    pub reset_at: u32,
    /// Non-zero if the host has forwarded a sample of this connection, and the result could be cached.
    pub was_cached: u16,
    /// Non-zero if the sender has sent a FIN.
    pub has_closed: u16,
}

/// Truncates a time in jiffies. The result wraps around after 49 days at the earliest.
pub fn low_word(jiffies: u64) -> u32 {
    u32::from_le_bytes(read_at(&jiffies.to_le_bytes(), 0))
}

impl History {
    /// Records that the packet of `seen_at` is a sample with this digest.
    pub fn record_sample(&mut self, digest: u32) {
        let interval = self.seen_at.wrapping_sub(self.sampled_at);
        self.repeat_interval = if digest == self.digest { interval } else { 0 };
        self.sampled_at = self.seen_at;
        self.digest = digest;
    }
}

/// overlayd's view of a [`FlowKey`].
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct RawFlowKey {
    pub flow: Flow,
    origin: [u64; 3],
}

/// overlayd's view of a [`FlowEntry`].
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct RawFlowEntry {
    forwarding: [u64; 22],
    pub history: History,
}

const _: () = {
    assert!(size_of::<RawFlowKey>() == size_of::<FlowKey>());
    assert!(core::mem::offset_of!(RawFlowKey, flow) == core::mem::offset_of!(FlowKey, flow));
    assert!(size_of::<RawFlowEntry>() == size_of::<FlowEntry>());
    assert!(core::mem::offset_of!(RawFlowEntry, history) == core::mem::offset_of!(FlowEntry, history));
};
