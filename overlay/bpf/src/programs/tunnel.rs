//! Counts each peer's packets at the overlay's VXLAN device.

use super::{PEERS, count};
use crate::kernel::{Skb, Verdict, add, programs};
use crate::tunnel::PeerKey;

/// Places in a frame.
const DESTINATION: usize = 0;
const SOURCE: usize = 6;

programs! {
    fn count_leaving(skb: &mut Skb) {
        let to = address(skb, DESTINATION);
        if let Some(peer) = PEERS.get(&PeerKey::new(to)) {
            count(&mut peer.sent, skb.segments().max(1), skb.wire_bytes());
        } else if let Some(nobody) = PEERS.get(&PeerKey::nobody(to[0] & 1 != 0)) {
            // The device will drop it.
            add(&mut nobody.sent.frames, 1);
        }
        Verdict::GO_ON
    }

    fn count_arriving(skb: &mut Skb) {
        if let Some(peer) = PEERS.get(&PeerKey::new(address(skb, SOURCE))) {
            // What there was on the wire has not been worked out for these.
            count(&mut peer.received, skb.segments().max(1), skb.bytes());
        }
        Verdict::GO_ON
    }
}

/// The hardware address at this place; 0 if the frame is too short.
fn address(skb: &Skb, place: usize) -> [u8; 6] {
    let mut address = [0; 6];
    let _ = skb.read(place, &mut address);
    address
}
