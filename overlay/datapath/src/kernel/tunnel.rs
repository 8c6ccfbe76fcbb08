//! Per-peer traffic counters for the kernel's VXLAN device. This module loads the two eBPF programs that
//! count at the device, keeps their map of peers up to date, and reads the counters for the status report.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use overlay_bpf::tunnel::{MAX_PEERS, PeerKey, PeerTraffic, Traffic};
use overlay_types::{Subnet, VtepMac, VxlanPeer};

use super::programs;
use super::sys::bpf::{Map, MapKind, MapSpec, ProgramType};
use crate::counters::{PeerSnapshot, TrafficSnapshot};
use crate::status::PeerReport;

/// The BPF map from a peer's MAC address to its traffic counters.
#[derive(Debug, Clone)]
pub struct PeerMap(pub(super) Arc<Map<PeerKey, PeerTraffic>>);

impl PeerMap {
    pub(super) fn create() -> io::Result<Self> {
        Ok(Self(Arc::new(Map::create(MapSpec {
            kind: MapKind::HASH_NO_PREALLOC,
            name: "peers",
            entries: MAX_PEERS,
        })?)))
    }
}

/// The counting programs of one VXLAN device, and the peers that they count.
#[derive(Debug)]
pub struct TunnelCounters {
    map: Arc<Map<PeerKey, PeerTraffic>>,
    peers: BTreeMap<Subnet, TrackedPeer>,
    /// The traffic of the map entries that have been removed or reset, as `[sent, received]`.
    past: [TrafficSnapshot; 2],
    egress: OwnedFd,
    ingress: OwnedFd,
}

#[derive(Debug)]
struct TrackedPeer {
    peer: VxlanPeer,
    /// The counts from before the peer had its current MAC address.
    before: PeerSnapshot,
}

/// Outgoing frames that the VXLAN device drops because they are not for a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dropped {
    /// Unicast frames to a MAC address that no peer has.
    pub unknown_destination: u64,
    /// Multicast and broadcast frames.
    pub flood: u64,
}

impl TunnelCounters {
    /// Loads the programs, without attaching them.
    ///
    /// # Errors
    /// Fails if this process may not use BPF, or the kernel is older than Linux 5.2.
    pub fn load() -> io::Result<Self> {
        let PeerMap(map) = PeerMap::create()?;
        for is_multicast in [false, true] {
            map.set(PeerKey::no_peer(is_multicast), PeerTraffic::default())?;
        }
        let load = |name| programs::load(ProgramType::SCHED_CLS, name, &[("PEERS", map.as_fd())]);
        let egress = load("count_egress")?;
        let ingress = load("count_ingress")?;
        Ok(Self { map, peers: BTreeMap::new(), past: Default::default(), egress, ingress })
    }

    /// Returns the map, so that the fast path can count the packets that bypass the device.
    pub fn peer_map(&self) -> PeerMap {
        PeerMap(Arc::clone(&self.map))
    }

    /// Returns the programs as `[egress, ingress]`.
    ///
    /// # Errors
    /// This process has too many open files.
    pub fn programs(&self) -> io::Result<[OwnedFd; 2]> {
        Ok([self.egress.try_clone()?, self.ingress.try_clone()?])
    }

    /// Replaces the set of peers. Existing peers keep their counts.
    ///
    /// # Errors
    /// The kernel has no memory for the map entries.
    pub fn update(&mut self, peers: &BTreeMap<Subnet, VxlanPeer>) -> io::Result<()> {
        let outdated = self.peers.iter().filter(|(subnet, tracked)| peers.get(subnet) != Some(&tracked.peer));
        let outdated: Vec<Subnet> = outdated.map(|(subnet, _)| *subnet).collect();
        let mut before = BTreeMap::new();
        let mut removed = BTreeSet::new();
        for subnet in outdated {
            let Some(tracked) = self.peers.remove(&subnet) else { continue };
            before.insert(subnet, self.snapshot(&tracked));
            removed.insert(tracked.peer.mac);
        }
        // A host can briefly have two leases, which share one MAC address.
        let mut present: BTreeSet<VtepMac> = self.peers.values().map(|tracked| tracked.peer.mac).collect();
        self.past = self.total_with(removed.difference(&present));
        let mut outcome = Ok(());
        for (subnet, peer) in peers {
            if self.peers.contains_key(subnet) {
                continue;
            }
            if present.insert(peer.mac) {
                outcome = self.set(peer).and(outcome);
            }
            let before = before.remove(subnet).unwrap_or_default();
            self.peers.insert(*subnet, TrackedPeer { peer: *peer, before });
        }
        for mac in removed.difference(&present) {
            // The entry is missing if inserting it failed for lack of memory.
            let _ = self.map.remove(PeerKey::new(mac.octets()));
        }
        outcome
    }

    /// Adds new peers.
    ///
    /// # Errors
    /// The kernel has no memory for the map entries.
    pub fn add(&mut self, new: &BTreeMap<Subnet, VxlanPeer>) -> io::Result<()> {
        let mut outcome = Ok(());
        for (subnet, peer) in new {
            // A host may have two leases for a while, and keeps its counts.
            if self.map.get(PeerKey::new(peer.mac.octets())).is_err() {
                outcome = self.set(peer).and(outcome);
            }
            self.peers.insert(*subnet, TrackedPeer { peer: *peer, before: PeerSnapshot::default() });
        }
        outcome
    }

