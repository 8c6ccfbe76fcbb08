//! Installs the kernel entries for peers with pre-encoded netlink requests. This measures the kernel's own
//! time, which is the baseline of the `leases` benchmark.
//!
//! As in flannel, each peer gets a neighbour entry, an FDB entry and an onlink route.

#![expect(clippy::disallowed_methods, reason = "measures time")]

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::Instant;

use anyhow::{Result, ensure};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, connect, recv, send, socket,
};

/// The number of requests per system call.
const BATCH_SIZE: usize = 100;

/// A host that exists only as a subnet lease.
pub(crate) struct LeaseOnlyHost {
    pub(crate) subnet: Ipv4Addr,
    pub(crate) mac: [u8; 6],
    pub(crate) underlay: Ipv4Addr,
}

/// Returns the addresses of simulated peer `n`, which must be below 30,000.
pub(crate) fn peer(n: u32) -> LeaseOnlyHost {
    let [_, _, high, low] = n.to_be_bytes();
    LeaseOnlyHost {
        subnet: [10, 1 + high, low, 0].into(),
        mac: [2, 0, 0, 0, high, low],
        underlay: [172, 16, high, low].into(),
    }
}

/// Installs the entries of peers `0..count` on `device`, and returns the elapsed time in milliseconds.
///
/// # Errors
/// Fails if the kernel rejects an entry.
pub(crate) fn program(device: &str, count: u32) -> Result<f64> {
    let device = if_nametoindex(device)?.to_ne_bytes();
    let peers: Vec<LeaseOnlyHost> = (0..count).map(peer).collect();
    let neighbours = peers.iter().map(|peer| neighbour(peer, device));
    let fdb = peers.iter().map(|peer| fdb_entry(peer, device));
    let routes = peers.iter().map(|peer| route(peer, device));
    let requests: Vec<Vec<u8>> = neighbours.chain(fdb).chain(routes).collect();
    let calls: Vec<Vec<u8>> = requests.chunks(BATCH_SIZE).map(<[Vec<u8>]>::concat).collect();

    let socket =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    connect(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
    let start = Instant::now();
    for call in &calls {
        send(socket.as_raw_fd(), call, MsgFlags::empty())?;
    }
    let took = start.elapsed();
    // Without `NLM_F_ACK`, the kernel only responds to requests that fail.
    let answer = recv(socket.as_raw_fd(), &mut [0; 4096], MsgFlags::MSG_DONTWAIT);
    ensure!(answer == Err(Errno::EAGAIN), "the kernel refused an entry");
    Ok(took.as_secs_f64() * 1000.0)
}

/// Encodes `RTM_NEWNEIGH` with a `struct ndmsg` for a permanent unicast neighbour.
fn neighbour(peer: &LeaseOnlyHost, device: [u8; 4]) -> Vec<u8> {
    // The fields are `AF_INET`, the interface index, `NUD_PERMANENT`, no flags, and `RTN_UNICAST`. Attribute
    // 1 is `NDA_DST`, and 2 is `NDA_LLADDR`.
    let body = [[2, 0, 0, 0], device, [0x80, 0, 0, 1]].concat();
    request(28, &body, &[(1, &peer.subnet.octets()), (2, &peer.mac)])
}

/// Encodes `RTM_NEWNEIGH` for a permanent FDB entry (`AF_BRIDGE`) on the device itself (`NTF_SELF`).
fn fdb_entry(peer: &LeaseOnlyHost, device: [u8; 4]) -> Vec<u8> {
    let body = [[7, 0, 0, 0], device, [0x80, 0, 2, 0]].concat();
    request(28, &body, &[(1, &peer.underlay.octets()), (2, &peer.mac)])
}

/// Encodes `RTM_NEWROUTE` with a `struct rtmsg`: main table, protocol boot, unicast, onlink.
fn route(peer: &LeaseOnlyHost, device: [u8; 4]) -> Vec<u8> {
    let subnet = peer.subnet.octets();
    let body = [[2, 24, 0, 0], [254, 3, 0, 1], 4_u32.to_ne_bytes()].concat();
    // Attribute 1 is `RTA_DST`, 4 is `RTA_OIF`, and 5 is `RTA_GATEWAY`.
    request(24, &body, &[(1, &subnet), (4, &device), (5, &subnet)])
}

/// Encodes a netlink request that creates or replaces an entry and asks for no acknowledgement.
fn request(kind: u16, body: &[u8], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    // The flags are `NLM_F_REQUEST | NLM_F_REPLACE | NLM_F_CREATE`.
    const FLAGS: u16 = 0x501;
    let mut payload = body.to_vec();
    for (kind, value) in attributes {
        let length = 4 + value.len();
        payload.extend(u16::try_from(length).unwrap_or_default().to_ne_bytes());
        payload.extend(kind.to_ne_bytes());
        payload.extend(*value);
        payload.resize(payload.len().next_multiple_of(4), 0);
    }
    // The 16-byte `struct nlmsghdr` ends with a sequence number and a port ID, which are both zero here.
    let length = u32::try_from(16 + payload.len()).unwrap_or_default();
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend(FLAGS.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(payload);
    message
}
