//! Defines the nftables table of the source check: a VXLAN datagram of our network passes only if its outer
//! source address and its inner source MAC belong to the same lease. `docs/dev/overlay-firewall.md`
//! shows the table in `nft` syntax. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_types::{Family, Octets, Vni, VtepMac, VxlanPeer};

use crate::host::kernel::nftables::SOURCES;
use crate::host::kernel::nftables::expression::Expression::{
    Accept, Count, Drop, Goto, In, Is, IsLaterFragment, IsNot, IsUdp, NotIn,
};
use crate::host::kernel::nftables::expression::Field;
use crate::host::kernel::nftables::table::{Element, Hook, SetKind, TableChange};

/// The set of the peers' pairs of underlay address and VTEP MAC.
pub(crate) const PEERS: &str = "peers";
/// The set of the peers' VTEP MACs, each with a counter of the datagrams that spoofed it.
pub(crate) const VTEPS: &str = "vteps";
/// The set that holds the tunnel's port with a timeout. When that element expires, the table stops dropping.
pub(crate) const ENFORCED: &str = "enforced";

/// The chain that drops datagrams with a peer's MAC from another address.
pub(crate) const SPOOFED: &str = "spoofed";

/// How long the check stays enforced after its last renewal. It must expire because flanneld does not update
/// the table. After a switch to flanneld, it would otherwise drop the packets of every new host.
const ENFORCEMENT_TTL: Duration = Duration::from_secs(300);

/// The chain's priority. It runs after the host's firewall, so that it counts only datagrams that would have
/// been accepted.
const PRIORITY: i32 = 20;

/// Returns the table's name. The table is in the underlay's address family.
pub(crate) fn table_name(vni: Vni) -> String {
    format!("{SOURCES}{vni}")
}

/// Returns whether a saved ruleset contains this table in a form that no `nft` can load. Versions of `nft`
/// that do not support raw payload keys, such as Debian 11's, list it in that form.
pub(crate) fn has_unloadable_table(ruleset: &str, family: Family, vni: Vni) -> bool {
    let head = format!("table {} {} {{", if family == Family::V4 { "ip" } else { "ip6" }, table_name(vni));
    let table = ruleset.lines().skip_while(|line| line.trim() != head);
    table.take_while(|line| *line != "}").any(|line| line.ends_with("_addr . ether_addr"))
}

/// The datagrams that the check has dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Drops {
    pub unknown: u64,
    pub spoofed: u64,
    /// The number of spoofed datagrams for each current peer's MAC.
    pub spoofed_by_mac: BTreeMap<VtepMac, u64>,
}

/// A tunnel and the peers from which it accepts datagrams.
#[derive(Debug)]
pub(crate) struct Sources {
    pub family: Family,
    pub vni: Vni,
    pub port: u16,
    pub peers: BTreeSet<VxlanPeer>,
}

