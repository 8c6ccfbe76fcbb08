//! Tests a worker thread of the user-space data path against a fake kernel, which replaces the TAP device and
//! the UDP sockets.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::{Condvar, Mutex};
use std::thread::JoinHandle;

use nix::errno::Errno;
use overlay_types::{Mtu, Vni, VtepMac, VxlanPeer};
use weft_test_support::wait::{SILENCE, TIMEOUT, eventually};

use super::super::vxlan::{Common, Vxlan};
use super::*;
use crate::capture::{Capture, Direction};
use crate::kernel::socket::Message;
use crate::kernel::wait::{Ready, wait};
use crate::packet::decap::DecapSettings;
use crate::packet::encap::EncapSettings;
use crate::packet::forwarding::{ForwardingTable, SharedTable};
use crate::packet::split::Splitter;
use crate::packets::{self, Packet, VNET_BYTES, tcp, udp};

/// The VXLAN header for VNI 1.
const HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0, 1, 0];
const MTU: u16 = 1450;
const LOCAL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// A message that the worker sent.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sent {
    socket: u32,
    to: SocketAddr,
    segment: Option<u16>,
    ecn: u8,
    bytes: Vec<u8>,
}

/// An incoming datagram: its bytes, `UDP_GRO` segment size, sender and ECN bits.
type Incoming = (Vec<u8>, Option<u16>, SocketAddr, u8);
/// An optional hook that decides whether an operation fails, and with which error.
type FaultHook<T> = Option<fn(&T) -> Option<Errno>>;

/// The kernel's side of both the device and the sockets.
#[derive(Default)]
struct Kernel {
    to_read: VecDeque<io::Result<Vec<u8>>>,
    written: Vec<Vec<u8>>,
    to_receive: VecDeque<io::Result<Incoming>>,
    sent: Vec<Sent>,
    /// Whether the worker sleeps, having found nothing to do.
    asleep: bool,
    send_fault: FaultHook<Sent>,
    write_fault: FaultHook<[u8]>,
    overflows: u32,
}

struct FakeKernel {
    kernel: Mutex<Kernel>,
    changed: Condvar,
    work: EventFd,
}

impl FakeKernel {
    /// Runs `change` on the fake kernel's state, and wakes all waiting threads.
    fn with<T>(&self, change: impl FnOnce(&mut Kernel) -> T) -> T {
        let result = change(&mut self.kernel.lock().unwrap());
        self.changed.notify_all();
        result
    }

    fn wait(&self, what: &str, condition: impl Fn(&Kernel) -> bool) {
        let kernel = self.kernel.lock().unwrap();
        let (_kernel, timeout) = self.changed.wait_timeout_while(kernel, TIMEOUT, |k| !condition(k)).unwrap();
        assert!(!timeout.timed_out(), "not within {TIMEOUT:?}: {what}");
    }
}

/// The worker's handle to the fake kernel. It acts as both the TAP queue and the sockets.
#[derive(Clone)]
struct FakeIo(Arc<FakeKernel>);

impl TapQueue for FakeIo {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let Some(bytes) = self.0.with(|kernel| kernel.to_read.pop_front()) else { return Ok(None) };
        let bytes = bytes?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(Some(bytes.len()))
    }

    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
        self.0.with(|kernel| {
            if let Some(errno) = kernel.write_fault.and_then(|refuse| refuse(&bytes)) {
                return Err(errno.into());
            }
            kernel.written.push(bytes);
            Ok(())
        })
    }
}

impl Underlay for FakeIo {
    fn sockets(&self) -> u32 {
        4
    }

    fn receive(&mut self, buffers: &mut [Box<[u8]>], out: &mut Vec<Received>) -> io::Result<usize> {
        out.clear();
        self.0.with(|kernel| {
            for buffer in buffers {
                let Some(next) = kernel.to_receive.pop_front() else { break };
                let (bytes, segment, from, ecn) = next?;
                buffer[..bytes.len()].copy_from_slice(&bytes);
                out.push(Received { len: bytes.len(), from, to: None, segment, ecn });
            }
            Ok(out.len())
        })
    }

    fn overflows(&self) -> u32 {
        self.0.with(|kernel| kernel.overflows)
    }

