//! Two BPF programs on the overlay's VXLAN device, for what leaves and for what arrives. Traffic control has them
//! ([`crate::net::traffic_control`]), so they stay with the device whatever becomes of overlayd.
//!
//! On a device that leaves the tunnel to others (`external`) they do its work: a frame gets the address of the peer that has its destination
//! MAC, and one that has arrived goes on only if the peer with its source MAC has sent it. The kernel does the rest: headers, routes, packet
//! filter, fragments, congestion marks. On an ordinary VXLAN device they only count.
//!
//! A dual-stack network has two such devices, one for outer packets of each address family, with the same VNI and port. The kernel opens the
//! port for both families with either device, and gives everything that arrives to the one that came up last. So the programs of both share a
//! [map](PeerMap), and the one that sees a packet of the other family checks it, and passes it to the other device.
//!
//! | register | holds |
//! |---|---|
//! | 6 | the packet |
//! | 7 | the family of the outer packet, as [`family_flag`] has it |
//! | 8 | the peer |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use super::assembler::{
    BpfAssembler, DROP, GO_ON, If, Instruction, Label, Math, R0, R1, R2, R3, R4, R6, R7, R8, STACK, Size,
    helper, packet,
};
use super::sys::bpf::{PeerNumbers, Peers, Purpose, load, try_out};
use crate::datapath::counters::{PeerSnapshot, TrafficSnapshot};
use crate::datapath::status::PeerReport;
use crate::types::{Family, Subnet, Vni, VtepMac, VxlanPeer};

/// Most peers that the programs know.
const PEERS: u32 = 1 << 16;
/// Where packets are counted that no peer has to do with: those for a single station, and those for a group.
const NOBODY: [u8; 6] = [0; 6];
const GROUP: [u8; 6] = [1, 0, 0, 0, 0, 0];
/// Where the device of a family is.
const DEVICE: [u8; 6] = [1, 0, 0, 0, 0, 1];

/// `BPF_F_TUNINFO_IPV6` for IPv6, with which helpers read and write the tunnel's addresses, and 0 for IPv4.
fn family_flag(family: Family) -> u8 {
    match family {
        Family::V4 => 0,
        Family::V6 => 1,
    }
}

/// What the programs know of a peer, by its hardware address and the family of its underlay address. In the map it is nine numbers of 64
/// bits, in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct KnownPeer {
    /// Its host's address as the kernel has it in the tunnel's description; or the index of the [`DEVICE`].
    address: [u64; 2],
    /// Packets on the wire, their bytes, and what they were inside this host.
    sent: [u64; 3],
    received: [u64; 3],
    /// Packets that another host has sent in its name.
    spoofed: u64,
}

const ADDRESS: i16 = 0;
const SENT: i16 = 16;
const RECEIVED: i16 = 40;
const SPOOFED: i16 = 64;

/// An address as in `struct bpf_tunnel_key`: IPv4 as a number in the first four bytes, IPv6 in network order.
fn in_tunnel(address: IpAddr) -> [u8; 16] {
    let mut bytes = [0; 16];
    match address {
        IpAddr::V4(ip) => bytes[..4].copy_from_slice(&u32::from(ip).to_ne_bytes()),
        IpAddr::V6(ip) => bytes = ip.octets(),
    }
    bytes
}

impl KnownPeer {
    fn at(address: IpAddr) -> Self {
        let bytes = in_tunnel(address);
        let half = |at: usize| u64::from_ne_bytes(std::array::from_fn(|n| bytes[at + n]));
        Self { address: [half(0), half(8)], ..Self::default() }
    }

    fn to_numbers(self) -> PeerNumbers {
        let mut numbers = [0; 9];
        numbers[..2].copy_from_slice(&self.address);
        numbers[2..5].copy_from_slice(&self.sent);
        numbers[5..8].copy_from_slice(&self.received);
        numbers[8] = self.spoofed;
        numbers
    }

    fn of_numbers(numbers: PeerNumbers) -> Self {
        let three = |at: usize| std::array::from_fn(|n| numbers[at + n]);
        Self { address: [numbers[0], numbers[1]], sent: three(2), received: three(5), spoofed: numbers[8] }
    }
}

/// What the programs of a network's devices know together. The first of them makes it.
#[derive(Debug, Default)]
pub struct PeerMap(Mutex<Option<Arc<Peers>>>);