impl Sources {
    /// Returns the changes that replace the table, with counters that start at `drops`. Enforcement begins
    /// only with the last change.
    pub(crate) fn table(&self, drops: &Drops) -> Vec<TableChange<'static>> {
        let sender = || vec![Field::Source(self.family), Field::InnerSourceMac];
        let port = self.port.to_be_bytes().to_vec();
        let vni = self.vni.get().to_be_bytes()[1..].to_vec();
        let check = |comment, expressions| TableChange::Rule { chain: "check", expressions, comment };
        let to_tunnel = vec![IsUdp, Is(Field::DestinationPort, port.clone()), Goto("check")];
        let mut changes = vec![
            TableChange::Create,
            TableChange::Delete,
            TableChange::Create,
            TableChange::Set { name: PEERS, key: sender(), kind: SetKind::Plain },
            TableChange::Set { name: VTEPS, key: vec![Field::InnerSourceMac], kind: SetKind::WithCounters },
            TableChange::Set {
                name: ENFORCED,
                key: vec![Field::DestinationPort],
                kind: SetKind::WithTimeouts,
            },
            TableChange::Chain { name: "input", hook: Some((Hook::Input, PRIORITY)) },
            TableChange::Chain { name: "check", hook: None },
            TableChange::Chain { name: SPOOFED, hook: None },
            TableChange::Rule { chain: "input", expressions: to_tunnel, comment: "the tunnel" },
            // The rules are an allowlist. IPv6 is reassembled only after this hook, so a first fragment that
            // ends before the VNI or the MAC would evade a rule that matches the packets to drop.
            check("a peer", vec![In(sender(), PEERS), Accept]),
            check("another network", vec![IsNot(Field::Vni, vni), Accept]),
        ];
        if self.family == Family::V6 {
            // Later fragments have no UDP header, but the kernel may read their payload as a port.
            changes.push(check("the first fragment decides", vec![IsLaterFragment, Accept]));
        }
        changes.extend([
            check("overlayd is gone", vec![IsUdp, NotIn(vec![Field::DestinationPort], ENFORCED), Accept]),
            check("in the name of a peer", vec![In(vec![Field::InnerSourceMac], VTEPS), Goto(SPOOFED)]),
            check("unknown_source", vec![Count(drops.unknown), Drop]),
            TableChange::Rule {
                chain: SPOOFED,
                expressions: vec![Count(drops.spoofed), Drop],
                comment: "spoofed_source",
            },
        ]);
        changes.extend(additions(&self.peers, drops));
        changes.push(enforcement(port));
        changes
    }

    /// Returns the changes that update the sets from the peers in `before` to the current peers.
    pub(crate) fn changes_since(
        &self,
        before: &BTreeSet<VxlanPeer>,
        drops: &Drops,
    ) -> Vec<TableChange<'static>> {
        let macs = |peers: &BTreeSet<VxlanPeer>| peers.iter().map(mac_key).collect::<BTreeSet<_>>();
        let mut changes = vec![
            TableChange::Remove(PEERS, before.difference(&self.peers).map(peer_key).map(element).collect()),
            TableChange::Remove(
                VTEPS,
                (&macs(before) - &macs(&self.peers)).into_iter().map(element).collect(),
            ),
        ];
        changes.extend(additions(&(&self.peers - before), drops));
        changes
    }
}

/// Returns the changes that add peers to the sets. Existing elements are not affected.
pub(crate) fn additions(peers: &BTreeSet<VxlanPeer>, drops: &Drops) -> [TableChange<'static>; 2] {
    let counting = |peer: &VxlanPeer| {
        let packets = drops.spoofed_by_mac.get(&peer.mac).copied().unwrap_or(0);
        Element { packets: Some(packets), ..element(mac_key(peer)) }
    };
    [
        TableChange::Add(PEERS, peers.iter().map(peer_key).map(element).collect()),
        TableChange::Add(VTEPS, peers.iter().map(counting).collect()),
    ]
}

/// Returns the changes that restart the enforcement timeout. The set is flushed first, because older kernels
/// do not reset the timeout of an element that is added again.
pub(crate) fn renewal(port: Vec<u8>) -> [TableChange<'static>; 2] {
    [TableChange::FlushSet(ENFORCED), enforcement(port)]
}

fn enforcement(port: Vec<u8>) -> TableChange<'static> {
    TableChange::Add(ENFORCED, vec![Element { timeout: Some(ENFORCEMENT_TTL), ..element(port) }])
}

fn element(key: Vec<u8>) -> Element {
    Element { key, ..Element::default() }
}

/// A peer's key in [`VTEPS`].
pub(crate) fn mac_key(peer: &VxlanPeer) -> Vec<u8> {
    peer.mac.octets().to_vec()
}

/// A peer's key in [`PEERS`].
pub(crate) fn peer_key(peer: &VxlanPeer) -> Vec<u8> {
    [&Octets::of(peer.public_ip)[..], &peer.mac.octets(), &[0; 2]].concat()
}

/// The reverse of [`peer_key`].
pub(crate) fn peer_of(key: &[u8]) -> Option<VxlanPeer> {
    let (address, [mac @ .., _, _]) = key.split_last_chunk::<8>()?;
    let ipv6 = |_| <[u8; 16]>::try_from(address).map(Into::into);
    let public_ip = <[u8; 4]>::try_from(address).map(Into::into).or_else(ipv6).ok()?;
    Some(VxlanPeer { mac: (*mac).try_into().ok()?, public_ip })
}
