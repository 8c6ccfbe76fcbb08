//! Tests a worker thread of the user-space data path against a fake kernel, which replaces the TAP device and
//! the UDP sockets.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Condvar, Mutex};
use std::thread::JoinHandle;

use nix::errno::Errno;
use overlay_types::{Mtu, Vni, VtepMac, VxlanPeer};
use weft_test_support::wait::{PATIENCE, SILENCE, eventually};

use super::super::packet_io::TapQueue;
use super::*;
use crate::kernel::socket::Message;
use crate::kernel::wait::{Ready, wait};
use crate::packet::split::Splitter;
use crate::packets::{self, Packet, VNET_BYTES, tcp, udp};

const HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0, 1, 0];
const MTU: u16 = 1450;
const OURS: [u8; 6] = [2, 0, 0, 0, 0, 1];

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
type Arriving = (Vec<u8>, Option<u16>, SocketAddr, u8);
/// An optional hook that decides whether an operation fails, and with which error.
type Refuse<T> = Option<fn(&T) -> Option<Errno>>;

/// The kernel's side of both the device and the sockets.
#[derive(Default)]
struct Kernel {
    to_read: VecDeque<io::Result<Vec<u8>>>,
    written: Vec<Vec<u8>>,
    to_receive: VecDeque<io::Result<Arriving>>,
    sent: Vec<Sent>,
    /// Whether the worker sleeps, having found nothing to do.
    asleep: bool,
    refuse: Refuse<Sent>,
    refuse_write: Refuse<[u8]>,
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
        let (_kernel, timeout) =
            self.changed.wait_timeout_while(kernel, PATIENCE, |k| !condition(k)).unwrap();
        assert!(!timeout.timed_out(), "not within {PATIENCE:?}: {what}");
    }
}

/// The worker's handle to the fake kernel. It acts as both the TAP queue and the sockets.
#[derive(Clone)]
struct Memory(Arc<FakeKernel>);

impl TapQueue for Memory {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let Some(bytes) = self.0.with(|kernel| kernel.to_read.pop_front()) else { return Ok(None) };
        let bytes = bytes?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(Some(bytes.len()))
    }

    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
        self.0.with(|kernel| {
            if let Some(errno) = kernel.refuse_write.and_then(|refuse| refuse(&bytes)) {
                return Err(errno.into());
            }
            kernel.written.push(bytes);
            Ok(())
        })
    }
}

impl Underlay for Memory {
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
                out.push(Received { len: bytes.len(), from, segment, ecn });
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
                if let Some(errno) = kernel.refuse.and_then(|refuse| refuse(&sent)) {
                    return (n, Some(errno.into()));
                }
                kernel.sent.push(sent);
            }
            (messages.len(), None)
        })
    }

    fn send_plain(&mut self, socket: u32, message: &Message<'_>) -> (usize, Option<io::Error>) {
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
        unreachable!("a message has an end")
    }
}

