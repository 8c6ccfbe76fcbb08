//! A worker thread of the user-space data path. It owns one queue of the TAP device and a set of UDP sockets,
//! and moves packets between them in both directions.
//!
//! ```text
//! loop: read the TAP until it is empty or the batch is full -> encapsulate -> send
//!       receive the datagrams that have arrived             -> decapsulate -> write to the TAP
//!       if there was nothing: poll again for the spin budget, then sleep until there is something
//! ```
//!
//! It allocates all its memory at the start, and holds no lock while it moves packets: the forwarding table never
//! changes (the worker takes a new one between batches), and no other thread writes its counters.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock to limit busy polling")]

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::libc;
use overlay_types::vxlan;

use super::outbox::{Batch, Outbox};
use super::packet_io::{Sleep, Underlay};
use super::spin::Spin;
use crate::capture::{Capture, Direction};
use crate::counters::{Counters, DropReason, bump};
use crate::kernel::socket::{Received, SendFailure};
use crate::kernel::wait::EventFd;
use crate::packet::chain::recycle;
use crate::packet::decap::{self, Datagram, Decap, DecapSettings};
use crate::packet::encap::{self, Encap, EncapSettings, PushOutcome};
use crate::packet::forwarding::{ForwardingTable, SharedTable};
use crate::packet::vnet::{LEN as VNET_BYTES, Vnet};
use crate::rate_limit::RateLimit;

/// The maximum number of frames that are read from the TAP before they are sent.
const TAP_BATCH: usize = 64;
/// A batch is also sent once it has this many bytes, because reading more would only delay its first frame.
const TAP_BATCH_BYTES: usize = 128 * 1024;
/// The minimum and maximum number of receive buffers per system call. Small packets get many, and coalesced
/// ones few.
const RECEIVE_MIN: usize = 8;
const RECEIVE_MAX: usize = 32;
/// The maximum number of "fragmentation needed" messages that a worker sends per second.
const TOO_BIG_PER_S: u32 = 200;
/// A busy worker reads the socket's drop counter after this many receives. It also does so before it sleeps.
const OVERFLOW_CHECK_INTERVAL: u32 = 256;
/// Delay before a socket that failed is used again.
const RECEIVE_RETRY: Duration = Duration::from_millis(10);
/// Consecutive read errors after which the device counts as broken.
const MAX_READ_ERRORS: u32 = 1000;

/// The state that all workers of an engine share.
pub(crate) struct Common {
    pub(crate) table: Arc<SharedTable>,
    pub(crate) capture: Arc<Capture>,
    pub(crate) stop: Arc<AtomicBool>,
}

pub(crate) struct Worker<T, U> {
    tap: T,
    underlay: U,
    common: Common,
    counters: Arc<Counters>,
    wake: Arc<EventFd>,
    spin: Spin,
    table: Arc<ForwardingTable>,
    generation: u64,
    encap: Encap,
    decap: Decap,
    frames: Vec<Box<[u8]>>,
    datagrams: Vec<Box<[u8]>>,
    received: Vec<Received>,
    buffers_offered: usize,
    /// The socket's count of lost datagrams when it was last read.
    overflows: u32,
    /// The number of receives since `overflows` was read.
    receives_unchecked: u32,
    outbox: Outbox,
    slices: Vec<IoSlice<'static>>,
    too_big: RateLimit,
    /// The number of consecutive read errors.
    read_errors: u32,
    /// Whether receiving failed the last time.
    receive_failed: bool,
}

