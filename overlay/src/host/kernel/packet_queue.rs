//! Receives packets from a netfilter queue (`NFQUEUE`), where they wait for a verdict. The message and
//! attribute numbers are from `linux/netfilter/nfnetlink_queue.h`.
//!
//! The queue fails closed: the kernel drops packets while it is full or has no reader.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Mutex, Weak};

use netlink_sys::{Socket, SocketAddr};
use nix::libc::MSG_PEEK;
use tokio::io::unix::AsyncFd;

use super::bulk::{enlarge_receive_buffer, request};
use super::nftables::PROTOCOL;
use super::nftables::batch::{attribute, number};
use super::responses::{self, ERROR, messages};
use crate::host::system::mutex::lock;

/// `NFNL_SUBSYS_QUEUE` with `NFQNL_MSG_PACKET`, `NFQNL_MSG_VERDICT` and `NFQNL_MSG_CONFIG`.
const PACKET: u16 = 0x300;
const VERDICT: u16 = 0x301;
const CONFIG: u16 = 0x302;
/// How many bytes of each packet are copied to user space. This covers the IP and transport headers.
const HEADER_BYTES: u32 = 256;
/// The maximum number of packets in the queue.
const CAPACITY: u32 = 2048;
/// The size of a receive buffer that holds the messages of a full queue.
const BUFFER_BYTES: usize = 2 << 20;

/// A packet that waits in the kernel.
#[derive(Debug)]
pub(crate) struct QueuedPacket {
    pub id: u32,
    /// The index of the bridge port on which the packet arrived. It is known only with `br_netfilter`.
    pub bridge_port: Option<u32>,
    /// The start of the IP packet.
    pub headers: Vec<u8>,
}

/// What happens to a queued packet. There is no verdict that accepts it, so only the rules can do that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// `NF_DROP`.
    Drop = 0,
    /// `NF_REPEAT`, which passes the packet through the same base chain again.
    Repeat = 4,
}

/// A non-blocking socket for a queue. Dropping it drops the queued packets.
pub(crate) struct QueueSocket {
    socket: Socket,
    /// The number of packets that have been read, and have no verdict yet.
    undecided: Mutex<usize>,
}

impl AsRawFd for QueueSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

impl QueueSocket {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(PROTOCOL)?;
        socket.bind_auto()?;
        socket.set_nonblocking(true)?;
        socket.set_no_enobufs(true)?;
        enlarge_receive_buffer(&socket, BUFFER_BYTES)?;
        Ok(Self { socket, undecided: Mutex::new(0) })
    }

    /// Becomes the reader of a queue.
    ///
    /// # Errors
    /// Fails with `EPERM` if the queue has another reader, and with `EINVAL` if the kernel has no queues.
    pub(crate) fn bind(&self, queue: u16) -> io::Result<()> {
        /// `NFQA_CFG_F_GSO`, without which the kernel would split large packets.
        const KEEP_GSO: u32 = 4;
        // These are `NFQNL_CFG_CMD_BIND` and `NFQNL_COPY_PACKET`.
        let bind = attribute(1, &[1, 0, 0, 0]);
        let copy = attribute(2, &[&HEADER_BYTES.to_be_bytes()[..], &[2]].concat());
        let settings = [bind, copy, number(3, CAPACITY), number(4, KEEP_GSO), number(5, KEEP_GSO)];
        self.send(CONFIG, queue, &settings.concat())?;
        // The kernel responds only to a failure. After a success, the next message may already be a packet.
        let next = self.next_datagram(MSG_PEEK).unwrap_or_default();
        let Some(failure) = messages(&next).find(|message| message.kind == ERROR) else { return Ok(()) };
        self.next_datagram(0);
        Err(io::Error::from_raw_os_error(failure.error()))
    }

    /// Returns the packets that have arrived since the last call.
    pub(crate) fn receive(&self) -> Vec<QueuedPacket> {
        // Without the lock, `is_empty` would miss a packet that is read but not counted yet.
        let mut undecided = lock(&self.undecided);
        let mut packets = Vec::new();
        while let Some(datagram) = self.next_datagram(0) {
            // The other messages reject verdicts on packets that the kernel has dropped with their device.
            packets.extend(
                messages(&datagram)
                    .filter(|message| message.kind == PACKET)
                    .filter_map(|message| parse(message.body)),
            );
        }
        *undecided += packets.len();
        packets
    }

    pub(crate) fn set_verdict(&self, queue: u16, id: u32, verdict: Verdict) -> io::Result<()> {
        let mut undecided = lock(&self.undecided);
        *undecided = undecided.saturating_sub(1);
        self.send(VERDICT, queue, &attribute(2, &[verdict as u32, id].map(u32::to_be_bytes).concat()))
    }

    /// Returns whether no packet waits, read or unread. The kernel's own count is readable only by root.
    fn is_empty(&self) -> bool {
        let undecided = lock(&self.undecided);
        *undecided == 0 && self.next_datagram(MSG_PEEK).is_none()
    }

    fn next_datagram(&self, flags: i32) -> Option<Vec<u8>> {
        let mut datagram = [0; 2048];
        let length = self.socket.recv(&mut datagram, flags).ok()?;
        Some(datagram[..length].to_vec())
    }

    fn send(&self, kind: u16, queue: u16, attributes: &[u8]) -> io::Result<()> {
        // The flag is `NLM_F_REQUEST`, and the queue is the resource ID in `struct nfgenmsg`.
        let mut message = request([kind, 1], 0, attributes);
        message[18..20].copy_from_slice(&queue.to_be_bytes());
        self.socket.send_to(&message, &SocketAddr::new(0, 0), 0).map(drop)
    }
}

/// Parses `NFQA_PACKET_HDR` (1), `NFQA_IFINDEX_PHYSINDEV` (7) and `NFQA_PAYLOAD` (10).
fn parse(body: &[u8]) -> Option<QueuedPacket> {
    let field = |kind| responses::attribute(body, 4, kind);
    let integer = |kind| field(kind)?.first_chunk().copied().map(u32::from_be_bytes);
    Some(QueuedPacket {
        id: integer(1)?,
        bridge_port: integer(7),
        headers: field(10).unwrap_or_default().to_vec(),
    })
}

/// Tells whether packets of new containers wait in the queue. The default value stands for an empty queue.
#[derive(Clone, Default)]
pub(crate) struct QueueState(pub(crate) Weak<AsyncFd<QueueSocket>>);

impl QueueState {
    pub(super) fn has_waiting_packets(&self) -> bool {
        self.0.upgrade().is_some_and(|socket| !socket.get_ref().is_empty())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::host::kernel::nftables::owner::Nftables;
    use crate::host::kernel::test_namespace::in_namespace;
    use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue};

    #[test]
    #[ignore = "needs root: tests/run"]
    fn full_queue_drops_packets_and_accepts_none() {
        in_namespace(async {
            let queue = TestQueue::open(&Nftables::start());
            let server = UdpSocket::bind(("127.0.0.1", QUEUED_PORT)).unwrap();
            server.set_nonblocking(true).unwrap();

            let client = UdpSocket::bind("127.0.0.1:0").unwrap();
            client.set_nonblocking(true).unwrap();
            for _ in 0..CAPACITY + 100 {
                client.send_to(&[0; 1000], ("127.0.0.1", QUEUED_PORT)).unwrap();
            }

            assert_eq!(queue.socket().receive().len(), usize::try_from(CAPACITY).unwrap());
            assert_eq!(server.recv(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        });
    }
}