impl Sleep<Memory> for Memory {
    fn sleep(&self, _underlay: &Memory, wake: &EventFd) -> io::Result<Ready> {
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
struct Rig {
    fake: Arc<FakeKernel>,
    table: Arc<Shared>,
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

impl Rig {
    fn new(spin: Duration) -> Self {
        let fake = Arc::new(FakeKernel {
            kernel: Mutex::default(),
            changed: Condvar::new(),
            work: EventFd::new().unwrap(),
        });
        let (table, capture) = (Arc::new(Shared::new(table(2))), Arc::new(Capture::new()));
        let (stop, wake) = (Arc::new(AtomicBool::new(false)), Arc::new(EventFd::new().unwrap()));
        let counters = Arc::new(Counters::default());
        let mtu = Mtu::try_from(u64::from(MTU)).unwrap();
        let mac = VtepMac::try_from(OURS).unwrap();
        let encap = EncapSettings { vni: Vni::DEFAULT, mtu, mac, sockets: 4, segments: 64 };
        let decap = DecapSettings { vni: Vni::DEFAULT, mtu, mac, source_check: true, udp_super_frames: true };
        let common = Common { table: table.clone(), capture: capture.clone(), stop: stop.clone() };
        let ends = (Memory(fake.clone()), Memory(fake.clone()));
        let told = (counters.clone(), wake.clone());
        let thread = std::thread::spawn(move || {
            Worker::new(ends, encap, decap, (spin, 8472), common, told).run().map(drop)
        });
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
    fn settle(&self) {
        let idle = |k: &Kernel| k.asleep && k.to_read.is_empty() && k.to_receive.is_empty();
        self.fake.wait("the worker sleeps", idle);
    }

    fn sent(&self) -> Vec<Sent> {
        self.settle();
        self.fake.with(|kernel| std::mem::take(&mut kernel.sent))
    }

    fn written(&self) -> Vec<Vec<u8>> {
        self.settle();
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

impl std::ops::Drop for Rig {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

/// Returns the inner frames of the sent messages.
fn inner(sent: &[Sent]) -> Vec<Vec<u8>> {
    let cut = |sent: &Sent| {
        let length = sent.segment.map_or(sent.bytes.len(), usize::from);
        sent.bytes.chunks(length).map(|datagram| datagram[8..].to_vec()).collect::<Vec<_>>()
    };
    sent.iter().flat_map(cut).collect()
}

fn out(packet: Packet) -> Packet {
    Packet { source: OURS, destination: [2, 0, 0, 0, 0, 2], ..packet }
}

fn back(packet: Packet) -> Packet {
    Packet { source: [2, 0, 0, 0, 0, 2], destination: OURS, ..packet }
}

#[test]
fn a_super_frame_leaves_as_datagrams_to_its_peer() {
    let rig = Rig::new(Duration::ZERO);
    let packet = out(Packet { tos: 2, ..tcp(10_000) });
    rig.host_sends([packet.super_frame(1400)]);
    let sent = rig.sent();
    assert_eq!(inner(&sent), packets::on_the_wire(&packet.super_frame(1400)));
    assert_eq!(sent.len(), 1);
    assert_eq!(
        (sent[0].to, sent[0].segment, sent[0].ecn),
        (SocketAddr::new([192, 0, 2, 2].into(), 8472), Some(1462), 2)
    );
    let counted = rig.counters.snapshot();
    let bytes = 10_000 + 8 * 54;
    assert_eq!((counted.encap.frames, counted.encap.super_frames, counted.encap.bytes), (8, 1, bytes));
    let peer = rig.table.current().entry(0).counters.snapshot();
    assert_eq!((peer.sent_frames, peer.sent_bytes, peer.dropped), (8, bytes, 0));
    assert_eq!(counted.dropped_total(), 0);
}

#[test]
fn datagrams_of_a_flow_arrive_as_one_super_frame() {
    let rig = Rig::new(Duration::ZERO);
    let packet = back(tcp(10_000));
    let frames = packets::on_the_wire(&packet.super_frame(1400));
    rig.peer_sends(frames.clone());
    let written = rig.written();
    assert_eq!(written.iter().flat_map(|write| packets::on_the_wire(write)).collect::<Vec<_>>(), frames);
    let counted = rig.counters.snapshot();
    assert_eq!((counted.decap.frames, counted.decap.super_frames), (8, written.len() as u64));
    let peer = rig.table.current().entry(0).counters.snapshot();
    assert_eq!((peer.received_frames, peer.received_bytes), (8, 10_000 + 8 * 54));
}

#[test]
fn a_super_frame_of_the_peers_kernel_counts_as_the_packets_it_is() {
    let rig = Rig::new(Duration::ZERO);
    rig.peer_sends([back(tcp(14_100)).unfilled().0]);
    rig.settle();
    let peer = rig.table.current().entry(0).counters.snapshot();
    let counted = rig.counters.snapshot().decap;
    assert_eq!((counted.frames, peer.received_frames), (10, 10));
    assert_eq!((counted.bytes, peer.received_bytes), (14_100 + 10 * 54, 14_100 + 10 * 54));
}

#[test]
fn every_flow_keeps_its_order_through_many_batches_both_ways() {
    let rig = Rig::new(Duration::from_micros(50));
    let (mut there, mut here) = (Vec::new(), Vec::new());
    for id in 0..600 {
        let one = Packet { id, port: id % 7, ..udp(usize::from(id % 3) * 50 + 10) };
        there.push(out(one.clone()));
        here.push(Packet { dont_fragment: false, ..back(one) });
    }
    for (there, here) in there.chunks(150).zip(here.chunks(150)) {
        rig.host_sends(there.iter().map(Packet::partial));
        rig.peer_sends(here.iter().map(Packet::frame));
    }
    packets::assert_same_flows(&inner(&rig.sent()), &there.iter().map(Packet::frame).collect::<Vec<_>>());
    let written: Vec<_> = rig.written().iter().flat_map(|write| packets::on_the_wire(write)).collect();
    packets::assert_same_flows(&written, &here.iter().map(Packet::frame).collect::<Vec<_>>());
    let counted = rig.counters.snapshot();
    assert_eq!((counted.encap.frames, counted.decap.frames, counted.dropped_total()), (600, 600, 0));
    // Each spin is a call too, and the machine's speed decides how many there are.
    assert!(counted.sends < 200 && counted.receives < 300 + counted.spins, "batched: {counted:?}");
}

#[test]
fn what_is_too_long_is_answered_at_a_bounded_rate() {
    let rig = Rig::new(Duration::ZERO);
    rig.host_sends([out(udp(3000)).partial()]);
    let written = rig.written();
    assert_eq!(written.len(), 1);
    assert_eq!(written[0][..VNET_BYTES], [0; VNET_BYTES]);
    assert_eq!(written[0][VNET_BYTES..][..6], OURS);
    assert_eq!(written[0][VNET_BYTES + 34..][..2], [3, 4]);
    assert!(rig.sent().is_empty());
    let counted = rig.counters.snapshot();
    assert_eq!(
        (counted.dropped(DropReason::TooBig), counted.too_big_signalled, counted.tap_writes),
        (1, 1, 1)
    );
    assert_eq!(rig.table.current().entry(0).counters.snapshot().dropped, 1);
}

mod refusals {
    use super::*;

    fn uncut(sent: &Sent) -> Option<Errno> {
        sent.segment.map(|_| Errno::EIO)
    }

    #[test]
    fn what_the_kernel_does_not_cut_leaves_one_by_one() {
        let rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| kernel.refuse = Some(uncut));
        let packet = out(tcp(10_000));
        rig.host_sends([packet.super_frame(1400), out(udp(5)).partial()]);
        let sent = rig.sent();
        assert!(sent.iter().all(|sent| sent.segment.is_none()));
        let mut expected = packets::on_the_wire(&packet.super_frame(1400));
        expected.push(out(udp(5)).frame());
        packets::assert_same_flows(&inner(&sent), &expected);
        let counted = rig.counters.snapshot();
        assert_eq!((counted.gso_fallbacks, counted.encap.frames, counted.dropped_total()), (1, 9, 0));
        // One call fails, one sends the single datagrams, and one sends the other flow's packet.
        assert_eq!(counted.sends, 3);
    }

    #[test]
    fn also_then_some_may_be_refused_and_are_counted() {
        let rig = Rig::new(Duration::ZERO);
        // Sending fails from the third segment on.
        rig.fake.with(|kernel| {
            kernel.refuse = Some(|sent| uncut(sent).or((sent.bytes[8 + 40] >= 10).then_some(Errno::EAGAIN)));
        });
        rig.host_sends([out(tcp(10_000)).super_frame(1400)]);
        assert_eq!(rig.sent().len(), 2);
        assert_eq!((rig.counters.snapshot().encap.frames, rig.dropped(DropReason::SendFull)), (2, 6));
        let peer = rig.table.current().entry(0).counters.snapshot();
        assert_eq!((peer.sent_frames, peer.dropped), (2, 6));
    }

    #[test]
    fn one_message_refused_does_not_hold_up_the_others() {
        let rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| {
            kernel.refuse = Some(|sent| match sent.bytes[8 + 35] {
                1 => Some(Errno::EPERM),
                2 => Some(Errno::ENOBUFS),
                _ => None,
            });
        });
        // The port's low byte is at offset 35. The lengths differ, so that no two packets form a burst.
        let frames = (0..5).map(|port| out(Packet { port, ..udp(100 + usize::from(port)) }).partial());
        rig.host_sends(frames);
        assert_eq!(rig.sent().len(), 3);
        assert_eq!((rig.dropped(DropReason::SendFailed), rig.dropped(DropReason::SendFull)), (1, 1));
        assert_eq!(rig.table.current().entry(0).counters.snapshot().dropped, 2);
    }

    #[test]
    fn a_device_that_takes_no_frame_is_counted() {
        let rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| {
            kernel.refuse_write = Some(|bytes| match bytes[VNET_BYTES + 35] {
                1 => Some(Errno::EIO),
                2 => Some(Errno::EAGAIN),
                3 => Some(Errno::ENOMEM),
                4 => Some(Errno::EINVAL),
                _ => None,
            });
        });
        rig.peer_sends((0..6).map(|port| back(Packet { port, ..udp(100) }).frame()));
        assert_eq!(rig.written().len(), 2);
        assert_eq!((rig.dropped(DropReason::TapFailed), rig.dropped(DropReason::TapFull)), (2, 2));
        assert_eq!(rig.counters.snapshot().decap.frames, 2);
        assert_eq!(rig.table.current().entry(0).counters.snapshot().dropped, 4);
    }

    #[test]
    fn what_the_full_socket_lost_is_counted_also_when_its_count_begins_anew() {
        let rig = Rig::new(Duration::ZERO);
        for (overflows, lost) in [(0, 0), (3, 3), (3, 3), (u32::MAX, u64::from(u32::MAX)), (1, (1 << 32) + 1)]
        {
            rig.fake.with(|kernel| kernel.overflows = overflows);
            rig.peer_sends([back(udp(7)).frame()]);
            rig.settle();
            assert_eq!(rig.dropped(DropReason::ReceiveFull), lost);
        }
    }

    #[test]
    fn an_error_of_the_socket_does_not_end_the_worker() {
        let rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| kernel.to_receive.push_back(Err(Errno::EBADMSG.into())));
        rig.peer_sends([back(udp(7)).frame()]);
        assert_eq!(rig.written().len(), 1);
    }

    #[test]
    fn a_frame_that_cannot_be_read_is_counted_and_the_next_is_carried() {
        let rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| kernel.to_read.push_back(Err(Errno::EINVAL.into())));
        rig.host_sends([out(udp(7)).partial()]);
        assert_eq!((rig.sent().len(), rig.dropped(DropReason::UnknownGso)), (1, 1));
    }

    #[test]
    fn a_device_of_which_nothing_can_be_read_ends_it() {
        let mut rig = Rig::new(Duration::ZERO);
        rig.fake
            .with(|kernel| kernel.to_read.extend((0..MAX_READ_ERRORS).map(|_| Err(Errno::EINVAL.into()))));
        rig.fake.work.wake();
        let result = rig.thread.take().unwrap().join().unwrap();
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EINVAL as i32));
    }