    fn send(&mut self, socket: u32, messages: &[Message<'_>]) -> (usize, Option<io::Error>) {
        self.0.with(|kernel| {
            for (n, message) in messages.iter().enumerate() {
                let bytes = message.parts.iter().flat_map(|part| part.iter().copied()).collect();
                let sent = Sent { socket, to: message.to, segment: message.segment, ecn: message.ecn, bytes };
                if let Some(errno) = kernel.send_fault.and_then(|refuse| refuse(&sent)) {
                    return (n, Some(errno.into()));
                }
                kernel.sent.push(sent);
            }
            (messages.len(), None)
        })
    }

    fn send_without_gso(&mut self, socket: u32, message: &Message<'_>) -> (usize, Option<io::Error>) {
        let mut datagrams = Splitter::new(message.parts);
        for done in 0.. {
            let mut parts = Vec::new();
            if datagrams.next(message.segment.unwrap().into(), &mut parts) == 0 {
                return (done, None);
            }
            if let (0, error) = self.send(socket, &[Message { parts: &parts, segment: None, ..*message }]) {
                return (done, error);
            }
        }
        unreachable!("the loop must return at the end of the message")
    }
}

impl Sleep<FakeIo> for FakeIo {
    fn sleep(&self, _underlay: &FakeIo, wake: &EventFd) -> io::Result<Ready> {
        let idle = self.0.with(|kernel| {
            kernel.asleep = kernel.to_read.is_empty() && kernel.to_receive.is_empty();
            kernel.asleep
        });
        if !idle {
            return Ok(Ready { tap: true, ..Ready::default() });
        }
        let ready = wait(&self.0.work, &self.0.work, wake, None)?;
        self.0.work.clear();
        self.0.with(|kernel| kernel.asleep = false);
        Ok(ready)
    }
}

/// A worker on its own thread, with handles to its fake kernel and shared state. Dropping it stops the
/// worker.
struct Harness {
    fake: Arc<FakeKernel>,
    table: Arc<SharedTable>,
    capture: Arc<Capture>,
    stop: Arc<AtomicBool>,
    wake: Arc<EventFd>,
    counters: Arc<Counters>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

/// Returns a table of `count` peers, with MAC addresses from 2:0:0:0:0:2 and IP addresses from 192.0.2.2
/// upwards.
fn table(count: u8) -> ForwardingTable {
    let peer = |n: u8| {
        let mac = VtepMac::try_from([2, 0, 0, 0, 0, n]).unwrap();
        (format!("10.5.{n}.0/24").parse().unwrap(), VxlanPeer { mac, public_ip: [192, 0, 2, n].into() })
    };
    ForwardingTable::build((2..2 + count).map(peer), &ForwardingTable::default())
}

impl Harness {
    fn new(spin: Duration) -> Self {
        let fake = Arc::new(FakeKernel {
            kernel: Mutex::default(),
            changed: Condvar::new(),
            work: EventFd::new().unwrap(),
        });
        let table = Arc::new(SharedTable::new(table(2)));
        let capture = Arc::new(Capture::new());
        let stop = Arc::new(AtomicBool::new(false));
        let wake = Arc::new(EventFd::new().unwrap());
        let counters = Arc::new(Counters::default());
        let mtu = Mtu::try_from(u64::from(MTU)).unwrap();
        let mac = VtepMac::try_from(LOCAL_MAC).unwrap();
        let encap = EncapSettings { vni: Vni::DEFAULT, mtu, mac, sockets: 4, segments: 64 };
        let decap = DecapSettings { vni: Vni::DEFAULT, mtu, mac, source_check: true, udp_super_frames: true };
        let common = Common { table: table.clone(), capture: capture.clone() };
        let vxlan = Vxlan::new(encap, decap, 8472, common, counters.clone());
        let shared = Shared { stop: stop.clone(), counters: counters.clone(), wake: wake.clone() };
        let worker = Worker::new(FakeIo(fake.clone()), FakeIo(fake.clone()), vxlan, shared);
        let thread = std::thread::spawn(move || worker.run(spin).map(drop));
        Self { fake, table, capture, stop, wake, counters, thread: Some(thread) }
    }

    /// Queues frames at the TAP device, all at once.
    fn host_sends(&self, frames: impl IntoIterator<Item = Vec<u8>>) {
        self.fake.with(|kernel| kernel.to_read.extend(frames.into_iter().map(Ok)));
        self.fake.work.wake();
    }