impl<T: Sleep<U>, U: Underlay> Worker<T, U> {
    pub(crate) fn new(
        (tap, underlay): (T, U),
        encap: EncapSettings,
        decap: DecapSettings,
        (spin, peer_port): (Duration, u16),
        common: Common,
        (counters, wake): (Arc<Counters>, Arc<EventFd>),
    ) -> Self {
        let buffers = |count: usize, bytes: usize| (0..count).map(|_| vec![0; bytes].into()).collect();
        let generation = common.table.generation();
        Self {
            tap,
            underlay,
            counters,
            wake,
            spin: Spin::new(spin),
            table: common.table.current(),
            generation,
            common,
            outbox: Outbox::new(peer_port),
            encap: Encap::new(encap),
            decap: Decap::new(decap),
            frames: buffers(TAP_BATCH, encap::BUFFER_BYTES),
            datagrams: buffers(RECEIVE_MAX, decap::BUFFER_BYTES),
            received: Vec::with_capacity(RECEIVE_MAX),
            buffers_offered: RECEIVE_MIN,
            overflows: 0,
            receives_unchecked: 0,
            slices: Vec::with_capacity(1024),
            too_big: RateLimit::new(TOO_BIG_PER_S, Instant::now()),
            read_errors: 0,
            receive_failed: false,
        }
    }

    /// Moves packets until the worker is told to stop, and then returns its TAP queue and sockets.
    ///
    /// # Errors
    /// Fails if the device can no longer be read, for example because it was removed.
    pub(crate) fn run(mut self) -> io::Result<(T, U)> {
        // While no packets arrive: the start of the idle period, and the time of the last poll.
        let mut idle: Option<(Instant, Instant)> = None;
        while !self.common.stop.load(Ordering::Relaxed) {
            if self.move_packets()? {
                if let Some((since, last)) = idle.take() {
                    self.spin.packet_found();
                    self.count_spin(last - since);
                }
                continue;
            }
            let now = Instant::now();
            let since = idle.map_or(now, |(since, _)| since);
            idle = Some((since, now));
            if now - since < self.spin.budget() {
                bump(&self.counters.spins, 1);
                std::thread::yield_now();
                continue;
            }
            if now > since {
                self.spin.nothing_found();
            }
            self.count_spin(now - since);
            idle = None;
            self.sleep(now)?;
        }
        Ok((self.tap, self.underlay))
    }