    #[test]
    fn a_device_that_is_gone_ends_it_with_the_reason() {
        let mut rig = Rig::new(Duration::ZERO);
        rig.fake.with(|kernel| kernel.to_read.push_back(Err(Errno::EBADFD.into())));
        rig.fake.work.wake();
        let result = rig.thread.take().unwrap().join().unwrap();
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EBADFD as i32));
    }
}

#[test]
fn everything_that_came_is_carried_or_counted_as_dropped() {
    let rig = Rig::new(Duration::ZERO);
    let mut stranger = back(udp(9));
    stranger.source[5] = 77;
    let mut nobody = out(udp(9));
    nobody.destination[5] = 77;
    let mut group = out(udp(9));
    group.destination[0] = 1;
    rig.peer_sends([stranger.frame(), back(udp(9)).frame(), vec![], vec![0; 13]]);
    rig.fake.with(|kernel| {
        let from = SocketAddr::new([192, 0, 2, 3].into(), 1);
        let spoofed = [&HEADER, &back(udp(9)).frame()[..]].concat();
        let other = [&[8, 0, 0, 0, 0, 0, 2, 0], &back(udp(9)).frame()[..]].concat();
        kernel.to_receive.extend([
            Ok((spoofed, None, from, 0)),
            Ok((other, None, from, 0)),
            Ok((vec![0; 9], None, from, 0)),
            Ok((vec![], None, from, 0)),
            Ok((
                [&HEADER, &back(udp(9)).frame()[..]].concat(),
                None,
                SocketAddr::new([192, 0, 2, 2].into(), 1),
                3,
            )),
        ]);
    });
    rig.host_sends([
        nobody.whole(),
        group.whole(),
        vec![0; 3],
        out(udp(9)).partial(),
        out(tcp(99)).super_frame(0),
    ]);
    assert_eq!((rig.written().len(), rig.sent().len()), (1, 1));
    let counted = rig.counters.snapshot();
    let drops: Vec<(&str, u64)> =
        counted.drops.iter().filter(|(_, n)| **n > 0).map(|(name, n)| (name.as_str(), *n)).collect();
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
    let peer = rig.table.current().entry(0).counters.snapshot();
    assert_eq!(peer.dropped, 3, "spoofed source, ECN mismatch and invalid GSO size");
}

