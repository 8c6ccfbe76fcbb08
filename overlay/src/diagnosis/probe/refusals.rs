//! Reads ICMP port unreachable errors for echo probes from the socket's error queue.
//!
//! A peer refuses an echo if it runs flannel or its overlayd is down. The echo has still arrived, and the
//! error has come back through the tunnel, so it counts as a reply.

use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};
use overlay_api::wire::mesh::ECHO_BYTES;
use overlay_types::Family;
use tokio::net::UdpSocket;

/// The buffer size for an error's control message.
const ERROR_BYTES: usize = 128;

/// Makes the kernel queue ICMP errors on the socket, for [`next`] to read.
pub(super) fn enable(socket: &UdpSocket) -> io::Result<()> {
    match Family::of(socket.local_addr()?.ip()) {
        Family::V4 => setsockopt(socket, sockopt::Ipv4RecvErr, &true)?,
        Family::V6 => setsockopt(socket, sockopt::Ipv6RecvErr, &true)?,
    }
    Ok(())
}

/// Returns the destination and the payload of the next refused echo, if there is one.
pub(super) fn next(socket: &UdpSocket) -> Option<(IpAddr, Vec<u8>)> {
    loop {
        let mut datagram = [0; ECHO_BYTES];
        let mut control = [0; ERROR_BYTES];
        let mut parts = [IoSliceMut::new(&mut datagram)];
        let flags = MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT;
        let message =
            recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags).ok()?;
        let is_refusal = message.cmsgs().ok()?.any(|part| match part {
            ControlMessageOwned::Ipv4RecvErr(error, _) | ControlMessageOwned::Ipv6RecvErr(error, _) => {
                error.ee_errno == Errno::ECONNREFUSED as u32
            }
            _ => false,
        });
        let to = message.address.filter(|_| is_refusal).and_then(|address| ip(&address));
        if let Some(to) = to {
            return Some((to, datagram.to_vec()));
        }
    }
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}