    fn set(&self, peer: &VxlanPeer) -> io::Result<()> {
        self.map.set(PeerKey::new(peer.mac.octets()), PeerTraffic::default())
    }

    /// Returns the counters for this MAC address, or zeros if it is unknown.
    fn read_counters(&self, mac: [u8; 6]) -> PeerTraffic {
        self.map.get(PeerKey::new(mac)).unwrap_or_default()
    }

    fn snapshot(&self, TrackedPeer { peer, before }: &TrackedPeer) -> PeerSnapshot {
        let traffic = self.read_counters(peer.mac.octets());
        PeerSnapshot {
            sent_frames: before.sent_frames + traffic.sent.frames,
            sent_bytes: before.sent_bytes + traffic.sent.bytes,
            received_frames: before.received_frames + traffic.received.frames,
            received_bytes: before.received_bytes + traffic.received.bytes,
            dropped: 0,
        }
    }

    /// Returns the counters of each peer.
    pub fn report(&self) -> Vec<PeerReport> {
        let report = |(subnet, tracked): (&Subnet, &TrackedPeer)| PeerReport {
            subnet: *subnet,
            underlay: tracked.peer.public_ip,
            mac: tracked.peer.mac.to_string(),
            handshake_s: None,
            counters: self.snapshot(tracked),
        };
        self.peers.iter().map(report).collect()
    }

    /// Returns the total traffic as `[sent, received]`, including that of former peers.
    pub fn traffic(&self) -> [TrafficSnapshot; 2] {
        let macs: BTreeSet<VtepMac> = self.peers.values().map(|tracked| tracked.peer.mac).collect();
        self.total_with(macs.iter())
    }

    /// Returns the past traffic plus the counters of these MAC addresses.
    fn total_with<'a>(&self, macs: impl Iterator<Item = &'a VtepMac>) -> [TrafficSnapshot; 2] {
        let mut sum = self.past;
        for mac in macs {
            let traffic = self.read_counters(mac.octets());
            for (sum, Traffic { frames, bytes, super_frames }) in
                sum.iter_mut().zip([traffic.sent, traffic.received])
            {
                sum.add(&TrafficSnapshot { frames, super_frames, bytes });
            }
        }
        sum
    }

    pub fn dropped(&self) -> Dropped {
        let [unicast, multicast] = [false, true]
            .map(|is_multicast| self.map.get(PeerKey::no_peer(is_multicast)).unwrap_or_default());
        Dropped { unknown_destination: unicast.sent.frames, flood: multicast.sent.frames }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::kernel::sys::bpf::test_run;

    /// The verdict that lets a packet continue.
    const TC_ACT_UNSPEC: u32 = u32::MAX;

    fn peer(last: u8) -> (Subnet, VxlanPeer) {
        let mac = [2, 0, 0, 0, 0, last].try_into().unwrap();
        let public_ip = [192, 0, 2, last].into();
        (format!("10.0.{last}.0/24").parse().unwrap(), VxlanPeer { mac, public_ip })
    }

    /// Runs the program on a frame between the MAC addresses that end in `to` and `from`, and returns its
    /// verdict.
    fn run(program: &OwnedFd, [to, from]: [u8; 2]) -> u32 {
        let frame = [&[2, 0, 0, 0, 0, to][..], &[2, 0, 0, 0, 0, from], &[8, 0, 0x45], &[0; 59]].concat();
        let mut out = vec![0; frame.len()];
        let (result, _) = test_run(program.as_fd(), &frame, &mut out).unwrap();
        assert_eq!(out, frame, "the program must not modify the packet");
        result
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn peers_are_counted_separately_and_keep_their_counts_across_updates() {
        let mut tunnel = TunnelCounters::load().unwrap();
        tunnel.update(&[peer(7), peer(8)].into()).unwrap();
        let [egress, ingress] = tunnel.programs().unwrap();
        for mac_suffixes in [[7, 1], [7, 1], [9, 8]] {
            assert_eq!(run(&egress, mac_suffixes), TC_ACT_UNSPEC);
        }
        assert_eq!(run(&ingress, [7, 8]), TC_ACT_UNSPEC);
        tunnel.add(&[peer(9)].into()).unwrap();
        // Peer 7 changes its MAC address.
        let moved = (peer(7).0, peer(6).1);
        tunnel.update(&[moved, peer(8), peer(9)].into()).unwrap();
        let counts = |peer: &PeerReport| {
            let PeerSnapshot { sent_frames, received_frames, received_bytes, .. } = peer.counters;
            (sent_frames, received_frames, received_bytes)
        };
        let counted: Vec<_> = tunnel.report().iter().map(counts).collect();
        assert_eq!(counted, [(2, 0, 0), (0, 1, 74), (0, 0, 0)]);
        assert_eq!(tunnel.dropped().unknown_destination, 1);
        // The totals also survive a new IP address, and the removal of all peers.
        let renumbered = (peer(8).0, VxlanPeer { public_ip: [192, 0, 2, 80].into(), ..peer(8).1 });
        for peers in [[moved, renumbered].into(), BTreeMap::new()] {
            tunnel.update(&peers).unwrap();
            assert_eq!(tunnel.traffic().map(|total| total.frames), [2, 1]);
        }
    }
}
