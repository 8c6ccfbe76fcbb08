//! The programs at the overlay's VXLAN device.
//!
//! On a device that leaves the tunnel to others (`external`) they do its work: a frame gets the address of the peer that has its destination
//! MAC, and one that has arrived goes on only if the peer with its source MAC has sent it. On an ordinary VXLAN device they only count.
//!
//! A dual-stack network has two such devices, one for outer packets of each address family, with the same VNI and port. The kernel opens the
//! port for both families with either device, and gives everything that arrives to the one that came up last. So the one that sees a packet
//! of the other family checks it, and passes it to the other device.

use super::{PEERS, count};
use crate::kernel::{self, Skb, TunnelKey, Verdict, add, given, programs};
use crate::tunnel::{KnownPeer, PeerKey, Settings, Source, Underlay, check_source, is_group, is_station};

given! {
    TUNNEL_SETTINGS: Settings;
}

/// Places in a frame.
const DESTINATION: usize = 0;
const SOURCE: usize = 6;

programs! {
    fn count_leaving(skb: &mut Skb) {
        if let Some(peer) = peer(address(skb, DESTINATION), TUNNEL_SETTINGS.underlay()) {
            count_sent(skb, peer);
        }
        Verdict::GO_ON
    }

    fn count_arriving(skb: &mut Skb) {
        if let Some(peer) = peer(address(skb, SOURCE), TUNNEL_SETTINGS.underlay()) {
            count_received(skb, peer);
        }
        Verdict::GO_ON
    }

    /// Says where the tunnel ends, or drops what is for nobody.
    fn guide_leaving(skb: &mut Skb) {
        let (settings, to) = (&TUNNEL_SETTINGS, address(skb, DESTINATION));
        let underlay = settings.underlay();
        let Some(peer) = peer(to, underlay) else {
            if let Some(nobody) = PEERS.get(&PeerKey::nobody(is_group(to), underlay)) {
                add(&mut nobody.sent.frames, 1);
            }
            return Verdict::DROP;
        };
        if !(underlay == Underlay::V6 && is_routed(skb)) {
            let key = TunnelKey { vni: settings.vni, remote: peer.address, local: settings.local, ..TunnelKey::default() };
            if skb.set_tunnel(underlay, &key, settings.names_local != 0).is_err() {
                return Verdict::DROP;
            }
        }
        count_sent(skb, peer);
        Verdict::GO_ON
    }

    /// Drops a frame if the peer in whose name it comes has not sent it. Passes it to the other device if it belongs there.
    fn check_arriving(skb: &mut Skb) {
        let (own, mut key) = (TUNNEL_SETTINGS.underlay(), TunnelKey::default());
        if skb.tunnel(own, &mut key).is_ok() {
            return if admit(skb, own, &key) { Verdict::GO_ON } else { Verdict::DROP };
        }
        if skb.tunnel(own.other(), &mut key).is_err() {
            // It has come through no tunnel, but from the other device, whose program has checked it.
            return Verdict::GO_ON;
        }
        match PEERS.get(&PeerKey::device(own.other())) {
            Some(device) if admit(skb, own.other(), &key) => kernel::arrive_at(device.address[0]),
            _ => Verdict::DROP,
        }
    }
}

/// Whether the packet's route names this network's tunnel. Then it keeps that route, in which the device notes the path's MTU.
fn is_routed(skb: &Skb) -> bool {
    let mut named = TunnelKey::default();
    // The kernel describes it as the receiver would.
    skb.tunnel(Underlay::V6, &mut named).is_ok()
        && named.vni == TUNNEL_SETTINGS.vni
        && named.remote == TUNNEL_SETTINGS.local
}

/// Checks and counts a frame that has come through a tunnel.
fn admit(skb: &Skb, underlay: Underlay, tunnel: &TunnelKey) -> bool {
    // Before Linux 5.18 the device takes every VNI.
    if tunnel.vni != TUNNEL_SETTINGS.vni {
        return false;
    }
    let peer = peer(address(skb, SOURCE), underlay);
    let source = check_source(&TUNNEL_SETTINGS, peer.as_ref().map(|peer| &peer.address), &tunnel.remote);
    match (source, peer) {
        (Source::Accepted, Some(peer)) => count_received(skb, peer),
        (Source::Accepted, None) => {}
        (_, Some(peer)) => add(&mut peer.spoofed, 1),
        (_, None) => {
            if let Some(nobody) = PEERS.get(&PeerKey::nobody(false, underlay)) {
                add(&mut nobody.received.frames, 1);
            }
        }
    }
    source == Source::Accepted
}

/// The hardware address at this place; 0 if the frame is too short.
fn address(skb: &Skb, place: usize) -> [u8; 6] {
    let mut address = [0; 6];
    let _ = skb.read(place, &mut address);
    address
}

fn peer(address: [u8; 6], underlay: Underlay) -> Option<&'static mut KnownPeer> {
    if is_station(address) { PEERS.get(&PeerKey::new(address, underlay)) } else { None }
}

fn count_sent(skb: &Skb, peer: &mut KnownPeer) {
    count(&mut peer.sent, skb.segments().max(1), skb.wire_bytes());
}

fn count_received(skb: &Skb, peer: &mut KnownPeer) {
    // What there was on the wire has not been worked out for these.
    count(&mut peer.received, skb.segments().max(1), skb.bytes());
}
