//! Defines the nftables table of `PublishedPortsOnly`. This module performs no I/O.
//!
//! flannel's FORWARD rules accept every packet to a container, so any machine with a route to the overlay can
//! reach unpublished ports. This table drops such packets before DNAT. Those for a published port still have
//! the host's address then, and pass.

use std::collections::BTreeMap;
use std::iter::once;
use std::net::IpAddr;

use overlay_api::host_networks::is_overlay_device;
use overlay_types::{Family, Subnet};

use super::FirewallConfig;
use super::direct::add_set;
use crate::host::kernel::nftables::expression::Expression::{self, Accept, Count, Drop, Has, In, Is, NotIn};
use crate::host::kernel::nftables::expression::{Field, bytes, interface_name};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

pub(crate) const TABLE_PREFIX: &str = "overlayd-unpublished-";
/// After conntrack (-200), and before DNAT (-100).
const PRIORITY: i32 = -140;
/// The conntrack states `established` and `related`.
const IS_KNOWN: u32 = 0b110;
/// How the names of the container runtimes' bridges begin.
const BRIDGE_PREFIXES: [&str; 4] = ["br-", "cni", "docker", "podman"];
const HOSTS: &str = "hosts";

/// Returns the table. `peers` has the underlay address of each other subnet's host. `shares_range` says
/// whether other machines have addresses in the overlay's range.
pub(crate) fn layout(
    config: &FirewallConfig,
    uplink: &str,
    peers: &BTreeMap<Subnet, IpAddr>,
    shares_range: bool,
) -> Layout {
    let family = config.subnet.family();
    let (source, destination) = (Field::Source(family), Field::Destination(family));
    let has_tunnel = is_overlay_device(config.device.as_str());
    let routes_directly = !has_tunnel || config.uplink.is_some();

    let mut layout = Layout::default();
    let own = add_set(&mut layout, family, once(&config.subnet));
    let overlay = if shares_range {
        add_set(&mut layout, family, peers.keys().chain([&config.subnet]))
    } else {
        add_set(&mut layout, family, once(&config.network))
    };
    if routes_directly {
        let hosts = peers.values().copied().filter(|host| Family::of(*host) == family);
        layout.set(HOSTS, &[source], hosts.map(bytes));
    }

    let chain = layout.base_chain("check", Hook::Prerouting, PRIORITY);
    chain.rule([NotIn(vec![destination], &overlay), Accept]);
    chain.rule([Has(Field::State, IS_KNOWN.to_ne_bytes().to_vec()), Accept]);
    chain.rule([arrives_on("lo"), Accept]);
    if has_tunnel {
        chain.rule([arrives_on(config.device.as_str()), Accept]);
    }
    if routes_directly {
        chain.rule([In(vec![source], &overlay), Accept]).rule([In(vec![source], HOSTS), Accept]);
    }

    // The uplink may be a bridge too. What remains after it comes from this host's containers, or from
    // another network.
    chain.rule([arrives_on(uplink), Count(0), Drop]).comment("unpublished_port");
    chain.rule([In(vec![source], &own), Accept]);
    for prefix in BRIDGE_PREFIXES {
        chain.rule([Is(Field::InputInterface, prefix.into()), Accept]);
    }
    chain.rule([Count(0), Drop]).comment("unpublished_port");
    layout
}

fn arrives_on(interface: &str) -> Expression<'static> {
    Is(Field::InputInterface, interface_name(interface))
}
