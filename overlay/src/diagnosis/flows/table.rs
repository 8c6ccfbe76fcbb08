//! Builds the nftables table that exists while somebody watches. It drops nothing, and marks a sample of the
//! first packets for tracing, because conntrack never announces a connection that a rule drops. This module
//! performs no I/O.

use overlay_api::wire::mesh::PORT as PROBE_PORT;
use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Subnet, Vni};

use crate::host::kernel::nftables::FLOWS;
use crate::host::kernel::nftables::expression::Expression::{
    Accept, Count, Goto, Has, Is, IsUdp, Limit, LimitBy, Trace,
};
use crate::host::kernel::nftables::expression::{Field, Rate, is_in, is_new};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;
use crate::host::kernel::traced::RuleId;
use crate::isolation::{is_family, named};

/// The chain that marks packets.
pub(super) const SAMPLE: &str = "sample";
/// The chain for marked packets that conntrack ignores.
const UNTRACKED: &str = "untracked";
/// The comment of the rule that counts the first packets beyond the limits.
pub(super) const SKIPPED: &str = "skipped";

/// The limit for each client, server and port, so that a busy pair cannot hide a rare failure.
const RATE_PER_FLOW: Rate = Rate { per_second: 2, burst: 20 };
/// The limit for the host. A traced packet causes an event for each rule that it matches.
const RATE: Rate = Rate { per_second: 200, burst: 400 };

/// A SYN is recognized without conntrack, and so before the `raw` table can drop it.
const BEFORE_RAW: i32 = -350;
/// This priority lies between those of conntrack and DNAT.
const AFTER_CONNTRACK: i32 = -190;

const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;
/// The `untracked` bit of `ct state`.
const IS_UNTRACKED: u32 = 0x40;
/// The `IPS_CONFIRMED` bit of `ct status`, which only the first packet of a flow lacks.
const IS_CONFIRMED: u32 = 0x08;

pub(super) fn name(vni: Vni) -> String {
    format!("{FLOWS}{vni}")
}

/// Returns whether this is a rule that marks a first packet.
pub(crate) fn is_sample(rule: &RuleId) -> bool {
    rule.table.starts_with(FLOWS) && rule.chain == SAMPLE
}

pub(super) fn is_untracked(rule: &RuleId) -> bool {
    rule.table.starts_with(FLOWS) && rule.chain == UNTRACKED
}

pub(super) fn layout(networks: &[Subnet]) -> Layout {
    let mut layout = Layout::default();
    add_hooks(&mut layout);

    for port in [Field::SourcePort, Field::DestinationPort] {
        layout.chain("first").rule([Is(port, PROBE_PORT.to_be_bytes().to_vec()), Accept]);
    }
    for network in networks {
        let family = network.family();
        let ends = [Field::Source(family), Field::Destination(family)];
        for end in ends {
            layout.chain("first").rule([is_family(family), is_in(end, *network), Goto(SAMPLE)]);
        }

        let meter = named("flows", family);
        let key = vec![ends[0], ends[1], Field::DestinationPort];
        layout.meter(&meter, &key);
        let limit = LimitBy(key, &meter, RATE_PER_FLOW);
        layout.chain(SAMPLE).rule([is_family(family), limit, Limit(RATE), Trace, Accept]);
    }
    layout.chain(SAMPLE).rule([Count(0)]).comment(SKIPPED);
    layout
}

/// Adds the base chains, which pass the first packet of each connection to the chain `first`.
fn add_hooks(layout: &mut Layout) {
    let has = |field, bits: u32| Has(field, bits.to_ne_bytes().to_vec());
    let is_tcp = || Is(Field::Protocol, vec![Protocol::Tcp as u8]);
    let has_flag = |flag| Has(Field::TcpFlags, vec![flag]);

    layout
        .base_chain("syns", Hook::Prerouting, BEFORE_RAW)
        .rule([is_tcp(), has_flag(TCP_ACK), Accept])
        .rule([is_tcp(), has_flag(TCP_SYN), Goto("first")]);
    layout
        .base_chain("datagrams", Hook::Prerouting, AFTER_CONNTRACK)
        .rule([has(Field::Status, IS_CONFIRMED), Accept])
        .rule([is_new(), IsUdp, Goto("first")])
        .rule([has(Field::State, IS_UNTRACKED), Goto(UNTRACKED)]);
    layout.chain(UNTRACKED).rule([Accept]);
    layout
        .base_chain("output", Hook::Output, AFTER_CONNTRACK)
        .rule([has(Field::Status, IS_CONFIRMED), Accept])
        .rule([is_new(), IsUdp, Goto("first")])
        .rule([is_new(), is_tcp(), has_flag(TCP_SYN), Goto("first")]);
}
