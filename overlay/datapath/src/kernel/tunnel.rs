//! Loads the two BPF programs for the overlay's VXLAN device, for what leaves and for what arrives, and tells them of the peers. Traffic
//! control has them, so they stay with the device whatever becomes of overlayd.
//! `overlay/bpf/src/programs/tunnel.rs` says what they do.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use overlay_bpf::tunnel::{KnownPeer, PEERS, PeerKey, Settings, Traffic, Underlay, in_tunnel};
use overlay_types::{Subnet, Vni, VtepMac, VxlanPeer};

use super::programs;
use super::sys::bpf::{Map, MapKind, MapSpec, Purpose, try_out};
use crate::counters::{PeerSnapshot, TrafficSnapshot};
use crate::status::PeerReport;

pub(super) type Peers = Map<PeerKey, KnownPeer>;

fn at(address: IpAddr) -> KnownPeer {
    KnownPeer { address: in_tunnel(address), ..KnownPeer::default() }
}

/// What the programs of a network know together. The first that needs it makes it.
#[derive(Debug, Clone, Default)]
pub struct PeerMap(Arc<Mutex<Option<Arc<Peers>>>>);

impl PeerMap {
    pub(super) fn get(&self) -> io::Result<Arc<Peers>> {
        let mut made = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(peers) = &*made {
            return Ok(Arc::clone(peers));
        }
        let peers = Arc::new(Map::create(MapSpec { kind: MapKind::SPARSE, name: "peers", entries: PEERS })?);
        *made = Some(Arc::clone(&peers));
        Ok(peers)
    }
}

/// What the programs are to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgramJob {
    Count,
    /// Carry packets of this network.
    Carry {
        vni: Vni,
        /// Whether only packets are let in that come from a peer, and from its own host.
        source_check: bool,
    },
}

/// The programs of one device, and the peers that are behind it.
#[derive(Debug)]
pub struct Tunnel {
    underlay: Underlay,
    known: Arc<Peers>,
    peers: BTreeMap<Subnet, Counted>,
    leaving: OwnedFd,
    arriving: OwnedFd,
    names_local: bool,
}

#[derive(Debug)]
struct Counted {
    peer: VxlanPeer,
    /// What was counted before it had this hardware address.
    before: PeerSnapshot,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dropped {
    /// For an address that no peer has.
    pub unknown_destination: u64,
    /// For more than one station.
    pub flood: u64,
    /// From an address that no peer has.
    pub unknown_source: u64,
    /// In the name of a peer, from another host.
    pub spoofed_source: u64,
}

impl Tunnel {
    /// Loads the programs and tries them out. They are at no device yet. `local` is this host's address, from which the peers expect
    /// packets.
    ///
    /// # Errors
    /// The kernel does not let us, or is older than Linux 5.2.
    pub fn load(job: ProgramJob, local: IpAddr, map: &PeerMap) -> io::Result<Self> {
        let (underlay, known) = (if local.is_ipv4() { Underlay::V4 } else { Underlay::V6 }, map.get()?);
        for is_group in [false, true] {
            known.set(PeerKey::nobody(is_group, underlay), KnownPeer::default())?;
        }
        let mut settings = Settings {
            local: in_tunnel(local),
            underlay: underlay as u32,
            names_local: 1,
            ..Settings::default()
        };
        let names = match job {
            ProgramJob::Count => ["count_leaving", "count_arriving"],
            ProgramJob::Carry { vni, source_check } => {
                (settings.vni, settings.checks_source) = (vni.get(), source_check.into());
                ["guide_leaving", "check_arriving"]
            }
        };
        let told = programs::settings(settings)?;
        let maps = [("PEERS", known.as_fd()), ("TUNNEL_SETTINGS", told.as_fd())];
        let [leaving, arriving] = names.map(|name| programs::load(Purpose::DEVICE, name, &maps));
        let (leaving, arriving) = (leaving?, arriving?);
        let mut tunnel =
            Self { underlay, known, peers: BTreeMap::new(), leaving, arriving, names_local: true };
        if !tunnel.sends()? {
            tunnel.names_local = false;
            told.set(0, Settings { names_local: 0, ..settings })?;
            if !tunnel.sends()? {
                return Err(io::Error::other("the kernel does not let programs say where a tunnel ends"));
            }
        }
        Ok(tunnel)
    }

    /// Whether packets leave from this host's address whatever the routes say. Programs can name it from Linux 6.0 on.
    pub fn names_local(&self) -> bool {
        self.names_local
    }

    /// For the shortcut, which counts there too.
    pub fn peer_map(&self) -> PeerMap {
        PeerMap(Arc::new(Mutex::new(Some(Arc::clone(&self.known)))))
    }

