//! Translates the isolation [`Rules`] into the `bridge` table, which prevents spoofing by binding each
//! address to its bridge port. It also blocks the traffic that would bypass the `inet` table. This module
//! performs no I/O.

use overlay_api::wire::mesh::reach::{Protocol, Side};
use overlay_api::wire::mesh::{PORT as PROBE_PORT, PROBE_DEVICE_PREFIX};
use overlay_types::{Family, Subnet};

use super::rules::{Kind, Rules};
use super::tables::{NDP_TYPES, accept_icmpv6, keys, named};
use crate::host::kernel::bridge_endpoints::BridgeEndpoints;
use crate::host::kernel::nftables::expression::Expression::{
    Accept, Between, Drop, Goto, In, Is, IsNot, Jump, NotIn,
};
use crate::host::kernel::nftables::expression::{Field, bytes, interface_name, is_in, is_outside};
use crate::host::kernel::nftables::layout::{Chain, Layout};
use crate::host::kernel::nftables::table::Hook;

/// The bridge chains run before `br_netfilter`.
const BRIDGE_PRIORITY: i32 = -200;
/// The `EtherType` of ARP.
const ARP: [u8; 2] = [8, 6];
/// The ICMPv6 types of multicast listener reports.
const MLD_REPORT_TYPES: [u8; 2] = [131, 143];

/// Whether the packets between two ports of a bridge pass the `inet` table, which needs `br_netfilter`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BridgedTraffic {
    Filtered,
    /// The text has the cause and its fix.
    Unfiltered(String),
}