impl PeerMap {
    fn get(&self) -> io::Result<Arc<Peers>> {
        let mut made = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(peers) = &*made {
            return Ok(Arc::clone(peers));
        }
        let peers = Arc::new(Peers::create(PEERS)?);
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
    family: Family,
    known: Arc<Peers>,
    peers: BTreeMap<Subnet, Counted>,
    leaving: OwnedFd,
    arriving: OwnedFd,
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
    /// The kernel does not let us, or is too old: Linux 5.1 to count, 6.0 to carry.
    pub fn load(job: ProgramJob, local: IpAddr, map: &PeerMap) -> io::Result<Self> {
        let (family, known) = (Family::of(local), map.get()?);
        for address in [NOBODY, GROUP] {
            known.set(key(address, family), KnownPeer::default().to_numbers())?;
        }
        let leaving = load(Purpose::Tunnel, &leave(known.as_fd(), job, local))?;
        let arriving = load(Purpose::Tunnel, &arrive(known.as_fd(), job, family))?;
        let tunnel = Self { family, known, peers: BTreeMap::new(), leaving, arriving };
        tunnel.test()?;
        Ok(tunnel)
    }

    /// Has the first program look at a frame that is not sent.
    fn test(&self) -> io::Result<()> {
        let mac = [2, 0, 0, 0, 0, 2];
        self.known.set(key(mac, self.family), KnownPeer::default().to_numbers())?;
        let frame = [&mac[..], &[2, 0, 0, 0, 0, 1, 8, 0, 0x45], &[0; 59]].concat();
        let tried = try_out(self.leaving.as_fd(), &frame, &mut vec![0; frame.len()]);
        self.known.remove(key(mac, self.family))?;
        match tried? {
            (GOES_ON, _) => Ok(()),
            _ => Err(io::Error::other("the kernel is older than Linux 6.0")),
        }
    }

    /// The programs for what leaves by the device of this index, and for what comes in by it. The other family's program passes its packets
    /// to that device from now on.
    ///
    /// # Errors
    /// The kernel has no memory, or this process too many open files.
    pub fn programs_for(&self, device: u32) -> io::Result<[OwnedFd; 2]> {
        let device = KnownPeer { address: [device.into(), 0], ..KnownPeer::default() };
        self.known.set(key(DEVICE, self.family), device.to_numbers())?;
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
            let _ = self.known.remove(key(mac.octets(), self.family));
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
        self.known_of(peer.mac.octets()).address == KnownPeer::at(peer.public_ip).address
    }

    fn set(&self, peer: &VxlanPeer) -> io::Result<()> {
        self.known.set(key(peer.mac.octets(), self.family), KnownPeer::at(peer.public_ip).to_numbers())
    }

    /// What there is at this address; nothing if nobody has it.
    fn known_of(&self, mac: [u8; 6]) -> KnownPeer {
        self.known.get(key(mac, self.family)).map(KnownPeer::of_numbers).unwrap_or_default()
    }

    fn counted(&self, Counted { peer, before }: &Counted) -> PeerSnapshot {
        let known = self.known_of(peer.mac.octets());
        PeerSnapshot {
            sent_frames: before.sent_frames + known.sent[0],
            sent_bytes: before.sent_bytes + known.sent[1],
            received_frames: before.received_frames + known.received[0],
            received_bytes: before.received_bytes + known.received[1],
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
            for (sum, [frames, bytes, super_frames]) in sum.iter_mut().zip([known.sent, known.received]) {
                sum.add(&TrafficSnapshot { frames, super_frames, bytes });
            }
        }
        sum
    }

    pub fn dropped(&self) -> Dropped {
        let [nobody, group] = [NOBODY, GROUP].map(|address| self.known_of(address));
        let spoofed = self.peers.values().map(|known| self.counted(known).dropped);
        Dropped {
            unknown_destination: nobody.sent[0],
            flood: group.sent[0],
            unknown_source: nobody.received[0] + group.received[0],
            spoofed_source: spoofed.sum(),
        }
    }
}

/// [`GO_ON`] as the kernel returns it.
const GOES_ON: u32 = u32::MAX;

/// A key of the map, as the programs put it together on the stack.
fn key(mac: [u8; 6], family: Family) -> [u8; 8] {
    let mut key = [0; 8];
    key[..6].copy_from_slice(&mac);
    key[6] = family_flag(family);
    key
}

const KEY: i16 = -8;
/// Where the family is in it.
const FAMILY: i16 = KEY + 6;
/// `struct bpf_tunnel_key` on the stack, below the key: VNI and the other host's address; type of service, time to live and flow label, all 0
/// for the kernel's choice; this host's address.
const TUNNEL: i16 = KEY - 44;
const REMOTE: i16 = TUNNEL + 4;
const TUNNEL_BYTES: i32 = 44;
/// `BPF_F_ZERO_CSUM_TX`. The kernel's devices take no IPv6 packets without a checksum.
const WITHOUT_CHECKSUM: i32 = 2;

/// `BPF_F_INGRESS`.
const AS_IF_IT_ARRIVED: i32 = 1;

/// For what leaves: says where the tunnel ends, or drops what is for nobody.
fn leave(peers: BorrowedFd<'_>, job: ProgramJob, local: IpAddr) -> Vec<Instruction> {
    let mut program = BpfAssembler::default();
    let (nobody, drop, go_on) = (program.label(), program.label(), program.label());
    let family = family_flag(Family::of(local));
    program.math_with(Math::Set, R6, R1).math(Math::Set, R7, family.into());
    find(&mut program, peers, 0, nobody, go_on);
    if let ProgramJob::Carry { vni, .. } = job {
        let mut description = [0; TUNNEL_BYTES as usize];
        description[..4].copy_from_slice(&vni.get().to_ne_bytes());
        description[28..].copy_from_slice(&in_tunnel(local));
        program.store_bytes(TUNNEL, &description);
        for half in [0, 8] {
            program.load(Size::Double, R2, R8, ADDRESS + half).store(Size::Double, STACK, REMOTE + half, R2);
        }
        let flags = if local.is_ipv4() { WITHOUT_CHECKSUM } else { family.into() };
        program.math(Math::Set, R4, flags).tunnel(helper::SET_TUNNEL).jump(If::Differs, R0, 0, drop);
    }
    count(&mut program, SENT, packet::WIRE_BYTES);
    program.jump_always(go_on).here(nobody);
    if job != ProgramJob::Count {
        refuse(&mut program, peers, SENT, drop);
    }
    program.here(go_on).math(Math::Set, R0, GO_ON).exit();
    program.finish()
}

/// For what arrives: drops it if the peer in whose name it comes has not sent it. Passes it to the other device if it belongs there.
fn arrive(peers: BorrowedFd<'_>, job: ProgramJob, family: Family) -> Vec<Instruction> {
    let mut program = BpfAssembler::default();
    let [nobody, drop, go_on, found, accepted, lost] = std::array::from_fn(|_| program.label());
    let other = if family == Family::V4 { Family::V6 } else { Family::V4 };
    let [own_flag, other_flag] = [family, other].map(|family| i32::from(family_flag(family)));
    program.math_with(Math::Set, R6, R1).math(Math::Set, R7, own_flag);
    if job != ProgramJob::Count {
        program
            .store_bytes(TUNNEL, &[0; TUNNEL_BYTES as usize])
            .math_with(Math::Set, R4, R7)
            .tunnel(helper::TUNNEL)
            .jump(If::Equal, R0, 0, found)
            .math(Math::Set, R7, other_flag)
            .math_with(Math::Set, R4, R7)
            .tunnel(helper::TUNNEL)
            // It has come through no tunnel, but from the other device, whose program has checked it.
            .jump(If::Differs, R0, 0, go_on)
            .here(found);
    }
    find(&mut program, peers, 6, nobody, go_on);
    let is_checked = matches!(job, ProgramJob::Carry { source_check: true, .. });
    if is_checked {
        let [is_right, spoofed] = std::array::from_fn(|_| program.label());
        program
            .load(Size::Double, R2, STACK, REMOTE)
            .load(Size::Double, R3, R8, ADDRESS)
            .jump_with(If::Differs, R2, R3, spoofed)
            .load(Size::Double, R2, STACK, REMOTE + 8)
            .load(Size::Double, R3, R8, ADDRESS + 8)
            .jump_with(If::Equal, R2, R3, is_right)
            .here(spoofed)
            .math(Math::Set, R2, 1)
            .count(R8, SPOOFED, R2)
            .jump_always(drop)
            .here(is_right);
    }
    // What there is on the wire has not been worked out for these.
    count(&mut program, RECEIVED, packet::LENGTH);
    program.jump_always(accepted).here(nobody);
    if is_checked {
        refuse(&mut program, peers, RECEIVED, drop);
    }
    program.here(accepted);
    if job != ProgramJob::Count {
        program
            .jump(If::Equal, R7, own_flag, go_on)
            .store_bytes(KEY, &key(DEVICE, other))
            .look_up(peers, KEY, lost)
            .load(Size::Word, R1, R0, ADDRESS)
            .math(Math::Set, R2, AS_IF_IT_ARRIVED)
            .call(helper::REDIRECT)
            .exit()
            .here(lost)
            .math(Math::Set, R0, DROP)
            .exit();
    }
    program.here(go_on).math(Math::Set, R0, GO_ON).exit();
    program.finish()
}

/// Looks up the peer whose hardware address is at this offset of the frame.
fn find(program: &mut BpfAssembler, peers: BorrowedFd<'_>, at: i32, nobody: Label, go_on: Label) {
    program
        .store_number(Size::Double, STACK, KEY, 0)
        .store(Size::Byte, STACK, FAMILY, R7)
        .math(Math::Set, R2, at)
        .read(KEY, 6, go_on)
        .look_up(peers, KEY, nobody)
        .math_with(Math::Set, R8, R0);
}

/// Adds the packet to the counts at this place of what register 8 has.
fn count(program: &mut BpfAssembler, place: i16, length: i16) {
    let is_counted = program.label();
    program
        .load(Size::Word, R2, R6, packet::SEGMENTS)
        .jump(If::Differs, R2, 0, is_counted)
        .math(Math::Set, R2, 1)
        .here(is_counted)
        .count(R8, place, R2)
        .load(Size::Word, R2, R6, length)
        .count(R8, place + 8, R2)
        .math(Math::Set, R2, 1)
        .count(R8, place + 16, R2);
}

/// Drops a packet of nobody, and counts it.
fn refuse(program: &mut BpfAssembler, peers: BorrowedFd<'_>, place: i16, drop: Label) {
    program
        .load(Size::Byte, R2, STACK, KEY)
        .math(Math::And, R2, 1)
        .store_number(Size::Double, STACK, KEY, 0)
        .store(Size::Byte, STACK, KEY, R2)
        .store(Size::Byte, STACK, FAMILY, R7)
        .look_up(peers, KEY, drop)
        .math(Math::Set, R2, 1)
        .count(R0, place, R2)
        .here(drop)
        .math(Math::Set, R0, DROP)
        .exit();
}

impl BpfAssembler {
    /// Calls a helper with the packet, the tunnel's description, and the flags in register 4.
    fn tunnel(&mut self, helper: i32) -> &mut Self {
        self.math_with(Math::Set, R1, R6)
            .math_with(Math::Set, R2, STACK)
            .math(Math::Add, R2, TUNNEL.into())
            .math(Math::Set, R3, TUNNEL_BYTES)
            .call(helper)
    }