    /// Whether the first program lets a frame for a peer pass. It is not sent.
    fn sends(&self) -> io::Result<bool> {
        let mac = [2, 0, 0, 0, 0, 2];
        self.known.set(PeerKey::new(mac, self.underlay), KnownPeer::default())?;
        let frame = [&mac[..], &[2, 0, 0, 0, 0, 1, 8, 0, 0x45], &[0; 59]].concat();
        let tried = try_out(self.leaving.as_fd(), &frame, &mut vec![0; frame.len()]);
        self.known.remove(PeerKey::new(mac, self.underlay))?;
        Ok(tried?.0 == GOES_ON)
    }

    /// The programs for what leaves by the device of this index, and for what comes in by it. The other family's program passes its packets
    /// to that device from now on.
    ///
    /// # Errors
    /// The kernel has no memory, or this process too many open files.
    pub fn programs_for(&self, device: u32) -> io::Result<[OwnedFd; 2]> {
        let device = KnownPeer { address: [device, 0, 0, 0], ..KnownPeer::default() };
        self.known.set(PeerKey::device(self.underlay), device)?;
        Ok([self.leaving.try_clone()?, self.arriving.try_clone()?])
    }

    /// Knows exactly these peers from now on. Those that were there before keep their counts.
    ///
    /// # Errors
    /// The kernel has no memory for them.
    pub fn update(&mut self, peers: &BTreeMap<Subnet, VxlanPeer>) -> io::Result<()> {
        let outdated = self.peers.iter().filter(|(subnet, known)| peers.get(subnet) != Some(&known.peer));
        let outdated: Vec<Subnet> = outdated.map(|(subnet, _)| *subnet).collect();
        let (mut before, mut gone) = (BTreeMap::new(), BTreeSet::new());
        for subnet in outdated {
            let Some(known) = self.peers.remove(&subnet) else { continue };
            before.insert(subnet, self.counted(&known));
            gone.insert(known.peer.mac);
        }
        // For a while a host may have two leases.
        let mut present: BTreeSet<VtepMac> = self.peers.values().map(|known| known.peer.mac).collect();
        let mut outcome = Ok(());
        for (subnet, peer) in peers {
            if self.peers.contains_key(subnet) {
                continue;
            }
            if present.insert(peer.mac) || !self.is_known(peer) {
                // In the place of what there was, so that no packet finds nothing.
                outcome = self.set(peer).and(outcome);
            }
            let before = before.remove(subnet).unwrap_or_default();
            self.peers.insert(*subnet, Counted { peer: *peer, before });
        }
        for mac in gone.difference(&present) {
            // It is not there if there was no memory for it.
            let _ = self.known.remove(PeerKey::new(mac.octets(), self.underlay));
        }
        outcome
    }

    /// Knows these new peers too.
    ///
    /// # Errors
    /// The kernel has no memory for them.
    pub fn add(&mut self, new: &BTreeMap<Subnet, VxlanPeer>) -> io::Result<()> {
        let mut outcome = Ok(());
        for (subnet, peer) in new {
            // A host may have two leases for a while, and keeps its counts.
            if !self.is_known(peer) {
                outcome = self.set(peer).and(outcome);
            }
            self.peers.insert(*subnet, Counted { peer: *peer, before: PeerSnapshot::default() });
        }
        outcome
    }

    fn is_known(&self, peer: &VxlanPeer) -> bool {
        self.known_of(peer.mac.octets()).address == in_tunnel(peer.public_ip)
    }

    fn set(&self, peer: &VxlanPeer) -> io::Result<()> {
        self.known.set(PeerKey::new(peer.mac.octets(), self.underlay), at(peer.public_ip))
    }

    /// What there is at this address; nothing if nobody has it.
    fn known_of(&self, mac: [u8; 6]) -> KnownPeer {
        self.known.get(PeerKey::new(mac, self.underlay)).unwrap_or_default()
    }

    fn counted(&self, Counted { peer, before }: &Counted) -> PeerSnapshot {
        let known = self.known_of(peer.mac.octets());
        PeerSnapshot {
            sent_frames: before.sent_frames + known.sent.frames,
            sent_bytes: before.sent_bytes + known.sent.bytes,
            received_frames: before.received_frames + known.received.frames,
            received_bytes: before.received_bytes + known.received.bytes,
            dropped: before.dropped + known.spoofed,
        }
    }

    /// What was counted for each peer.
    pub fn report(&self) -> Vec<PeerReport> {
        let report = |(subnet, known): (&Subnet, &Counted)| PeerReport {
            subnet: *subnet,
            underlay: known.peer.public_ip,
            mac: known.peer.mac.to_string(),
            handshake_s: None,
            counters: self.counted(known),
        };
        self.peers.iter().map(report).collect()
    }

