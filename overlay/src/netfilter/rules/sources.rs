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
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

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
    pub(crate) fn layout(&self) -> Layout {
        let port = self.port.to_be_bytes().to_vec();
        let vni = self.vni.get().to_be_bytes()[1..].to_vec();
        let mut layout = peer_sets(self.family, &self.peers);
        add_enforcement(&mut layout, port.clone());
        layout
            .base_chain("input", Hook::Input, PRIORITY)
            .rule([IsUdp, Is(Field::DestinationPort, port), Goto("check")])
            .comment("the tunnel");

        // The rules are an allowlist. IPv6 is reassembled only after this hook, so a first fragment that ends
        // before the VNI or the MAC would evade a rule that matches the packets to drop.
        let check = layout.chain("check");
        check.rule([In(sender(self.family), PEERS), Accept]).comment("a peer");
        check.rule([IsNot(Field::Vni, vni), Accept]).comment("another network");
        if self.family == Family::V6 {
            // Later fragments have no UDP header, but the kernel may read their payload as a port.
            check.rule([IsLaterFragment, Accept]).comment("the first fragment decides");
        }
        check
            .rule([IsUdp, NotIn(vec![Field::DestinationPort], ENFORCED), Accept])
            .comment("overlayd is gone");
        check.rule([In(vec![Field::InnerSourceMac], VTEPS), Goto(SPOOFED)]).comment("in the name of a peer");
        check.rule([Count(0), Drop]).comment("unknown_source");
        layout.chain(SPOOFED).rule([Count(0), Drop]).comment("spoofed_source");
        layout
    }
}

fn sender(family: Family) -> Vec<Field> {
    vec![Field::Source(family), Field::InnerSourceMac]
}

/// Returns only the sets that list these peers.
pub(crate) fn peer_sets(family: Family, peers: &BTreeSet<VxlanPeer>) -> Layout {
    let mut layout = Layout::default();
    layout.set(PEERS, &sender(family), peers.iter().map(peer_key));
    layout.counting_set(VTEPS, Field::InnerSourceMac, peers.iter().map(mac_key));
    layout
}

/// Returns only the set that restarts the enforcement timeout.
pub(crate) fn enforcement(port: Vec<u8>) -> Layout {
    let mut layout = Layout::default();
    add_enforcement(&mut layout, port);
    layout
}

fn add_enforcement(layout: &mut Layout, port: Vec<u8>) {
    layout.expiring_set(ENFORCED, &[Field::DestinationPort], [(port, ENFORCEMENT_TTL)]);
}

/// A peer's key in [`VTEPS`].
fn mac_key(peer: &VxlanPeer) -> Vec<u8> {
    peer.mac.octets().to_vec()
}

/// A peer's key in [`PEERS`].
fn peer_key(peer: &VxlanPeer) -> Vec<u8> {
    [&Octets::of(peer.public_ip)[..], &peer.mac.octets(), &[0; 2]].concat()
}

/// The reverse of [`peer_key`].
pub(crate) fn peer_of(key: &[u8]) -> Option<VxlanPeer> {
    let (address, [mac @ .., _, _]) = key.split_last_chunk::<8>()?;
    let ipv6 = |_| <[u8; 16]>::try_from(address).map(Into::into);
    let public_ip = <[u8; 4]>::try_from(address).map(Into::into).or_else(ipv6).ok()?;
    Some(VxlanPeer { mac: (*mac).try_into().ok()?, public_ip })
}
