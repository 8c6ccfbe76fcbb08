//! The simulated network between members. It drops, delays, duplicates and reorders messages, and can be
//! partitioned. A slow link instead delivers its messages in order and at a fixed rate, as TCP does.
//!
//! A proposal without a header is never duplicated, because TCP does not duplicate data and no member resends
//! it. All other messages may be duplicated, and any message may be delayed by seconds.

use std::collections::{BTreeMap, BTreeSet};

use protobuf::Message as _;
use raft::eraftpb::MessageType;
use store::wire::peer_message::PeerMessage;

use crate::report::SimReport;
use crate::rng::SimRng;
use crate::time::{MICRO, MILLI, Nanos, SECOND};

/// The current faults of the network.
#[derive(Debug, Default)]
pub(crate) struct SimNetwork {
    /// The blocked directions, as (sender, recipient) pairs.
    cut: BTreeSet<(u64, u64)>,
    /// The rate of lost messages, per thousand. The next two fields are the rates of duplicated and of
    /// long-delayed messages.
    loss: u64,
    duplicate: u64,
    late: u64,
    /// When the last new connection from a sender to a recipient is established.
    pub(crate) reconnections: BTreeMap<(u64, u64), Nanos>,
    /// The slow directions, by sender and recipient.
    slow_links: BTreeMap<(u64, u64), SlowLink>,
}

#[derive(Debug)]
struct SlowLink {
    bytes_per_second: u64,
    /// When the messages that have been sent so far will have arrived.
    busy_until: Nanos,
    traffic: Traffic,
}

/// What a slow link has carried.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: u64,
    /// The part of `bytes` that is entries and snapshots.
    pub(crate) payload_bytes: u64,
    /// The indexes of the appended entries, in the order in which they were sent.
    pub(crate) entries: Vec<u64>,
    pub(crate) snapshots: u64,
}

impl SlowLink {
    /// Returns the delay of a message that is sent at `now`.
    fn carry(&mut self, message: &PeerMessage, now: Nanos) -> Nanos {
        let mut encoded = Vec::new();
        message.encode(&mut encoded);
        let bytes = encoded.len() as u64;
        let duration = bytes * SECOND / self.bytes_per_second;
        self.traffic.bytes += bytes;

        // A snapshot has its own connection, so other messages do not wait for it.
        if message.is_raft(MessageType::MsgSnapshot) {
            self.traffic.snapshots += 1;
            self.traffic.payload_bytes += bytes;
            return duration;
        }

        if message.is_raft(MessageType::MsgAppend) {
            for entry in message.entries() {
                self.traffic.entries.push(entry.index);
                self.traffic.payload_bytes += u64::from(entry.compute_size());
            }
        }
        self.busy_until = self.busy_until.max(now) + duration;
        self.busy_until - now
    }
}

/// The deliveries of one message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Deliveries {
    /// The delay of each delivered copy; empty if the message is lost.
    pub(crate) delays: Vec<Nanos>,
}

impl SimNetwork {
    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    /// Sets the rates of lost, duplicated and long-delayed messages, per thousand.
    pub(crate) fn set_fault_rates(&mut self, loss: u64, duplicate: u64, late: u64) {
        self.loss = loss;
        self.duplicate = duplicate;
        self.late = late;
    }

    pub(crate) fn limit_rate(&mut self, from: u64, to: u64, bytes_per_second: u64) {
        let link = SlowLink { bytes_per_second, busy_until: 0, traffic: Traffic::default() };
        self.slow_links.insert((from, to), link);
    }

    pub(crate) fn is_slow(&self, from: u64, to: u64) -> bool {
        self.slow_links.contains_key(&(from, to))
    }

    /// Returns what a slow link has carried since the last call.
    pub(crate) fn take_traffic(&mut self, from: u64, to: u64) -> Traffic {
        self.slow_links.get_mut(&(from, to)).map_or_default(|link| std::mem::take(&mut link.traffic))
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.slow_links.clear();
        self.set_fault_rates(0, 0, 0);
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
    }

    pub(crate) fn plan_deliveries(
        &mut self,
        message: &PeerMessage,
        now: Nanos,
        rng: &mut SimRng,
        report: &mut SimReport,
    ) -> Deliveries {
        if self.is_cut(message.sender(), message.recipient()) {
            report.hit("fault: message cut off");
            return Deliveries::default();
        }
        if rng.per_mille(self.loss) {
            report.hit("fault: message lost");
            return Deliveries::default();
        }
        if let Some(link) = self.slow_links.get_mut(&(message.sender(), message.recipient())) {
            return Deliveries { delays: vec![link.carry(message, now)] };
        }
        let mut delays = vec![self.delay(rng, report)];
        let is_sent_once =
            message.is_proposal() && message.as_raft().is_some_and(|message| message.term == 0);
        if !is_sent_once && rng.per_mille(self.duplicate) {
            report.hit("fault: message doubled");
            delays.push(self.delay(rng, report));
        }
        Deliveries { delays }
    }

    fn delay(&self, rng: &mut SimRng, report: &mut SimReport) -> Nanos {
        if rng.per_mille(self.late) {
            report.hit("fault: message late");
            return rng.between(10 * MILLI, 2 * SECOND);
        }
        rng.between(50 * MICRO, 2 * MILLI)
    }
}
