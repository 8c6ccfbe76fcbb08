//! The transmit step of a worker in the user-space data path: sends a batch of encapsulated frames through
//! the UDP sockets, and counts the results.
//!
//! A *burst* is a series of equally long datagrams to one peer, sent as one message with UDP GSO. If the
//! kernel refuses to segment a burst, its datagrams are sent one by one.

use std::io::IoSlice;
use std::net::{Ipv4Addr, SocketAddr};

use overlay_types::vxlan;

use super::packet_io::Underlay;
use crate::counters::{Counters, DropReason, bump};
use crate::kernel::message::BATCH;
use crate::kernel::socket::{Message, SendFailure};
use crate::packet::chain::recycle;
use crate::packet::encap::{Burst, Encap};
use crate::packet::forwarding::ForwardingTable;

/// The bursts to send, with the buffers and the forwarding table that they refer to.
pub(crate) struct Batch<'a> {
    pub(crate) encap: &'a Encap,
    pub(crate) frames: &'a [Box<[u8]>],
    pub(crate) table: &'a ForwardingTable,
}

/// Sends batches, and reuses its allocations between them.
pub(crate) struct Outbox {
    slices: Vec<IoSlice<'static>>,
    messages: Vec<Message<'static>>,
    port: u16,
}

impl Outbox {
    /// Creates an outbox that sends to this UDP port of the peers.
    pub(crate) fn new(port: u16) -> Self {
        Self { slices: Vec::with_capacity(4096), messages: Vec::with_capacity(256), port }
    }

    /// Sends all bursts of the batch. Each flow stays in order, because it always uses the same socket.
    pub(crate) fn send<U: Underlay>(&mut self, underlay: &mut U, batch: &Batch<'_>, counters: &Counters) {
        let bursts = batch.encap.bursts();
        let mut slices = recycle(std::mem::take(&mut self.slices));
        for burst in bursts {
            batch.encap.chains().gather(burst.chain, batch.frames, &mut slices);
        }
        for socket in 0..underlay.sockets() {
            let uses_socket = |burst: &&Burst| burst.socket == socket;
            if !bursts.iter().any(|burst| uses_socket(&burst)) {
                continue;
            }
            let mut messages = recycle_messages(std::mem::take(&mut self.messages));
            let socket_bursts = bursts.iter().filter(uses_socket);
            let mut at = 0;
            for burst in bursts {
                let parts = &slices[at..at + burst.chain.slices];
                at += burst.chain.slices;
                if burst.socket == socket {
                    messages.push(self.message(burst, batch.table, parts));
                }
            }
            send_messages(underlay, socket, &messages, socket_bursts, batch.table, counters);
            self.messages = recycle_messages(messages);
        }
        self.slices = recycle(slices);
    }

    fn message<'a>(&self, burst: &Burst, table: &ForwardingTable, parts: &'a [IoSlice<'a>]) -> Message<'a> {
        Message {
            to: SocketAddr::new(table.entry(burst.peer).underlay, self.port),
            from: None,
            parts,
            segment: (burst.datagrams > 1).then_some(burst.segment),
            ecn: burst.ecn,
        }
    }
}

/// Sends `messages` through one socket, and continues after any that fails. `bursts` yields the burst of each
/// message, for counting.
fn send_messages<'a, U: Underlay>(
    underlay: &mut U,
    socket: u32,
    mut messages: &[Message<'_>],
    mut bursts: impl Iterator<Item = &'a Burst>,
    table: &ForwardingTable,
    counters: &Counters,
) {
    while !messages.is_empty() {
        bump(&counters.sends, messages.len().div_ceil(BATCH) as u64);
        let (taken, error) = underlay.send(socket, messages);
        for burst in bursts.by_ref().take(taken) {
            record_sent(burst, burst.datagrams.into(), table, counters);
        }
        messages = &messages[taken..];
        let (Some(error), Some(refused)) = (error, messages.first()) else { continue };
        let Some(burst) = bursts.next() else { return };
        messages = &messages[1..];
        if SendFailure::classify(&error, refused) == SendFailure::Segmentation {
            bump(&counters.gso_fallbacks, 1);
            bump(&counters.sends, u64::from(burst.datagrams).div_ceil(BATCH as u64));
            let (taken, error) = underlay.send_without_gso(socket, refused);
            record_sent(burst, taken, table, counters);
            let lost = usize::from(burst.datagrams) - taken.min(burst.datagrams.into());
            if let Some(error) = error {
                let unsegmented = Message { segment: None, ..*refused };
                record_dropped(burst, lost, SendFailure::classify(&error, &unsegmented), table, counters);
            }
        } else {
            record_dropped(
                burst,
                burst.datagrams.into(),
                SendFailure::classify(&error, refused),
                table,
                counters,
            );
        }
    }
}

fn record_sent(burst: &Burst, datagrams: usize, table: &ForwardingTable, counters: &Counters) {
    if datagrams == 0 {
        return;
    }
    // If only some datagrams were sent, their share of the bytes is an estimate, because the last datagram
    // may be shorter.
    let all = usize::from(burst.datagrams);
    let bytes = (burst.chain.bytes - all * vxlan::HEADER_BYTES) * datagrams / all;
    count_sent(burst, datagrams, bytes, table, counters);
}

/// Updates the worker's and the peer's counters. `bytes` is the length of the inner frames on the wire.
fn count_sent(burst: &Burst, datagrams: usize, bytes: usize, table: &ForwardingTable, counters: &Counters) {
    counters.encap.add(datagrams as u64, bytes as u64);
    counters.segments_per_send.record(datagrams);
    table.entry(burst.peer).counters.sent(datagrams as u64, bytes as u64);
}

fn record_dropped(
    burst: &Burst,
    datagrams: usize,
    why: SendFailure,
    table: &ForwardingTable,
    counters: &Counters,
) {
    let reason = if why == SendFailure::Full { DropReason::SendFull } else { DropReason::SendFailed };
    counters.count_drop(reason, datagrams as u64);
    table.entry(burst.peer).counters.count_drop(datagrams as u64);
}

/// Clears the vector and returns its allocation with a new lifetime, as [`recycle`] does for slices.
pub(super) fn recycle_messages<'a>(mut messages: Vec<Message<'_>>) -> Vec<Message<'a>> {
    messages.clear();
    let none =
        || Message { to: (Ipv4Addr::UNSPECIFIED, 0).into(), from: None, parts: &[], segment: None, ecn: 0 };
    messages.into_iter().map(|_| none()).collect()
}