    /// Writes bytes to this place of the stack, four at a time.
    fn store_bytes(&mut self, at: i16, bytes: &[u8]) -> &mut Self {
        for (at, word) in (at..).step_by(4).zip(bytes.as_chunks().0) {
            self.store_number(Size::Word, STACK, at, i32::from_ne_bytes(*word));
        }
        self
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// This host, in either address family.
    const HOSTS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

    fn load(job: ProgramJob, local: &str, map: &PeerMap) -> Tunnel {
        let loaded = Tunnel::load(job, local.parse().unwrap(), map);
        loaded.expect("BPF (these tests need root, and Linux 6.0)")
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

    /// `overlay/tests/linux/rust_datapath.rs` has those that arrive, because they need a tunnel.
    #[test]
    fn only_peers_get_packets_from_the_device_of_their_family() {
        let (job, map) = (ProgramJob::Carry { vni: Vni::DEFAULT, source_check: true }, PeerMap::default());
        let mut halves = HOSTS.map(|local| load(job, local, &map));
        for (half, (local, last)) in halves.iter_mut().zip(HOSTS.into_iter().zip([7, 8])) {
            half.update(&[peer(local, last)].into()).unwrap();
        }
        let (drop, seven_and_eight) = (DROP.cast_unsigned(), [[7, 1], [8, 1]]);
        let sent = halves.each_ref().map(|half| seven_and_eight.map(|ends| run(&half.leaving, ends)));
        assert_eq!(sent, [[GOES_ON, drop], [drop, GOES_ON]]);
        assert_eq!(halves.each_ref().map(|half| half.dropped().unknown_destination), [1, 1]);
    }
}