/// Builds the `bridge` table, which binds each container's addresses to its bridge ports.
pub(super) fn ports(
    rules: &Rules,
    networks: &[Subnet],
    endpoints: &BridgeEndpoints,
    bridged: &BridgedTraffic,
) -> Layout {
    let mut layout = Layout::default();
    let all = || {
        rules
            .local()
            .map(|address| (address, address))
            .chain(rules.aliases.iter().map(|(other, own)| (*other, *own)))
    };
    let bound = || all().filter_map(|(address, own)| Some((address, endpoints.by_address.get(&own)?)));
    layout.set("ports", &[Field::InputInterface], endpoints.ports.iter().map(interface_name));
    for (name, side, port) in [
        ("guarded", Side::Ingress, Field::OutputInterface),
        ("confined", Side::Egress, Field::InputInterface),
    ] {
        let with_guard = bound().filter(|(address, _)| rules.is_guarded(side, *address));
        let ports = with_guard.flat_map(|entry| &entry.1.ports);
        layout.set(name, &[Field::InputInterface], ports.map(interface_name));
        // Accept only traffic that the `inet` table evaluates, which excludes link-local addresses,
        // broadcasts and VLAN tags.
        let chain = layout.chain(name);
        for own in &rules.own {
            let family = own.family();
            let address =
                if side == Side::Ingress { Field::Destination(family) } else { Field::Source(family) };
            chain.rule([
                Is(Field::FrameType, ether_type(family)),
                is_in(address, *own),
                In(binding_key(rules.kind, port, address), &named("bound", family)),
                Accept,
            ]);
        }
        chain.rule([Is(Field::FrameType, ARP.to_vec()), Accept]);
        let is_ipv6 = Is(Field::FrameType, ether_type(Family::V6));
        accept_icmpv6(chain, &is_ipv6, NDP_TYPES);
        if side == Side::Egress {
            accept_icmpv6(chain, &is_ipv6, MLD_REPORT_TYPES);
        }
        chain.rule([Drop]);
    }
    for (own, network) in rules.own.iter().zip(networks) {
        let family = own.family();
        let from = Field::Source(family);
        let claimed = named("claimed", family);
        let bound_set = named("bound", family);
        layout.set(&claimed, &[from], keys(family, bound().map(|binding| binding.0)));
        let pairs =
            bound().filter(|binding| Family::of(binding.0) == family).flat_map(|(address, endpoint)| {
                endpoint.attachments.iter().map(move |(port, mac)| match rules.kind {
                    Kind::Containers => [&interface_name(port)[..], mac, &[0; 2], &bytes(address)].concat(),
                    Kind::Pods => [interface_name(port), bytes(address)].concat(),
                })
            });
        layout.set(&bound_set, &binding_key(rules.kind, Field::InputInterface, from), pairs);
        let is_ip = Is(Field::PacketType, ether_type(family));
        let drop_spoofed = |port, address| {
            [In(vec![address], &claimed), NotIn(binding_key(rules.kind, port, address), &bound_set), Drop]
        };
        // Nearly all packets match their container's binding. One set lookup accepts them, and skips the
        // rules below.
        let accept_bound = |port, address| {
            [
                Is(Field::FrameType, ether_type(family)),
                is_in(address, *own),
                In(binding_key(rules.kind, port, address), &bound_set),
                Accept,
            ]
        };
        let postrouting = layout.base_chain("postrouting", Hook::Postrouting, BRIDGE_PRIORITY);
        postrouting.rule(accept_bound(Field::OutputInterface, Field::Destination(family)));
        postrouting.rule(
            [is_ip.clone()]
                .into_iter()
                .chain(drop_spoofed(Field::OutputInterface, Field::Destination(family))),
        );
        let prerouting = layout.base_chain("prerouting", Hook::Prerouting, BRIDGE_PRIORITY);
        prerouting.rule(accept_bound(Field::InputInterface, from));
        accept_announcements(prerouting, *own);
        prerouting
            .rule([is_ip.clone()].into_iter().chain(drop_spoofed(Field::InputInterface, from)))
            .comment("a neighbour's address");
        if family == Family::V4 {
            prerouting.rule(
                [Is(Field::PacketType, ARP.to_vec())]
                    .into_iter()
                    .chain(drop_spoofed(Field::InputInterface, Field::ArpSender)),
            );
        }
        let is_foreign = [is_in(from, *network), is_outside(from, *own)];
        let from_port = [is_ip, In(vec![Field::InputInterface], "ports")];
        prerouting
            .rule(from_port.into_iter().chain(is_foreign).chain([Drop]))
            .comment("another host's address");
    }
    layout.chain("prerouting").rule([In(vec![Field::InputInterface], "confined"), Goto("confined")]);
    guard_bridged_traffic(&mut layout, rules, bridged);
    layout
}

/// Adds the rules for the packets between two ports of a bridge.
fn guard_bridged_traffic(layout: &mut Layout, rules: &Rules, bridged: &BridgedTraffic) {
    if *bridged != BridgedTraffic::Filtered {
        block_unfiltered_traffic(layout, rules);
    }
    let forward = layout.base_chain("forward", Hook::Forward, BRIDGE_PRIORITY);
    forward.rule([In(vec![Field::OutputInterface], "guarded"), Goto("guarded")]);
    if rules.denies_unknown {
        let is_new = [In(vec![Field::InputInterface], "ports"), NotIn(vec![Field::OutputInterface], "ports")];
        forward.rule(is_new.into_iter().chain([Goto("guarded")])).comment("a new port");
        reserve_probe_traffic(layout, rules);
    }
}