#[test]
fn a_new_table_takes_effect_with_the_next_batch() {
    let rig = Rig::new(Duration::ZERO);
    rig.host_sends([out(udp(9)).partial()]);
    assert_eq!(rig.sent()[0].to, SocketAddr::new([192, 0, 2, 2].into(), 8472));
    let mac = VtepMac::try_from([2, 0, 0, 0, 0, 2]).unwrap();
    let moved = VxlanPeer { mac, public_ip: "2001:db8::1".parse().unwrap() };
    let subnet = "10.5.2.0/24".parse().unwrap();
    rig.table.publish(ForwardingTable::build([(subnet, moved)].into_iter(), &rig.table.current()));
    rig.host_sends([out(udp(9)).partial()]);
    assert_eq!(rig.sent()[0].to, "[2001:db8::1]:8472".parse().unwrap());
    rig.peer_sends([back(udp(9)).frame()]);
    assert!(rig.written().is_empty());
    assert_eq!(rig.dropped(DropReason::SpoofedSource), 1, "sent from the peer's old address");
    assert_eq!(
        rig.table.current().entry(0).counters.snapshot().sent_frames,
        2,
        "the peer keeps its counters"
    );
}

#[test]
fn carrying_what_was_found_while_spinning_is_not_spinning() {
    // After the first packet the worker spins until it is stopped.
    let mut rig = Rig::new(PATIENCE);
    rig.settle();
    let start = Instant::now();
    rig.host_sends([out(udp(1)).partial()]);
    rig.fake.wait("the first is sent", |kernel| kernel.sent.len() == 1);
    eventually("the worker to spin", PATIENCE, || (rig.counters.snapshot().spins > 1).then_some(()));
    rig.fake.with(|kernel| {
        kernel.refuse = Some(|_| {
            std::thread::sleep(SILENCE);
            None
        });
    });
    rig.host_sends([out(udp(2)).partial()]);
    rig.fake.wait("the second is sent", |kernel| kernel.sent.len() == 2);
    rig.stop().unwrap().unwrap();
    let spun = Duration::from_nanos(rig.counters.snapshot().spin_ns);
    let all = start.elapsed();
    assert!(!spun.is_zero() && spun + SILENCE <= all, "{spun:?} of {all:?}");
}

