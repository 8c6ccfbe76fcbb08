//! Chooses among the sockets of a UDP port that the workers of several networks share.

use crate::kernel::{Datagram, Map, Verdict, given, programs};
use crate::tunnel::SOCKETS_EACH;

given! {
    /// From `VNI << 8 | the last bits of the sender's address` to a key of `SOCKETS`.
    NUMBERS: Map<u32, u32>;
    SOCKETS: Map<u32, u32>;
}

/// `SK_PASS`. Without a choice the kernel makes one by the hash, and whoever gets the datagram counts it as dropped.
const PASS: Verdict = Verdict(1);
/// The VNI and the reserved byte behind it are the last 4 of the 8 bytes behind the UDP header.
const VNI_AT: u32 = 8 + 4;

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

/// The last four bytes of the sender's address are at `sender_at`.
fn choose(datagram: &mut Datagram, sender_at: u32) -> Option<()> {
    let key = (datagram.number(VNI_AT)? & !0xff) | (datagram.number_in_ip(sender_at)? % SOCKETS_EACH);
    datagram.give_to(&SOCKETS, *NUMBERS.get(&key)?);
    Some(())
}
