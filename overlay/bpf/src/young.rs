//! The array that holds the flow entries of *young* TCP connections: those in their first validity period.
//!
//! Most short connections end within that period, and inserting their entries into the flow cache would cost
//! nearly as much as the eBPF fast path saves. A SYN or SYN-ACK therefore takes a slot of this array, which
//! is free again when both ends have sent their FIN. Only the entry of a *survivor* moves to the flow cache.
//!
//! The array changes only where an entry is stored, and not what it says. Each flow has one possible slot. If
//! that is taken, or the flow cache has an entry from an earlier connection with the same ports, the flow uses
//! the flow cache from the start.

use crate::fast_path::Settings;
use crate::flow_entry::FlowEntry;
use crate::packet::TcpEvent;
use crate::sample::FlowKey;
use crate::{compiler_barrier, slot_index};

/// The number of slots. Each direction of a connection takes one.
pub const SLOTS: u32 = 1 << 12;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u32)]
enum Stage {
    #[default]
    Free,
    Open,
    /// The flow's sender has sent a FIN.
    HalfClosed,
    /// Both ends have sent a FIN. The last ACK needs no entry, because a flow without one takes the slow path.
    Closed,
}

/// A slot of the array. The fields that tell other flows apart come first, so that a miss reads only one cache
/// line.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct YoungFlow {
    stage: Stage,
    /// The [digest](crate::packet::Flow::digest) of the flow.
    digest: u32,
    /// The time in jiffies from which the flow is a survivor.
    young_until: u64,
    pub key: FlowKey,
    pub entry: FlowEntry,
}

impl YoungFlow {
    /// Returns the index of the slot for the flow with this digest.
    pub fn slot(digest: u32) -> u32 {
        slot_index(digest.into(), SLOTS)
    }

    fn has_digest(&self, digest: u32) -> bool {
        self.stage != Stage::Free && self.digest == digest
    }

    /// Returns whether the slot has the entry of this flow.
    pub fn holds(&self, key: &FlowKey) -> bool {
        self.has_digest(key.flow.digest()) && self.key == *key
    }

    /// Returns whether a packet of the slot's flow may use the entry here. If not, the entry must move to the
    /// flow cache. `now` is in jiffies.
    pub fn keeps(&mut self, event: TcpEvent, settings: &Settings, now: u64) -> bool {
        if event.is_handshake() {
            self.open(settings, now);
        }
        now < self.young_until || self.stage == Stage::Closed
    }

    /// Returns whether another flow may take the slot. A survivor keeps it for one more jiffy, because a program
    /// on another CPU may still be using its entry.
    pub fn is_available(&self, now: u64) -> bool {
        matches!(self.stage, Stage::Free | Stage::Closed) || now > self.young_until
    }

    /// Returns whether the entry has to move to the flow cache before another flow takes the slot.
    pub fn has_survivor(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::HalfClosed) && self.entry.device != 0
    }

    /// Gives the slot to a new connection.
    pub fn occupy(&mut self, key: &FlowKey, blank_entry: &FlowEntry, settings: &Settings, now: u64) {
        self.vacate();
        self.entry = *blank_entry;
        compiler_barrier(self);
        self.key = *key;
        self.digest = key.flow.digest();
        compiler_barrier(self);
        self.open(settings, now);
    }

    fn open(&mut self, settings: &Settings, now: u64) {
        self.young_until = now + u64::from(settings.validity_jiffies);
        self.entry.skip_count_until(self.young_until);
        compiler_barrier(self);
        self.stage = Stage::Open;
    }

    pub fn vacate(&mut self) {
        self.stage = Stage::Free;
        compiler_barrier(self);
    }

    /// Records the sender's FIN. Returns the digest of the connection's other direction if this is its first.
    pub fn half_close(&mut self) -> Option<u32> {
        (self.stage == Stage::Open).then(|| {
            self.stage = Stage::HalfClosed;
            self.entry.rewrite.to.reply_digest()
        })
    }

    /// Records that the other direction has sent a FIN, if this slot holds the flow with this digest.
    pub fn observe_peers_fin(&mut self, digest: u32) -> Reply {
        if !self.has_digest(digest) {
            return Reply::Elsewhere;
        }
        if self.stage == Stage::Open {
            return Reply::Open;
        }
        self.stage = Stage::Closed;
        Reply::Closed
    }

    /// Follows [`Self::half_close`] with what is known about the other direction.
    pub fn settle(&mut self, reply: Reply, now: u64) {
        match reply {
            Reply::Open => {}
            Reply::Closed => self.stage = Stage::Closed,
            // Nothing will report the other FIN. If such flows kept their slots, each collision would cause
            // more collisions.
            Reply::Elsewhere => self.young_until = now,
        }
        compiler_barrier(self);
    }
}

/// The state of a connection's other direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    Open,
    Closed,
    /// It has no slot.
    Elsewhere,
}