    /// Queues frames from the first peer at the socket, one per datagram.
    fn peer_sends(&self, frames: impl IntoIterator<Item = Vec<u8>>) {
        let datagram = |frame: Vec<u8>| {
            Ok(([&HEADER, &frame[..]].concat(), None, SocketAddr::new([192, 0, 2, 2].into(), 5000), 0))
        };
        self.fake.with(|kernel| kernel.to_receive.extend(frames.into_iter().map(datagram)));
        self.fake.work.wake();
    }

    /// Waits until the worker has nothing left to do and sleeps.
    fn wait_until_idle(&self) {
        let idle = |k: &Kernel| k.asleep && k.to_read.is_empty() && k.to_receive.is_empty();
        self.fake.wait("the worker sleeps", idle);
    }

    fn sent(&self) -> Vec<Sent> {
        self.wait_until_idle();
        self.fake.with(|kernel| std::mem::take(&mut kernel.sent))
    }

    fn written(&self) -> Vec<Vec<u8>> {
        self.wait_until_idle();
        self.fake.with(|kernel| std::mem::take(&mut kernel.written))
    }

    fn stop(&mut self) -> Option<io::Result<()>> {
        self.stop.store(true, Ordering::Relaxed);
        self.wake.wake();
        self.thread.take().map(|thread| thread.join().unwrap())
    }

    fn dropped(&self, reason: DropReason) -> u64 {
        self.counters.snapshot().dropped(reason)
    }
}

impl std::ops::Drop for Harness {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

/// Returns the inner frames of the sent messages.
fn inner(sent: &[Sent]) -> Vec<Vec<u8>> {
    let split = |sent: &Sent| {
        let length = sent.segment.map_or(sent.bytes.len(), usize::from);
        sent.bytes.chunks(length).map(|datagram| datagram[8..].to_vec()).collect::<Vec<_>>()
    };
    sent.iter().flat_map(split).collect()
}

fn outbound(packet: Packet) -> Packet {
    Packet { source: LOCAL_MAC, destination: [2, 0, 0, 0, 0, 2], ..packet }
}

fn inbound(packet: Packet) -> Packet {
    Packet { source: [2, 0, 0, 0, 0, 2], destination: LOCAL_MAC, ..packet }
}

#[test]
fn a_super_frame_leaves_as_datagrams_to_its_peer() {
    let harness = Harness::new(Duration::ZERO);
    let packet = outbound(Packet { tos: 2, ..tcp(10_000) });
    harness.host_sends([packet.super_frame(1400)]);
    let sent = harness.sent();
    assert_eq!(inner(&sent), packets::on_the_wire(&packet.super_frame(1400)));
    assert_eq!(sent.len(), 1);
    assert_eq!(
        (sent[0].to, sent[0].segment, sent[0].ecn),
        (SocketAddr::new([192, 0, 2, 2].into(), 8472), Some(1462), 2)
    );
    let snapshot = harness.counters.snapshot();
    // Each of the 8 segments has 54 bytes of Ethernet, IPv4 and TCP headers.
    let bytes = 10_000 + 8 * 54;
    assert_eq!((snapshot.encap.frames, snapshot.encap.super_frames, snapshot.encap.bytes), (8, 1, bytes));
    let peer = harness.table.current().entry(0).counters.snapshot();
    assert_eq!((peer.sent_frames, peer.sent_bytes, peer.dropped), (8, bytes, 0));
    assert_eq!(snapshot.dropped_total(), 0);
}

#[test]
fn datagrams_of_a_flow_arrive_as_one_super_frame() {
    let harness = Harness::new(Duration::ZERO);
    let packet = inbound(tcp(10_000));
    let frames = packets::on_the_wire(&packet.super_frame(1400));
    harness.peer_sends(frames.clone());
    let written = harness.written();
    assert_eq!(written.iter().flat_map(|write| packets::on_the_wire(write)).collect::<Vec<_>>(), frames);
    let snapshot = harness.counters.snapshot();
    assert_eq!((snapshot.decap.frames, snapshot.decap.super_frames), (8, written.len() as u64));
    let peer = harness.table.current().entry(0).counters.snapshot();
    assert_eq!((peer.received_frames, peer.received_bytes), (8, 10_000 + 8 * 54));
}

#[test]
fn received_super_frame_is_counted_by_its_segments() {
    let harness = Harness::new(Duration::ZERO);
    harness.peer_sends([inbound(tcp(14_100)).with_partial_checksum().0]);
    harness.wait_until_idle();
    let peer = harness.table.current().entry(0).counters.snapshot();
    let snapshot = harness.counters.snapshot().decap;
    assert_eq!((snapshot.frames, peer.received_frames), (10, 10));
    assert_eq!((snapshot.bytes, peer.received_bytes), (14_100 + 10 * 54, 14_100 + 10 * 54));
}

#[test]
fn every_flow_keeps_its_order_through_many_batches_both_ways() {
    let harness = Harness::new(Duration::from_micros(50));
    let mut outgoing = Vec::new();
    let mut incoming = Vec::new();
    for id in 0..600 {
        let packet = Packet { id, port: id % 7, ..udp(usize::from(id % 3) * 50 + 10) };
        outgoing.push(outbound(packet.clone()));
        incoming.push(Packet { dont_fragment: false, ..inbound(packet) });
    }
    for (outgoing, incoming) in outgoing.chunks(150).zip(incoming.chunks(150)) {
        harness.host_sends(outgoing.iter().map(Packet::partial));
        harness.peer_sends(incoming.iter().map(Packet::frame));
    }
    packets::assert_same_flows(
        &inner(&harness.sent()),
        &outgoing.iter().map(Packet::frame).collect::<Vec<_>>(),
    );
    let written: Vec<_> = harness.written().iter().flat_map(|write| packets::on_the_wire(write)).collect();
    packets::assert_same_flows(&written, &incoming.iter().map(Packet::frame).collect::<Vec<_>>());
    let snapshot = harness.counters.snapshot();
    assert_eq!((snapshot.encap.frames, snapshot.decap.frames, snapshot.dropped_total()), (600, 600, 0));
    // Each spin is a call too, and the machine's speed decides how many there are.
    assert!(
        snapshot.sends < 200 && snapshot.receives < 300 + snapshot.spins,
        "system calls must be batched: {snapshot:?}"
    );
}

#[test]
fn oversized_packet_is_dropped_and_answered_with_icmp() {
    let harness = Harness::new(Duration::ZERO);
    harness.host_sends([outbound(udp(3000)).partial()]);
    let written = harness.written();
    assert_eq!(written.len(), 1);
    assert_eq!(written[0][..VNET_BYTES], [0; VNET_BYTES]);
    assert_eq!(written[0][VNET_BYTES..][..6], LOCAL_MAC);
    // ICMP type 3, code 4 is "fragmentation needed".
    assert_eq!(written[0][VNET_BYTES + 34..][..2], [3, 4]);
    assert!(harness.sent().is_empty());
    let snapshot = harness.counters.snapshot();
    assert_eq!(
        (snapshot.dropped(DropReason::TooBig), snapshot.too_big_signalled, snapshot.tap_writes),
        (1, 1, 1)
    );
    assert_eq!(harness.table.current().entry(0).counters.snapshot().dropped, 1);
}

mod io_errors {
    use super::*;

