//! Crafts, captures and replays VXLAN datagrams and Ethernet frames, to test how an overlay handles forged
//! packets.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;

use anyhow::{Context, Result, ensure};
use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;

use crate::flows::udp::set_option;
use crate::ns::Namespace;
use crate::wait::SOON;

/// flannel's default VXLAN port.
pub const PORT: u16 = 8472;

/// A UDP packet inside an Ethernet frame.
#[derive(Debug, Clone, Copy)]
pub struct InnerPacket<'a> {
    /// Source of the frame.
    pub from_mac: [u8; 6],
    /// Destination of the frame.
    pub to_mac: [u8; 6],
    /// Source of the packet.
    pub from: Ipv4Addr,
    /// Destination of the packet.
    pub to: Ipv4Addr,
    /// Destination port.
    pub port: u16,
    /// The former type-of-service byte: DSCP and, in the lowest two bits, ECN.
    pub tos: u8,
    /// The UDP payload.
    pub payload: &'a [u8],
}

impl InnerPacket<'_> {
    /// Returns the VXLAN header (RFC 7348 section 5) followed by the frame. `vni` must be below 2^24.
    pub fn encapsulated(&self, vni: u32) -> Vec<u8> {
        // The flags byte has only the I bit, which marks the VNI as valid.
        let mut bytes = vec![0x08, 0, 0, 0];
        bytes.extend((vni << 8).to_be_bytes());
        bytes.extend(self.frame());
        bytes
    }

    /// Returns the Ethernet frame without a VXLAN header.
    pub fn frame(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(self.to_mac);
        bytes.extend(self.from_mac);
        // The EtherType of IPv4.
        bytes.extend([0x08, 0x00]);
        let udp_len = 8 + self.payload.len();
        let mut ip = vec![0x45, self.tos];
        ip.extend(length(20 + udp_len));
        // Identification 0, Don't Fragment, TTL 64, UDP, and a checksum that is filled in below.
        ip.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
        ip.extend(self.from.octets());
        ip.extend(self.to.octets());
        let sum = checksum(&ip);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        bytes.extend(ip);
        // Source port 9 (discard); checksum 0 is "none" (RFC 768).
        bytes.extend([0, 9]);
        bytes.extend(self.port.to_be_bytes());
        bytes.extend(length(udp_len));
        bytes.extend([0, 0]);
        bytes.extend(self.payload);
        bytes
    }
}

/// Sends a crafted datagram with VNI 1 from the namespace `from` to the VXLAN port of `to`.
///
/// # Errors
/// Fails if it cannot be sent.
pub fn inject(from: &Namespace, to: Ipv4Addr, outer_tos: u8, inner: &InnerPacket<'_>) -> Result<()> {
    let socket = from.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    setsockopt(&socket, sockopt::Ipv4Tos, &i32::from(outer_tos))?;
    // Omit the outer UDP checksum, as the kernel's VXLAN device does.
    set_option(&socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, 1)?;
    socket.send_to(&inner.encapsulated(1), (to, PORT))?;
    Ok(())
}

/// A VXLAN datagram of a running IPv4 UDP flow, captured on the underlay. The first byte of the inner payload
/// is inverted, so that replays can be recognized.
#[derive(Debug)]
pub struct CapturedDatagram {
    /// Whether the inner checksum was complete, rather than offloaded to the NIC. This is valid only for even
    /// lengths.
    pub had_complete_checksum: bool,
    source_port: u16,
    to: Ipv4Addr,
    has_checksum: bool,
    bytes: Vec<u8>,
}

