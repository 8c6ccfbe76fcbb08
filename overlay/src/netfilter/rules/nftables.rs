//! Builds the nftables table with the forwarding and masquerading rules, for hosts on which overlayd uses
//! `nft` instead of `iptables`.

use overlay_types::{Family, Vni};

use super::FirewallConfig;
pub(crate) use super::rule::nft_family as family;
use super::table::{Chain, Table};

/// Builds the table of one overlay network. The default network uses the same table name as newer flannel
/// releases, and other networks append their VNI.
pub(crate) fn table(wanted: &FirewallConfig) -> Table {
    let family = wanted.network.family();
    let vni = wanted.vni;
    let name = if family == Family::V4 { "flannel-ipv4" } else { "flannel-ipv6" };
    let name = if vni == Vni::DEFAULT { name.to_owned() } else { format!("{name}-{vni}") };
    let nat = Chain { kind: "nat", ..Chain::filter("postrtg", "postrouting", 100, wanted.masquerade()) };
    let forward = Chain::filter("forward", "forward", 0, wanted.accept());
    let chains = wanted.ip_masq.then_some(nat).into_iter().chain(wanted.forward.then_some(forward));
    Table { family, name, chains: chains.collect() }
}