    fn reject_gso(sent: &Sent) -> Option<Errno> {
        sent.segment.map(|_| Errno::EIO)
    }

    #[test]
    fn burst_is_sent_as_single_datagrams_if_gso_fails() {
        let harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| kernel.send_fault = Some(reject_gso));
        let packet = outbound(tcp(10_000));
        harness.host_sends([packet.super_frame(1400), outbound(udp(5)).partial()]);
        let sent = harness.sent();
        assert!(sent.iter().all(|sent| sent.segment.is_none()));
        let mut expected = packets::on_the_wire(&packet.super_frame(1400));
        expected.push(outbound(udp(5)).frame());
        packets::assert_same_flows(&inner(&sent), &expected);
        let snapshot = harness.counters.snapshot();
        assert_eq!((snapshot.gso_fallbacks, snapshot.encap.frames, snapshot.dropped_total()), (1, 9, 0));
        // One call fails, one sends the single datagrams, and one sends the other flow's packet.
        assert_eq!(snapshot.sends, 3);
    }

    #[test]
    fn send_errors_during_the_gso_fallback_are_counted() {
        let harness = Harness::new(Duration::ZERO);
        // Sending fails from the third segment on.
        harness.fake.with(|kernel| {
            kernel.send_fault =
                Some(|sent| reject_gso(sent).or((sent.bytes[8 + 40] >= 10).then_some(Errno::EAGAIN)));
        });
        harness.host_sends([outbound(tcp(10_000)).super_frame(1400)]);
        assert_eq!(harness.sent().len(), 2);
        assert_eq!((harness.counters.snapshot().encap.frames, harness.dropped(DropReason::SendFull)), (2, 6));
        let peer = harness.table.current().entry(0).counters.snapshot();
        assert_eq!((peer.sent_frames, peer.dropped), (2, 6));
    }