#[test]
fn a_worker_that_sleeps_is_stopped() {
    for spin in [Duration::ZERO, Duration::from_micros(50)] {
        let mut rig = Rig::new(spin);
        rig.settle();
        assert!(rig.stop().unwrap().is_ok());
        // No packet had arrived, so the worker polled once and slept without spinning.
        let counted = rig.counters.snapshot();
        assert_eq!((counted.spins, counted.spin_ns), (0, 0));
        assert!(counted.polls == 1 && counted.receives <= 2, "{counted:?}");
    }
}

#[test]
fn a_worker_told_to_stop_before_it_sleeps_does_not_sleep() {
    let mut rig = Rig::new(Duration::ZERO);
    rig.wake.wake();
    assert!(rig.stop().unwrap().is_ok());
}

#[tokio::test]
async fn a_capture_shows_frames_of_both_ways_without_their_offload_header() {
    let rig = Rig::new(Duration::ZERO);
    let mut reader = rig.capture.start(100_000).unwrap();
    let (first, second) = (out(tcp(5000)), back(udp(20)));
    rig.host_sends([first.super_frame(1000)]);
    rig.settle();
    rig.peer_sends([second.frame()]);
    rig.settle();
    let mut frames = Vec::new();
    while frames.len() < 2 {
        reader.receive(&mut frames, 10).await;
    }
    assert_eq!((frames[0].direction, frames[1].direction), (Direction::Outbound, Direction::Inbound));
    assert_eq!((&frames[0].data, &frames[1].data), (&first.unfilled().0, &second.frame()));
    assert!(frames.iter().all(|frame| frame.comment.is_empty()));
    assert!(frames.iter().all(|frame| frame.time > Duration::from_secs(1 << 30)));
}