impl CapturedDatagram {
    /// Captures the next datagram that passes through `ns` from the host `from` to the container port `port`.
    ///
    /// # Errors
    /// Fails if no such datagram arrives.
    pub fn capture(ns: &Namespace, from: Ipv4Addr, port: u16) -> Result<Self> {
        // The offsets of the outer and inner UDP headers.
        const OUTER: usize = 20;
        const INNER: usize = OUTER + 8 + 8 + 14 + 20;
        let kind = SockType::Datagram;
        let flags = SockFlag::SOCK_CLOEXEC;
        let packet_socket =
            ns.enter(|| socket(AddressFamily::Packet, kind, flags, SockProtocol::EthAll))??;
        setsockopt(&packet_socket, sockopt::ReceiveTimeout, &TimeVal::new(SOON.as_secs().try_into()?, 0))?;
        let mut packet = [0; 2048];
        for _ in 0..10_000 {
            let got = recv(packet_socket.as_raw_fd(), &mut packet, MsgFlags::empty())?;
            let word = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
            let is_tunnelled = got > INNER + 8 && packet[12..16] == from.octets() && word(OUTER + 2) == PORT;
            if is_tunnelled && word(INNER + 2) == port {
                let source_port = word(OUTER);
                let has_checksum = word(OUTER + 6) != 0;
                let pseudo_header = [&packet[INNER - 8..INNER], &[0, 17], &length(got - INNER)].concat();
                let had_complete_checksum = checksum(&[&pseudo_header, &packet[INNER..got]].concat()) == 0;
                // The inner checksum may be incomplete because of offloading, so set it to zero, which means
                // "none".
                packet[INNER + 6..INNER + 8].fill(0);
                packet[INNER + 8] ^= 0xff;
                let to = Ipv4Addr::new(packet[16], packet[17], packet[18], packet[19]);
                return Ok(Self {
                    had_complete_checksum,
                    source_port,
                    to,
                    has_checksum,
                    bytes: packet[OUTER + 8..got].to_vec(),
                });
            }
        }
        anyhow::bail!("no datagram from {from} to port {port}")
    }

    /// Returns a closure that replays the datagram from the namespace `from`.
    ///
    /// # Errors
    /// Fails if the port is taken there.
    pub fn repeater(&self, from: &Namespace) -> Result<impl Fn() -> Result<()>> {
        let socket = from.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, self.source_port)))??;
        set_option(&socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, i32::from(!self.has_checksum))?;
        Ok(move || Ok(socket.send_to(&self.bytes, (self.to, PORT)).map(drop)?))
    }
}

/// Sends a frame through the overlay's device as if the host's stack had generated it.
///
/// # Errors
/// Fails if there is no device, or it cannot be sent.
pub fn put_on_device(ns: &Namespace, frame: &[u8]) -> Result<()> {
    ns.enter(|| -> Result<()> {
        let device = nix::ifaddrs::getifaddrs()?
            .filter(|i| i.interface_name == "flannel.1")
            .find_map(|i| i.address.and_then(|a| a.as_link_addr().copied()))
            .context("no flannel.1")?;
        let raw = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
        bind(raw.as_raw_fd(), &device)?;
        send(raw.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    })?
}

/// Encodes a 16-bit length field. The payloads here are always small enough.
fn length(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes()
}

/// Computes the Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let mut sum: u32 = bytes.as_chunks::<2>().0.iter().map(|w| u32::from(w[0]) << 8 | u32::from(w[1])).sum();
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    !u16::try_from(sum).unwrap_or_default()
}

/// Parses a MAC address such as `02:00:00:00:00:01`.
///
/// # Errors
/// Fails if it is not six bytes in hexadecimal.
pub fn mac(text: &str) -> Result<[u8; 6]> {
    let bytes: Vec<u8> = text
        .trim()
        .split(':')
        .map(|part| u8::from_str_radix(part, 16).with_context(|| format!("MAC {text}")))
        .collect::<Result<_>>()?;
    ensure!(bytes.len() == 6, "MAC {text}");
    bytes.try_into().map_err(|_| anyhow::anyhow!("MAC {text}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn header_checksum_matches_rfc_1071() {
        // A common textbook example of an IPv4 header.
        let header =
            [0x45, 0, 0, 0x73, 0, 0, 0x40, 0, 0x40, 0x11, 0, 0, 0xc0, 0xa8, 0, 1, 0xc0, 0xa8, 0, 0xc7];
        assert_eq!(checksum(&header), 0xb861);
    }

    #[test]
    fn layout_matches_rfc_7348() {
        let inner = InnerPacket {
            from_mac: [2, 0, 0, 0, 0, 1],
            to_mac: mac("02:00:00:00:00:02").unwrap(),
            from: [10, 0, 1, 2].into(),
            to: [10, 0, 2, 2].into(),
            port: 7,
            tos: 2,
            payload: b"abc",
        };
        let bytes = inner.encapsulated(0x01_02_03);
        assert_eq!(bytes[..8], [8, 0, 0, 0, 1, 2, 3, 0]);
        assert_eq!(bytes[8..22], [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0]);
        assert_eq!(bytes[22..26], [0x45, 2, 0, 31]);
        assert_eq!(bytes[42..], *b"\0\x09\0\x07\0\x0b\0\0abc");
        assert!(mac("02:00").is_err() && mac("x").is_err());
    }
}
