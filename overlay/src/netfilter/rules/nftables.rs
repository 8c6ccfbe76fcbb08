//! Builds the nftables table with the forwarding and masquerading rules, for hosts on which overlayd does not
//! use `iptables` for them.

use overlay_types::{Family, Vni};

use super::FirewallConfig;
use super::rule::add_rules;
use super::unmasqueraded::Unmasqueraded;
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

/// Returns the name that `nft` uses for an address family.
pub(crate) fn family(family: Family) -> &'static str {
    if family == Family::V4 { "ip" } else { "ip6" }
}

/// Returns the table's name. The default network uses the same name as newer flannel releases, and other
/// networks append their VNI.
pub(crate) fn name(FirewallConfig { network, vni, .. }: &FirewallConfig) -> String {
    let name = if network.family() == Family::V4 { "flannel-ipv4" } else { "flannel-ipv6" };
    if *vni == Vni::DEFAULT { name.to_owned() } else { format!("{name}-{vni}") }
}

pub(crate) fn layout(wanted: &FirewallConfig, unmasqueraded: &Unmasqueraded) -> Layout {
    let mut layout = Layout::default();
    if wanted.ip_masq {
        let rules = unmasqueraded.exceptions(wanted).chain(wanted.masquerade());
        add_rules(layout.base_chain("postrtg", Hook::SourceNat, 100), rules);
    }
    if wanted.forward {
        add_rules(layout.base_chain("forward", Hook::Forward, 0), wanted.accept());
    }
    layout
}