#[tokio::test]
async fn a_capture_shows_what_goes_no_further_and_why() {
    let rig = Rig::new(Duration::ZERO);
    let mut reader = rig.capture.start(100_000).unwrap();
    let nobodys = Packet { destination: [2, 0, 0, 0, 0, 77], ..out(udp(9)) };
    let strangers = Packet { source: [2, 0, 0, 0, 0, 77], ..back(udp(9)) };
    rig.host_sends([nobodys.whole(), out(udp(3000)).whole()]);
    rig.settle();
    let known = back(udp(1)).frame();
    // Two datagrams in one buffer, as UDP GRO delivers them. The first is valid.
    let glued = [&HEADER, &back(udp(9)).frame()[..], &HEADER, &strangers.frame()[..]].concat();
    let segment = u16::try_from(glued.len() / 2).unwrap();
    rig.fake.with(|kernel| {
        let from = SocketAddr::new([192, 0, 2, 2].into(), 5000);
        kernel.to_receive.extend([
            Ok((glued, Some(segment), from, 0)),
            Ok((vec![7; 20], None, from, 0)),
            Ok(([&HEADER, &known[..]].concat(), None, SocketAddr::new([192, 0, 2, 3].into(), 5000), 0)),
        ]);
    });
    rig.fake.work.wake();
    rig.settle();
    let mut frames = Vec::new();
    while frames.len() < 6 {
        reader.receive(&mut frames, 10).await;
    }
    let dropped: Vec<_> = frames.iter().filter(|f| !f.comment.is_empty()).collect();
    let expected = [
        ("dropped: unknown_destination", nobodys.frame()),
        ("dropped: too_big", out(udp(3000)).frame()),
        ("dropped: unknown_source, from 192.0.2.2:5000", strangers.frame()),
        ("dropped: bad_vxlan, from 192.0.2.2:5000", vec![7; 20]),
        ("dropped: spoofed_source, from 192.0.2.3:5000", known),
    ];
    assert_eq!(dropped.len(), expected.len());
    for (frame, (comment, data)) in dropped.iter().zip(&expected) {
        assert_eq!((frame.comment.as_str(), &frame.data), (*comment, data));
    }
}
