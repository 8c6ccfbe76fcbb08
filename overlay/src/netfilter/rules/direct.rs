//! Defines the nftables table of `StrictDirectRouting`. This module performs no I/O.
//!
//! Other rules recognize the overlay's packets by the tunnel device. Directly routed packets share the uplink
//! with the LAN, so they need two rules of their own:
//!
//! - A packet from the overlay's range must have the MAC address of a peer. Otherwise any machine in the LAN
//!   could pass network isolation by using a container's address.
//! - A packet to a peer's subnet keeps its source address, which podman would masquerade.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

use nix::libc::ARPHRD_ETHER;
use overlay_types::{Family, Subnet};

use crate::host::kernel::neighbours::Mac;
use crate::host::kernel::nftables::expression::Expression::{Count, Drop, In, Is, KeepSource, NotIn};
use crate::host::kernel::nftables::expression::{Field, bytes, interface_name, is_in};
use crate::host::kernel::nftables::intervals::boundaries;
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

/// The check runs before conntrack, so that a spoofed packet cannot change a connection's state.
const CHECK_PRIORITY: i32 = -250;
/// Masquerading rules have the priority 100.
const NAT_PRIORITY: i32 = 99;
const HOSTS: &str = "hosts";

/// The peers that this host reaches without the tunnel.
#[derive(Debug, Default)]
pub(crate) struct DirectPeers {
    /// The underlay address of each subnet's host.
    pub hosts: BTreeMap<Subnet, IpAddr>,
    /// The last known MAC addresses of these hosts. A host's packets are dropped until it has one.
    pub macs: BTreeMap<IpAddr, BTreeSet<Mac>>,
}

impl DirectPeers {
    /// Returns whether `host` is one of these peers, and is not known to have this MAC address.
    pub(crate) fn is_new(&self, host: IpAddr, mac: Mac) -> bool {
        self.hosts.values().any(|peer| *peer == host)
            && self.macs.get(&host).is_none_or(|macs| !macs.contains(&mac))
    }

    /// Returns the table that checks the packets with a source address in `checked`.
    pub(crate) fn layout(&self, own: Subnet, checked: &[Subnet], uplink: &str) -> Layout {
        let family = own.family();
        let mut layout = Layout::default();

        let checked = add_set(&mut layout, family, checked.iter());
        layout.set(HOSTS, &[Field::SourceMac], self.macs.values().flatten().map(|mac| mac.to_vec()));

        layout
            .base_chain("check", Hook::Prerouting, CHECK_PRIORITY)
            .rule([
                Is(Field::InputInterface, interface_name(uplink)),
                In(vec![Field::Source(family)], &checked),
                Is(Field::InputType, ARPHRD_ETHER.to_ne_bytes().to_vec()),
                NotIn(vec![Field::SourceMac], HOSTS),
                Count(0),
                Drop,
            ])
            .comment("spoofed_source");

        let routed = add_set(&mut layout, family, self.hosts.keys());
        layout.base_chain("keep_source", Hook::SourceNat, NAT_PRIORITY).rule([
            is_in(Field::Source(family), own),
            In(vec![Field::Destination(family)], &routed),
            KeepSource(family),
        ]);
        layout
    }
}

/// Adds a set of subnets, and returns its name, which depends on its contents.
pub(super) fn add_set<'a>(
    layout: &mut Layout,
    family: Family,
    subnets: impl Iterator<Item = &'a Subnet>,
) -> String {
    let boundaries = boundaries(family, subnets.map(|subnet| (subnet.base(), subnet.last())).collect());
    let mut hasher = DefaultHasher::new();
    boundaries.hash(&mut hasher);

    let name = format!("subnets_{:x}", hasher.finish());
    layout.interval_set(&name, Field::Source(family), boundaries.into_iter().map(bytes));
    name
}