    fn count_spin(&self, time: Duration) {
        bump(&self.counters.spin_ns, u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    fn sleep(&mut self, now: Instant) -> io::Result<()> {
        self.count_overflows();
        bump(&self.counters.polls, 1);
        if self.tap.sleep(&self.underlay, &self.wake)?.woken {
            self.wake.clear();
        }
        bump(&self.counters.wakeups, 1);
        self.spin.woken_after(now.elapsed());
        Ok(())
    }

    /// Counts the datagrams that the socket has lost since its count was last read.
    fn count_overflows(&mut self) {
        if std::mem::take(&mut self.receives_unchecked) == 0 {
            return;
        }
        let overflows = self.underlay.overflows();
        let lost = overflows.wrapping_sub(self.overflows);
        if lost > 0 {
            self.overflows = overflows;
            self.counters.count_drop(DropReason::ReceiveFull, lost.into());
        }
    }

    /// Moves one batch in each direction; returns whether there were any packets.
    fn move_packets(&mut self) -> io::Result<bool> {
        if self.common.table.refresh(&mut self.generation, &mut self.table) {
            self.decap.table_changed();
        }
        let sent = self.send_outbound()?;
        let received = self.receive_inbound();
        Ok(sent || received)
    }

    fn send_outbound(&mut self) -> io::Result<bool> {
        self.encap.clear();
        let mut frames = 0;
        let mut bytes = 0;
        let mut lost = false;
        while frames < TAP_BATCH && bytes < TAP_BATCH_BYTES && self.encap.has_capacity() {
            bump(&self.counters.tap_reads, 1);
            let length = match self.tap.read(&mut self.frames[frames]) {
                Ok(Some(length)) => length,
                Ok(None) => break,
                Err(error) if self.record_read_error(&error) => {
                    lost = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            self.read_errors = 0;
            self.handle_frame(frames, length);
            frames += 1;
            bytes += length;
        }
        self.counters.tap_batch.record(frames);
        if !self.encap.bursts().is_empty() {
            self.send();
        }
        Ok(frames > 0 || lost)
    }

    /// Counts a read error, and returns whether it is recoverable because only one frame was lost. The kernel
    /// returns `EINVAL` for a GSO frame that the virtio-net header cannot express
    /// (`virtio_net_hdr_from_skb`).
    fn record_read_error(&mut self, error: &io::Error) -> bool {
        self.read_errors += 1;
        let is_recoverable = error.raw_os_error() == Some(libc::EINVAL) && self.read_errors < MAX_READ_ERRORS;
        if is_recoverable {
            self.counters.count_drop(DropReason::UnknownGso, 1);
        }
        is_recoverable
    }

    fn handle_frame(&mut self, index: usize, length: usize) {
        let buffer = u32::try_from(index).unwrap_or(0);
        let destination = mac_at(self.frames[index][..length].iter(), VNET_BYTES);
        let pushed = self.encap.push(&self.table, &mut self.frames[index], buffer, length);
        if self.common.capture.is_on() {
            let frame = &self.frames[index][VNET_BYTES.min(length)..length];
            self.capture_frame(pushed, frame);
        }
        match pushed {
            PushOutcome::Queued => {}
            PushOutcome::Dropped(reason) => {
                self.counters.count_drop(reason, 1);
                self.count_peer_drops(destination, 1);
            }
            PushOutcome::TooBig => {
                self.counters.count_drop(DropReason::TooBig, 1);
                self.count_peer_drops(destination, 1);
                if self.too_big.take(Instant::now()) {
                    bump(&self.counters.too_big_signalled, 1);
                    self.write_too_big_reply();
                }
            }
        }
    }

    /// Captures a frame from the device, with the reason if it was dropped.
    #[cold]
    fn capture_frame(&self, pushed: PushOutcome, frame: &[u8]) {
        let capture = &self.common.capture;
        let out = Direction::Outbound;
        let reason = match pushed {
            PushOutcome::Queued => return capture.frame(out, SystemTime::now, &[frame]),
            PushOutcome::Dropped(reason) => reason,
            PushOutcome::TooBig => DropReason::TooBig,
        };
        capture.dropped(out, SystemTime::now, || format!("dropped: {reason}"), frame);
    }

    /// Captures the dropped datagrams from peers, without the VXLAN header if they have one.
    #[cold]
    fn capture_dropped(&self) {
        for ((reason, _), (buffer, range)) in self.decap.drops().iter().zip(self.decap.dropped_ranges()) {
            let bytes = &self.datagrams[buffer as usize][range];
            let frame = vxlan::decode(bytes).map_or(bytes, |(_, frame)| frame);
            let from = self.received[buffer as usize].from;
            let comment = || format!("dropped: {reason}, from {from}");
            self.common.capture.dropped(Direction::Inbound, SystemTime::now, comment, frame);
        }
    }

    /// Adds dropped frames to the counters of the peer with this MAC address, if there is one.
    fn count_peer_drops(&self, mac: Option<[u8; 6]>, frames: u64) {
        if let Some(peer) = mac.and_then(|mac| self.table.by_mac(mac)) {
            self.table.entry(peer).counters.count_drop(frames);
        }
    }

    /// Writes the ICMP "too big" error that the encapsulator has prepared to the device.
    fn write_too_big_reply(&mut self) {
        bump(&self.counters.tap_writes, 1);
        let header = Vnet::default().encode();
        let parts = [IoSlice::new(&header), IoSlice::new(self.encap.reply())];
        if self.tap.write(&parts).is_err() {
            self.counters.count_drop(DropReason::TapFailed, 1);
        }
    }

    fn send(&mut self) {
        let batch = Batch { encap: &self.encap, frames: &self.frames, table: &self.table };
        self.outbox.send(&mut self.underlay, &batch, &self.counters);
    }

    fn receive_inbound(&mut self) -> bool {
        bump(&self.counters.receives, 1);
        let buffers_offered = self.buffers_offered;
        let count = match self.underlay.receive(&mut self.datagrams[..buffers_offered], &mut self.received) {
            Ok(count) => {
                self.receive_failed = false;
                count
            }
            Err(error) => {
                if !std::mem::replace(&mut self.receive_failed, true) {
                    tracing::warn!("receiving from the underlay failed, trying again: {error}");
                }
                std::thread::sleep(RECEIVE_RETRY);
                return false;
            }
        };
        if count == 0 {
            return false;
        }
        self.receives_unchecked += 1;
        if self.receives_unchecked >= OVERFLOW_CHECK_INTERVAL {
            self.count_overflows();
        }
        self.counters.receive_batch.record(count);
        self.decap.clear();
        let mut bytes = 0;
        for (buffer, received) in self.received.iter().enumerate() {
            bytes += received.len;
            let datagram = Datagram {
                buffer: u32::try_from(buffer).unwrap_or(0),
                bytes: received.len,
                from: received.from,
                segment: received.segment,
                ecn: received.ecn,
            };
            self.decap.push(&self.table, &mut self.datagrams, datagram);
        }
        self.decap.finish(&self.datagrams);
        // Use many buffers for small packets, and few for coalesced ones, which would otherwise exceed the CPU's cache.
        if count == buffers_offered && bytes < count * 4096 {
            self.buffers_offered = (buffers_offered * 2).min(RECEIVE_MAX);
        } else if bytes > RECEIVE_MIN * 32 * 1024 {
            self.buffers_offered = RECEIVE_MIN;
        }
        self.write();
        true
    }

    /// Writes the decapsulated batch to the TAP, and updates the counters.
    fn write(&mut self) {
        for (reason, peer) in self.decap.drops() {
            self.counters.count_drop(*reason, 1);
            if let Some(peer) = peer {
                self.table.entry(*peer).counters.count_drop(1);
            }
        }
        if self.common.capture.is_on() {
            self.capture_dropped();
        }
        // Consecutive frames from one peer are counted with one addition.
        for same_peer in self.decap.received().chunk_by(|a, b| a.peer == b.peer) {
            let (packets, bytes) = same_peer.iter().fold((0, 0), |(p, b), a| (p + a.packets, b + a.bytes));
            self.table.entry(same_peer[0].peer).counters.received(packets as u64, bytes as u64);
        }
        let mut slices = recycle(std::mem::take(&mut self.slices));
        for write in self.decap.writes() {
            slices.clear();
            self.decap.chains().gather(write.chain, &self.datagrams, &mut slices);
            bump(&self.counters.tap_writes, 1);
            self.counters.segments_per_tap_write.record(write.packets);
            if self.common.capture.is_on() {
                let mut parts: Vec<&[u8]> = slices.iter().map(|s| &**s).collect();
                parts[0] = &parts[0][VNET_BYTES..];
                self.common.capture.frame(Direction::Inbound, SystemTime::now, &parts);
            }
            if let Err(error) = self.tap.write(&slices) {
                let full = SendFailure::is_full(&error);
                let reason = if full { DropReason::TapFull } else { DropReason::TapFailed };
                self.counters.count_drop(reason, write.packets as u64);
                let source = mac_at(slices.iter().flat_map(|slice| slice.iter()), VNET_BYTES + 6);
                self.count_peer_drops(source, write.packets as u64);
            } else {
                self.counters.decap.add(write.packets as u64, write.bytes as u64);
            }
        }
        self.slices = recycle(slices);
    }
}

/// Returns the MAC address at offset `at`, or `None` if the input is too short.
fn mac_at<'a>(bytes: impl Iterator<Item = &'a u8>, at: usize) -> Option<[u8; 6]> {
    let mut bytes = bytes.skip(at);
    let mut mac = [0; 6];
    for byte in &mut mac {
        *byte = *bytes.next()?;
    }
    Some(mac)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "worker_tests.rs"]
mod tests;
