//! The nftables table that resets the TCP connections of some clients to some addresses, and all attempts to
//! connect to closed addresses.
//!
//! Its elements expire in the kernel, so nothing stays blocked if overlayd stops. This module performs no
//! I/O.

use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Family, Vni};

use crate::host::kernel::nftables::ISOLATION;
use crate::host::kernel::nftables::expression::Expression::{Accept, Has, In, Is, Reset};
use crate::host::kernel::nftables::expression::{Field, bytes, has_destination_nat};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;
use crate::isolation::tables::{is_family, named};

/// The chains run before the host's firewall, which may drop the packets as invalid.
const PRIORITY: i32 = -10;
const SYN: u8 = 2;

/// The addresses of a client and of a server.
pub(super) type Pair = [IpAddr; 2];

pub(super) fn name(vni: Vni) -> String {
    format!("{ISOLATION}vacated-{vni}")
}

/// Returns the table for the refused pairs and the closed addresses. Each comes with its remaining time.
pub(super) fn layout(refused: &[(Pair, Duration)], closed: &[(IpAddr, Duration)]) -> Layout {
    let mut layout = Layout::default();
    let hooks = [("forward", Hook::Forward), ("output", Hook::Output)];
    for (name, hook) in hooks {
        let chain = layout.base_chain(name, hook, PRIORITY);
        chain.rule([has_destination_nat(), Accept]).comment("a service address");
        chain.rule([Is(Field::Direction, vec![1]), Accept]).comment("a reply");
    }

    for family in Family::ALL {
        let (from, to) = (Field::Source(family), Field::Destination(family));
        let (refused_set, closed_set) = (named("refused", family), named("closed", family));
        let pairs = refused.iter().filter(|([client, _], _)| Family::of(*client) == family);
        let addresses = closed.iter().filter(|(address, _)| Family::of(*address) == family);
        layout.expiring_set(
            &refused_set,
            &[from, to],
            pairs.map(|(pair, time)| (pair.map(bytes).concat(), *time)),
        );
        layout.expiring_set(&closed_set, &[to], addresses.map(|(address, time)| (bytes(*address), *time)));

        let is_tcp = [is_family(family), Is(Field::Protocol, vec![Protocol::Tcp as u8])];
        let refuse = [In(vec![from, to], &refused_set), Reset];
        let close = [Has(Field::TcpFlags, vec![SYN]), In(vec![to], &closed_set), Reset];
        for (name, _) in hooks {
            let chain = layout.chain(name);
            chain.rule([&is_tcp[..], &refuse].concat()).comment("the client expects an earlier container");
            chain.rule([&is_tcp[..], &close].concat()).comment("the container is gone");
        }
    }
    layout
}
