//! Injects echo requests directly into the tunnel device, with a local container's source address, bypassing
//! this host's firewall.
//!
//! conntrack has not seen the requests, so the firewall treats the replies as new inbound connections. This
//! lets a host test on its own whether remote containers can connect to its containers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::bind;
use overlay_api::wire::mesh::Echo;
use overlay_types::{Family, VtepMac};
use socket2::{Domain, Socket, Type};

use crate::diagnosis::rounds::frames::{EndpointAddress, min_packet_length};

/// A packet socket on the tunnel device, with the MAC addresses of the peers.
pub(super) struct Injector {
    socket: Socket,
    mac: [u8; 6],
    peers: BTreeMap<IpAddr, [u8; 6]>,
}

impl Injector {
    /// Opens a packet socket on the tunnel device. `neighbours` lists the device's neighbour entries.
    ///
    /// # Errors
    /// Fails if the device does not exist, or without `CAP_NET_RAW`.
    pub(super) fn open(device: &str, neighbours: Vec<(VtepMac, IpAddr)>) -> io::Result<Self> {
        let mut links = getifaddrs()?.filter(|link| link.interface_name == device);
        let link = links.find_map(|link| link.address?.as_link_addr().copied());
        let link = link.ok_or(io::ErrorKind::NotFound)?;
        // The socket has no protocol, so it receives nothing.
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
        bind(socket.as_raw_fd(), &link)?;
        let peers = neighbours.into_iter().map(|(mac, ip)| (ip, mac.octets())).collect();
        Ok(Self { socket, mac: link.addr().unwrap_or_default(), peers })
    }

    /// Returns whether there is a neighbour entry for the peer.
    pub(super) fn has_neighbour(&self, peer: IpAddr) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Sends an echo request from the container address `from` to a peer, if the peer has a neighbour entry.
    pub(super) fn send(&self, from: IpAddr, to: IpAddr, id: u64) {
        let Some(peer) = self.peers.get(&to) else { return };
        let length = min_packet_length(Family::of(to));
        let echo = Echo { reply: false, id, sequence: u32::from(length) };
        let frame = EndpointAddress { ip: from, mac: self.mac }.echo(*peer, to, &echo, length);
        // A failed send counts as packet loss.
        let _ = self.socket.send(&frame);
    }
}
