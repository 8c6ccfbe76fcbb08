//! The tc programs that count each peer's packets at the egress and ingress of the overlay's VXLAN device.
//! They identify a peer by its MAC address, and never change or drop a packet.

use super::{PEERS, count_packet};
use crate::kernel::{Skb, Verdict, atomic_add, programs};
use crate::tunnel::PeerKey;

/// The offsets of the MAC addresses in an Ethernet frame.
const DESTINATION: usize = 0;
const SOURCE: usize = 6;

programs! {
    fn count_egress(skb: &mut Skb) {
        let to = read_mac(skb, DESTINATION);
        if let Some(peer) = PEERS.get(&PeerKey::new(to)) {
            count_packet(&mut peer.sent, skb.segments().max(1), skb.wire_bytes());
        } else if let Some(no_peer) = PEERS.get(&PeerKey::no_peer(to[0] & 1 != 0)) {
            // No peer has this MAC address, so the VXLAN device will drop the frame.
            atomic_add(&mut no_peer.sent.frames, 1);
        }
        Verdict::CONTINUE
    }

    fn count_ingress(skb: &mut Skb) {
        if let Some(peer) = PEERS.get(&PeerKey::new(read_mac(skb, SOURCE))) {
            // The kernel has not computed `wire_len` at ingress, so use the packet's length.
            count_packet(&mut peer.received, skb.segments().max(1), skb.bytes());
        }
        Verdict::CONTINUE
    }
}

/// Returns the MAC address at `offset`, or zeros if the frame is too short.
fn read_mac(skb: &Skb, offset: usize) -> [u8; 6] {
    let mut address = [0; 6];
    let _ = skb.read(offset, &mut address);
    address
}