    #[test]
    fn failed_message_does_not_block_the_others() {
        let harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| {
            kernel.send_fault = Some(|sent| match sent.bytes[8 + 35] {
                1 => Some(Errno::EPERM),
                2 => Some(Errno::ENOBUFS),
                _ => None,
            });
        });
        // The port's low byte is at offset 35. The lengths differ, so that no two packets form a burst.
        let frames = (0..5).map(|port| outbound(Packet { port, ..udp(100 + usize::from(port)) }).partial());
        harness.host_sends(frames);
        assert_eq!(harness.sent().len(), 3);
        assert_eq!((harness.dropped(DropReason::SendFailed), harness.dropped(DropReason::SendFull)), (1, 1));
        assert_eq!(harness.table.current().entry(0).counters.snapshot().dropped, 2);
    }

    #[test]
    fn tap_write_errors_are_counted() {
        let harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| {
            kernel.write_fault = Some(|bytes| match bytes[VNET_BYTES + 35] {
                1 => Some(Errno::EIO),
                2 => Some(Errno::EAGAIN),
                3 => Some(Errno::ENOMEM),
                4 => Some(Errno::EINVAL),
                _ => None,
            });
        });
        harness.peer_sends((0..6).map(|port| inbound(Packet { port, ..udp(100) }).frame()));
        assert_eq!(harness.written().len(), 2);
        assert_eq!((harness.dropped(DropReason::TapFailed), harness.dropped(DropReason::TapFull)), (2, 2));
        assert_eq!(harness.counters.snapshot().decap.frames, 2);
        assert_eq!(harness.table.current().entry(0).counters.snapshot().dropped, 4);
    }

    #[test]
    fn socket_overflows_are_counted_across_counter_wraparound() {
        let harness = Harness::new(Duration::ZERO);
        for (overflows, lost) in [(0, 0), (3, 3), (3, 3), (u32::MAX, u64::from(u32::MAX)), (1, (1 << 32) + 1)]
        {
            harness.fake.with(|kernel| kernel.overflows = overflows);
            harness.peer_sends([inbound(udp(7)).frame()]);
            harness.wait_until_idle();
            assert_eq!(harness.dropped(DropReason::ReceiveFull), lost);
        }
    }

    #[test]
    fn socket_error_does_not_stop_the_worker() {
        let harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| kernel.to_receive.push_back(Err(Errno::EBADMSG.into())));
        harness.peer_sends([inbound(udp(7)).frame()]);
        assert_eq!(harness.written().len(), 1);
    }

    #[test]
    fn unreadable_frame_is_counted_and_the_next_is_forwarded() {
        let harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| kernel.to_read.push_back(Err(Errno::EINVAL.into())));
        harness.host_sends([outbound(udp(7)).partial()]);
        assert_eq!((harness.sent().len(), harness.dropped(DropReason::UnknownGso)), (1, 1));
    }

    #[test]
    fn persistent_read_errors_stop_the_worker() {
        let mut harness = Harness::new(Duration::ZERO);
        harness
            .fake
            .with(|kernel| kernel.to_read.extend((0..MAX_READ_ERRORS).map(|_| Err(Errno::EINVAL.into()))));
        harness.fake.work.wake();
        let result = harness.thread.take().unwrap().join().unwrap();
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EINVAL as i32));
    }

    #[test]
    fn removed_device_stops_the_worker_with_its_error() {
        let mut harness = Harness::new(Duration::ZERO);
        harness.fake.with(|kernel| kernel.to_read.push_back(Err(Errno::EBADFD.into())));
        harness.fake.work.wake();
        let result = harness.thread.take().unwrap().join().unwrap();
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EBADFD as i32));
    }
}

