//! Sends echoes into the tunnel in the name of this host's containers, past its own packet filter. The answers come in as the first packets
//! of connections do, which is what rules treat differently: so this host finds out by itself whether others' containers reach its own.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::bind;
use overlay_api::wire::mesh::Echo;
use overlay_types::{Family, VtepMac};
use socket2::{Domain, Socket, Type};

use crate::diagnosis::rounds::frames::{StandInAddress, least};

/// The tunnel's device, as others send into it.
pub(super) struct Outside {
    socket: Socket,
    mac: [u8; 6],
    peers: BTreeMap<IpAddr, [u8; 6]>,
}

impl Outside {
    /// Opens the tunnel's device, behind which the kernel knows these `neighbours`.
    ///
    /// # Errors
    /// When it is not there, and without `CAP_NET_RAW`.
    pub(super) fn open(device: &str, neighbours: Vec<(VtepMac, IpAddr)>) -> io::Result<Self> {
        let mut links = getifaddrs()?.filter(|link| link.interface_name == device);
        let link = links.find_map(|link| link.address?.as_link_addr().copied());
        let link = link.ok_or(io::ErrorKind::NotFound)?;
        // It hears nothing.
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
        bind(socket.as_raw_fd(), &link)?;
        let peers = neighbours.into_iter().map(|(mac, ip)| (ip, mac.octets())).collect();
        Ok(Self { socket, mac: link.addr().unwrap_or_default(), peers })
    }

    /// Whether the kernel knows the way to another host.
    pub(super) fn knows(&self, peer: IpAddr) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Sends an echo from one of our containers to another host, if the kernel knows the way there.
    pub(super) fn send(&self, from: IpAddr, to: IpAddr, id: u64) {
        let Some(peer) = self.peers.get(&to) else { return };
        let length = least(Family::of(to));
        let echo = Echo { reply: false, id, sequence: u32::from(length) };
        let frame = StandInAddress { ip: from, mac: self.mac }.echo(*peer, to, &echo, length);
        // One that is not sent is lost, as on any link.
        let _ = self.socket.send(&frame);
    }
}
