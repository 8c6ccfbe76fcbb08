//! The simulated network between members. It drops, delays, duplicates and reorders messages, and can be
//! partitioned.
//!
//! Forwarded proposals are never duplicated, because TCP does not duplicate data and no member resends them.
//! All other messages may be duplicated, and any message may be delayed by seconds.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};

use crate::dice::SimDice;
use crate::report::SimReport;
use crate::time::{MICRO, MILLI, Nanos, SECOND};

/// The current faults of the network.
#[derive(Debug, Default)]
pub(crate) struct SimNetwork {
    /// The blocked directions, as (sender, recipient) pairs.
    cut: BTreeSet<(u64, u64)>,
    /// The rate of lost messages, per thousand. The next two fields are the rates of duplicated and of
    /// long-delayed messages.
    loss: u64,
    double: u64,
    late: u64,
}

/// The deliveries of one message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct MessageFate {
    /// The delay of each delivered copy; empty if the message is lost.
    pub(crate) after: Vec<Nanos>,
}

impl SimNetwork {
    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    /// Sets the rates of lost, duplicated and long-delayed messages, per thousand.
    pub(crate) fn disturb(&mut self, loss: u64, double: u64, late: u64) {
        (self.loss, self.double, self.late) = (loss, double, late);
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.disturb(0, 0, 0);
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
    }

    pub(crate) fn fate(&self, message: &Message, dice: &mut SimDice, report: &mut SimReport) -> MessageFate {
        if self.is_cut(message.from, message.to) {
            report.hit("fault: message cut off");
            return MessageFate::default();
        }
        if dice.per_mille(self.loss) {
            report.hit("fault: message lost");
            return MessageFate::default();
        }
        let mut after = vec![self.delay(dice, report)];
        if message.get_msg_type() != MessageType::MsgPropose && dice.per_mille(self.double) {
            report.hit("fault: message doubled");
            after.push(self.delay(dice, report));
        }
        MessageFate { after }
    }

    fn delay(&self, dice: &mut SimDice, report: &mut SimReport) -> Nanos {
        if dice.per_mille(self.late) {
            report.hit("fault: message late");
            return dice.between(10 * MILLI, 2 * SECOND);
        }
        dice.between(50 * MICRO, 2 * MILLI)
    }
}