#[test]
fn every_frame_is_forwarded_or_counted_as_dropped() {
    let harness = Harness::new(Duration::ZERO);
    let mut from_unknown = inbound(udp(9));
    from_unknown.source[5] = 77;
    let mut to_unknown = outbound(udp(9));
    to_unknown.destination[5] = 77;
    let mut multicast = outbound(udp(9));
    multicast.destination[0] = 1;
    harness.peer_sends([from_unknown.frame(), inbound(udp(9)).frame(), vec![], vec![0; 13]]);
    harness.fake.with(|kernel| {
        let from = SocketAddr::new([192, 0, 2, 3].into(), 1);
        let spoofed = [&HEADER, &inbound(udp(9)).frame()[..]].concat();
        let other = [&[8, 0, 0, 0, 0, 0, 2, 0], &inbound(udp(9)).frame()[..]].concat();
        kernel.to_receive.extend([
            Ok((spoofed, None, from, 0)),
            Ok((other, None, from, 0)),
            Ok((vec![0; 9], None, from, 0)),
            Ok((vec![], None, from, 0)),
            Ok((
                [&HEADER, &inbound(udp(9)).frame()[..]].concat(),
                None,
                SocketAddr::new([192, 0, 2, 2].into(), 1),
                3,
            )),
        ]);
    });
    harness.host_sends([
        to_unknown.without_offloads(),
        multicast.without_offloads(),
        vec![0; 3],
        outbound(udp(9)).partial(),
        outbound(tcp(99)).super_frame(0),
    ]);
    assert_eq!((harness.written().len(), harness.sent().len()), (1, 1));
    let snapshot = harness.counters.snapshot();
    let drops: Vec<(&str, u64)> =
        snapshot.drops.iter().filter(|(_, n)| **n > 0).map(|(name, n)| (name.as_str(), *n)).collect();
    assert_eq!(
        drops,
        [
            ("bad_vxlan", 2),
            ("ecn_mismatch", 1),
            ("flood", 1),
            ("malformed", 3),
            ("spoofed_source", 1),
            ("unknown_destination", 1),
            ("unknown_gso", 1),
            ("unknown_source", 1),
            ("wrong_vni", 1),
        ]
    );
    let peer = harness.table.current().entry(0).counters.snapshot();
    assert_eq!(
        peer.dropped, 3,
        "the spoofed source, the ECN mismatch and the invalid GSO size must count for the peer"
    );
}

#[test]
fn a_new_table_takes_effect_with_the_next_batch() {
    let harness = Harness::new(Duration::ZERO);
    harness.host_sends([outbound(udp(9)).partial()]);
    assert_eq!(harness.sent()[0].to, SocketAddr::new([192, 0, 2, 2].into(), 8472));
    let mac = VtepMac::try_from([2, 0, 0, 0, 0, 2]).unwrap();
    let moved = VxlanPeer { mac, public_ip: "2001:db8::1".parse().unwrap() };
    let subnet = "10.5.2.0/24".parse().unwrap();
    harness.table.publish(ForwardingTable::build([(subnet, moved)].into_iter(), &harness.table.current()));
    harness.host_sends([outbound(udp(9)).partial()]);
    assert_eq!(harness.sent()[0].to, "[2001:db8::1]:8472".parse().unwrap());
    harness.peer_sends([inbound(udp(9)).frame()]);
    assert!(harness.written().is_empty());
    assert_eq!(
        harness.dropped(DropReason::SpoofedSource),
        1,
        "a frame from the peer's old address must be dropped"
    );
    assert_eq!(
        harness.table.current().entry(0).counters.snapshot().sent_frames,
        2,
        "the peer must keep its counters"
    );
}

#[test]
fn spin_time_excludes_the_time_spent_forwarding() {
    // After the first packet the worker spins until it is stopped.
    let mut harness = Harness::new(TIMEOUT);
    harness.wait_until_idle();
    let start = Instant::now();
    harness.host_sends([outbound(udp(1)).partial()]);
    harness.fake.wait("the first is sent", |kernel| kernel.sent.len() == 1);
    eventually("the worker to spin", TIMEOUT, || (harness.counters.snapshot().spins > 1).then_some(()));
    harness.fake.with(|kernel| {
        kernel.send_fault = Some(|_| {
            std::thread::sleep(SILENCE);
            None
        });
    });
    harness.host_sends([outbound(udp(2)).partial()]);
    harness.fake.wait("the second is sent", |kernel| kernel.sent.len() == 2);
    harness.stop().unwrap().unwrap();
    let spun = Duration::from_nanos(harness.counters.snapshot().spin_ns);
    let elapsed = start.elapsed();
    assert!(!spun.is_zero() && spun + SILENCE <= elapsed, "{spun:?} of {elapsed:?}");
}

