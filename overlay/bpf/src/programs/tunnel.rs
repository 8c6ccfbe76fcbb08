//! The tc programs that count each peer's packets at the egress and ingress of the overlay's VXLAN device.
//! They identify a peer by its MAC address, and never change or drop a packet.

use super::{PEERS, count};
use crate::kernel::{Skb, Verdict, add, programs};
use crate::tunnel::PeerKey;

/// The offsets of the MAC addresses in an Ethernet frame.
const DESTINATION: usize = 0;
const SOURCE: usize = 6;

programs! {
    fn count_leaving(skb: &mut Skb) {
        let to = address(skb, DESTINATION);
        if let Some(peer) = PEERS.get(&PeerKey::new(to)) {
            count(&mut peer.sent, skb.segments().max(1), skb.wire_bytes());
        } else if let Some(nobody) = PEERS.get(&PeerKey::nobody(to[0] & 1 != 0)) {
            // No peer has this MAC address, so the VXLAN device will drop the frame.
            add(&mut nobody.sent.frames, 1);
        }
        Verdict::GO_ON
    }

    fn count_arriving(skb: &mut Skb) {
        if let Some(peer) = PEERS.get(&PeerKey::new(address(skb, SOURCE))) {
            // The kernel has not computed `wire_len` at ingress, so use the packet's length.
            count(&mut peer.received, skb.segments().max(1), skb.bytes());
        }
        Verdict::GO_ON
    }
}

/// Returns the MAC address at `offset`, or zeros if the frame is too short.
fn address(skb: &Skb, place: usize) -> [u8; 6] {
    let mut address = [0; 6];
    let _ = skb.read(place, &mut address);
    address
}