/// Drops the packets within a bridge that the `inet` table might refuse if it saw them.
fn block_unfiltered_traffic(layout: &mut Layout, rules: &Rules) {
    for own in &rules.own {
        let family = own.family();
        let is_ip = Is(Field::PacketType, ether_type(family));
        let known = named("known", family);
        let known_addresses = rules.local().chain(rules.exempt.iter().copied());
        layout.set(&known, &[Field::Source(family)], keys(family, known_addresses));

        let mut closed =
            if rules.denies_unknown { vec![own.base()..=own.last()] } else { rules.reserved.clone() };
        closed.extend(rules.quarantined.iter().map(|address| *address..=*address));
        closed.retain(|range| own.contains(*range.start()));

        for (side, subject) in
            [(Side::Ingress, Field::Destination(family)), (Side::Egress, Field::Source(family))]
        {
            let guarded = named(&side.to_string(), family);
            let addresses = rules.local().filter(|address| rules.is_guarded(side, *address));
            layout.set(&guarded, &[subject], keys(family, addresses));

            let forward = layout.base_chain("forward", Hook::Forward, BRIDGE_PRIORITY);
            forward
                .rule([is_ip.clone(), In(vec![subject], &guarded), Drop])
                .comment("br_netfilter is missing");
            if rules.kind.sides().contains(&side) {
                for range in &closed {
                    let is_closed = Between(subject, bytes(*range.start()), bytes(*range.end()));
                    forward.rule([is_ip.clone(), is_closed, NotIn(vec![subject], &known), Drop]);
                }
            }
        }
    }
}

/// Accepts ARP and neighbour advertisements from a port that is too new to be known.
///
/// A container announces its MAC address only once, when its IP address may still be bound to the previous
/// owner. Neighbours that miss the announcement keep sending to the old MAC address for many seconds.
fn accept_announcements(chain: &mut Chain, own: Subnet) {
    // overlayd's own port is never known. For `cli reach`, it sends test packets with a container's address.
    chain.rule([Is(Field::InputInterface, PROBE_DEVICE_PREFIX.into()), Accept]);

    let is_announcement = match own.family() {
        Family::V4 => vec![Is(Field::PacketType, ARP.to_vec()), is_in(Field::ArpSender, own)],
        Family::V6 => vec![
            Is(Field::PacketType, ether_type(Family::V6)),
            is_in(Field::Source(Family::V6), own),
            Is(Field::Protocol, vec![58]),
            Is(Field::IcmpType, vec![NDP_TYPES[1]]),
        ],
    };
    chain.rule(is_announcement.into_iter().chain([NotIn(vec![Field::InputInterface], "ports"), Accept]));
}

/// Limits the `inet` table's exemption for probes to the probe endpoints' own ports. An unknown container at
/// a probe address is then blocked like any other.
fn reserve_probe_traffic(layout: &mut Layout, rules: &Rules) {
    let chain = "not_a_probe";
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        for port in [Field::SourcePort, Field::DestinationPort] {
            let is_probe_port = Is(port, PROBE_PORT.to_be_bytes().to_vec());
            layout.chain(chain).rule([Is(Field::Protocol, vec![protocol as u8]), is_probe_port, Drop]);
        }
    }
    for family in rules.own.iter().map(|own| own.family()) {
        let set = named("probes", family);
        let unknown =
            rules.probe_addresses.iter().copied().filter(|address| !rules.holders.contains_key(address));
        layout.set(&set, &[Field::Source(family)], keys(family, unknown));
        for (hook, port, address) in [
            ("prerouting", Field::InputInterface, Field::Source(family)),
            ("postrouting", Field::OutputInterface, Field::Destination(family)),
        ] {
            layout.chain(hook).rule([
                Is(Field::PacketType, ether_type(family)),
                In(vec![address], &set),
                IsNot(port, PROBE_DEVICE_PREFIX.into()),
                Jump(chain),
            ]);
        }
    }
}

/// Returns the set key that binds an IP address to a packet's ingress or egress port.
///
/// For containers it includes the MAC address, because podman reuses the names of ports. CNI does not, and a
/// pod may bridge its port to a virtual machine that has another MAC address.
fn binding_key(kind: Kind, port: Field, address: Field) -> Vec<Field> {
    let mac = if port == Field::InputInterface { Field::SourceMac } else { Field::DestinationMac };
    match kind {
        Kind::Containers => vec![port, mac, address],
        Kind::Pods => vec![port, address],
    }
}

fn ether_type(family: Family) -> Vec<u8> {
    if family == Family::V4 { vec![8, 0] } else { vec![0x86, 0xdd] }
}