#[test]
fn a_worker_that_sleeps_is_stopped() {
    for spin in [Duration::ZERO, Duration::from_micros(50)] {
        let mut harness = Harness::new(spin);
        harness.wait_until_idle();
        assert!(harness.stop().unwrap().is_ok());
        // No packet had arrived, so the worker polled once and slept without spinning.
        let snapshot = harness.counters.snapshot();
        assert_eq!((snapshot.spins, snapshot.spin_ns), (0, 0));
        assert!(snapshot.polls == 1 && snapshot.receives <= 2, "{snapshot:?}");
    }
}

#[test]
fn a_worker_told_to_stop_before_it_sleeps_does_not_sleep() {
    let mut harness = Harness::new(Duration::ZERO);
    harness.wake.wake();
    assert!(harness.stop().unwrap().is_ok());
}

#[tokio::test]
async fn capture_shows_both_directions_without_the_virtio_header() {
    let harness = Harness::new(Duration::ZERO);
    let mut reader = harness.capture.start(100_000).unwrap();
    let first = outbound(tcp(5000));
    let second = inbound(udp(20));
    harness.host_sends([first.super_frame(1000)]);
    harness.wait_until_idle();
    harness.peer_sends([second.frame()]);
    harness.wait_until_idle();
    let mut frames = Vec::new();
    while frames.len() < 2 {
        reader.receive(&mut frames, 10).await;
    }
    assert_eq!((frames[0].direction, frames[1].direction), (Direction::Outbound, Direction::Inbound));
    assert_eq!((&frames[0].data, &frames[1].data), (&first.with_partial_checksum().0, &second.frame()));
    assert!(frames.iter().all(|frame| frame.comment.is_empty()));
    assert!(frames.iter().all(|frame| frame.time > Duration::from_secs(1 << 30)));
}

#[tokio::test]
async fn capture_shows_dropped_frames_with_their_reason() {
    let harness = Harness::new(Duration::ZERO);
    let mut reader = harness.capture.start(100_000).unwrap();
    let to_unknown = Packet { destination: [2, 0, 0, 0, 0, 77], ..outbound(udp(9)) };
    let from_unknown = Packet { source: [2, 0, 0, 0, 0, 77], ..inbound(udp(9)) };
    harness.host_sends([to_unknown.without_offloads(), outbound(udp(3000)).without_offloads()]);
    harness.wait_until_idle();
    let known = inbound(udp(1)).frame();
    // Two datagrams in one buffer, as UDP GRO delivers them. The first is valid.
    let coalesced = [&HEADER, &inbound(udp(9)).frame()[..], &HEADER, &from_unknown.frame()[..]].concat();
    let segment = u16::try_from(coalesced.len() / 2).unwrap();
    harness.fake.with(|kernel| {
        let from = SocketAddr::new([192, 0, 2, 2].into(), 5000);
        kernel.to_receive.extend([
            Ok((coalesced, Some(segment), from, 0)),
            Ok((vec![7; 20], None, from, 0)),
            Ok(([&HEADER, &known[..]].concat(), None, SocketAddr::new([192, 0, 2, 3].into(), 5000), 0)),
        ]);
    });
    harness.fake.work.wake();
    harness.wait_until_idle();
    let mut frames = Vec::new();
    while frames.len() < 6 {
        reader.receive(&mut frames, 10).await;
    }
    let dropped: Vec<_> = frames.iter().filter(|f| !f.comment.is_empty()).collect();
    let expected = [
        ("dropped: unknown_destination", to_unknown.frame()),
        ("dropped: too_big", outbound(udp(3000)).frame()),
        ("dropped: unknown_source, from 192.0.2.2:5000", from_unknown.frame()),
        ("dropped: bad_vxlan, from 192.0.2.2:5000", vec![7; 20]),
        ("dropped: spoofed_source, from 192.0.2.3:5000", known),
    ];
    assert_eq!(dropped.len(), expected.len());
    for (frame, (comment, data)) in dropped.iter().zip(&expected) {
        assert_eq!((frame.comment.as_str(), &frame.data), (*comment, data));
    }
}
