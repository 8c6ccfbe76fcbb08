//! The `SO_REUSEPORT` programs that let the user-space data paths of several overlay networks share one UDP
//! port. They select the receiving socket by a datagram's VNI and source address.

use crate::kernel::{Datagram, Map, Verdict, extern_maps, programs};
use crate::tunnel::SOCKETS_PER_NETWORK;

extern_maps! {
    /// Maps `VNI << 8 | the low bits of the source address` to an index into `SOCKETS`.
    NUMBERS: Map<u32, u32>;
    /// The receiving sockets of all networks on this port.
    SOCKETS: Map<u32, u32>;
}

/// `SK_PASS`. If the program has selected no socket, the kernel picks one by hash, and its owner counts the
/// datagram as dropped.
const PASS: Verdict = Verdict(1);
/// The offset of the VNI and the reserved byte after it. They follow the UDP header and the first 4 bytes of
/// the VXLAN header.
const VNI_OFFSET: u32 = 8 + 4;

programs! {
    fn choose_socket_ipv4(datagram: &mut Datagram) {
        choose(datagram, 12);
        PASS
    }

    fn choose_socket_ipv6(datagram: &mut Datagram) {
        choose(datagram, 8 + 12);
        PASS
    }
}

/// Selects the socket for a datagram. `source_offset` is the offset of the last four bytes of the source
/// address in the IP header.
fn choose(datagram: &mut Datagram, source_offset: u32) -> Option<()> {
    let key = (datagram.read_udp_u32(VNI_OFFSET)? & !0xff)
        | (datagram.read_ip_u32(source_offset)? % SOCKETS_PER_NETWORK);
    datagram.select_socket(&SOCKETS, *NUMBERS.get(&key)?);
    Some(())
}
