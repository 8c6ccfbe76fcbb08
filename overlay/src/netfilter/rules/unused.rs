//! Defines the nftables table that keeps packets for unused addresses of the overlay from leaving by the
//! default route. This module performs no I/O.
//!
//! A blackhole route would be simpler, but machines behind that route may have addresses in the overlay's
//! range. The table therefore drops only forwarded packets for subnets that are known to have been leased. It
//! names the gateway, so it stays right when flanneld adds routes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_types::Subnet;

use super::direct::add_set;
use crate::host::kernel::nftables::expression::Expression::{Drop, In, Is};
use crate::host::kernel::nftables::expression::{Field, bytes, is_in};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

pub(crate) const TABLE_PREFIX: &str = "overlayd-unused-";
/// The chain runs after the host's firewall.
const PRIORITY: i32 = 20;

/// Returns the table of the host with the subnet `own`. `leased` has the subnets that other hosts have or
/// had.
pub(crate) fn layout(own: Subnet, leased: &BTreeSet<Subnet>, gateway: Option<IpAddr>) -> Option<Layout> {
    let family = own.family();
    let (from, to) = (Field::Source(family), Field::Destination(family));
    let by_default_route = Is(Field::NextHop(family), bytes(gateway?));

    let mut layout = Layout::default();
    let leased = add_set(&mut layout, family, leased.iter());
    layout
        .base_chain("forward", Hook::Forward, PRIORITY)
        .rule([by_default_route.clone(), is_in(to, own), Drop])
        .comment("no such container")
        // A machine that has taken over such an address may be the client of a published port.
        .rule([
            by_default_route,
            is_in(from, own),
            In(vec![to], &leased),
            Is(Field::Direction, vec![0]),
            Drop,
        ])
        .comment("no such host");
    Some(layout)
}