    /// What was sent and received, with the peers that there are now.
    pub fn traffic(&self) -> [TrafficSnapshot; 2] {
        let mut sum = [TrafficSnapshot::default(); 2];
        for mac in self.peers.values().map(|known| known.peer.mac).collect::<BTreeSet<_>>() {
            let known = self.known_of(mac.octets());
            for (sum, Traffic { frames, bytes, super_frames }) in
                sum.iter_mut().zip([known.sent, known.received])
            {
                sum.add(&TrafficSnapshot { frames, super_frames, bytes });
            }
        }
        sum
    }

    pub fn dropped(&self) -> Dropped {
        let [nobody, group] = [false, true]
            .map(|is_group| self.known.get(PeerKey::nobody(is_group, self.underlay)).unwrap_or_default());
        let spoofed = self.peers.values().map(|known| self.counted(known).dropped);
        Dropped {
            unknown_destination: nobody.sent.frames,
            flood: group.sent.frames,
            unknown_source: nobody.received.frames,
            spoofed_source: spoofed.sum(),
        }
    }
}

/// What a program returns for a packet that it lets pass.
const GOES_ON: u32 = u32::MAX;

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// This host, in either address family.
    const HOSTS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

    fn load(job: ProgramJob, local: &str, map: &PeerMap) -> Tunnel {
        let loaded = Tunnel::load(job, local.parse().unwrap(), map);
        loaded.expect("BPF (these tests need root)")
    }

    /// Another host of the family of `local`.
    fn peer(local: &str, last: u8) -> (Subnet, VxlanPeer) {
        let public_ip = format!("{}{last}", local.strip_suffix('1').unwrap()).parse().unwrap();
        let subnet =
            if local.contains(':') { format!("fd00:{last}::/64") } else { format!("10.0.{last}.0/24") };
        (subnet.parse().unwrap(), VxlanPeer { mac: [2, 0, 0, 0, 0, last].try_into().unwrap(), public_ip })
    }

    /// What becomes of a frame between hosts with these last bytes of their hardware addresses.
    fn run(program: &OwnedFd, [to, from]: [u8; 2]) -> u32 {
        let frame = [&[2, 0, 0, 0, 0, to][..], &[2, 0, 0, 0, 0, from], &[8, 0, 0x45], &[0; 59]].concat();
        let mut out = vec![0; frame.len()];
        let (result, _) = try_out(program.as_fd(), &frame, &mut out).unwrap();
        assert_eq!(out, frame, "a packet is left as it is");
        result
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn each_peer_has_its_counts_and_keeps_them() {
        for local in HOSTS {
            let peer = |last| peer(local, last);
            let mut tunnel = load(ProgramJob::Count, local, &PeerMap::default());
            tunnel.update(&[peer(7), peer(8)].into()).unwrap();
            let [leaving, arriving] = tunnel.programs_for(1).unwrap();
            for ends in [[7, 1], [7, 1], [9, 8]] {
                assert_eq!(run(&leaving, ends), GOES_ON);
            }
            assert_eq!(run(&arriving, [7, 8]), GOES_ON);
            tunnel.add(&[peer(9)].into()).unwrap();
            // One has another hardware address now.
            let moved = (peer(7).0, peer(6).1);
            tunnel.update(&[moved, peer(8), peer(9)].into()).unwrap();
            let counts = |peer: &PeerReport| {
                let PeerSnapshot { sent_frames, received_frames, received_bytes, .. } = peer.counters;
                (sent_frames, received_frames, received_bytes)
            };
            let counted: Vec<_> = tunnel.report().iter().map(counts).collect();
            assert_eq!(counted, [(2, 0, 0), (0, 1, 74), (0, 0, 0)], "{local}");
        }
    }

    /// `tests/linux/rust_datapath.rs` has those that arrive, because they need a tunnel.
    #[test]
    #[ignore = "needs root: tests/run"]
    fn only_peers_get_packets_from_the_device_of_their_family() {
        let (job, map) = (ProgramJob::Carry { vni: Vni::DEFAULT, source_check: true }, PeerMap::default());
        let mut halves = HOSTS.map(|local| load(job, local, &map));
        for (half, (local, last)) in halves.iter_mut().zip(HOSTS.into_iter().zip([7, 8])) {
            half.update(&[peer(local, last)].into()).unwrap();
        }
        let (drop, seven_and_eight) = (2, [[7, 1], [8, 1]]);
        let sent = halves.each_ref().map(|half| seven_and_eight.map(|ends| run(&half.leaving, ends)));
        assert_eq!(sent, [[GOES_ON, drop], [drop, GOES_ON]]);
        assert_eq!(halves.each_ref().map(|half| half.dropped().unknown_destination), [1, 1]);
    }
}
