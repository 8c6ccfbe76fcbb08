//! Translates the isolation [`Rules`] into the `inet` table, which filters connections by address. This
//! module performs no I/O.
//!
//! Every packet is evaluated, and replies are evaluated with their addresses swapped. A rule change therefore
//! stops an established flow in both directions, without packet marks or changes to conntrack.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::containers::allow::Ports;
use overlay_api::wire::mesh::PORT as PROBE_PORT;
use overlay_api::wire::mesh::reach::{Protocol, Side};
use overlay_types::{Encapsulation, Family, Subnet};

use super::rules::{Egress, Kind, Peers, Policy, Rewriting, Rules, id};
use crate::host::kernel::nftables::expression::Expression::{
    self, Accept, Between, Count, CountBy, Drop, Goto, GotoBy, Has, In, Is, IsUdp, Jump, Limit, LimitBy,
    NotIn, Reset, RestoreDestination, Return, SourceNat,
};
use crate::host::kernel::nftables::expression::{
    Field, Rate, bytes, has_destination_nat, is_in, is_new, is_outside,
};
use crate::host::kernel::nftables::intervals;
use crate::host::kernel::nftables::layout::{Chain, Layout};
use crate::host::kernel::nftables::table::Hook;

/// The filter chains run after the host's firewall, so that they count only packets that it accepts, and
/// before IPVS rewrites a reply's source.
pub(super) const PRIORITY: i32 = 20;
/// The input chain runs after IPVS has taken the packets for Services. Those reappear in the output hook with
/// their real destination.
const INPUT_PRIORITY: i32 = 120;
/// The NAT chain runs before the container runtimes' masquerading.
const NAT_PRIORITY: i32 = 90;

/// The maximum rate at which denied packets are queued. It bounds the work that a flood causes in overlayd.
const QUEUE_RATE: Rate = Rate { per_second: 1000, burst: 1000 };
/// The share of one client, so that a denied client that keeps sending does not use up [`QUEUE_RATE`].
const QUEUE_RATE_PER_CLIENT: Rate = Rate { per_second: 32, burst: 128 };

/// How long the kernel keeps the count of an address's refusals. The metrics must be read more often.
const REFUSALS_TIMEOUT: Duration = Duration::from_mins(10);

/// The `related` bit of `ct state`.
const IS_RELATED: u32 = 4;
/// The `IPS_EXPECTED` bit of `ct status`.
const IS_EXPECTED: u32 = 1;
/// The ICMPv6 types of neighbour solicitations and advertisements.
pub(super) const NDP_TYPES: [u8; 2] = [135, 136];

/// Selects the ingress or egress rules, applied to either original or reply packets.
#[derive(Clone, Copy)]
struct View {
    side: Side,
    is_reply: bool,
}

impl View {
    fn name(self) -> String {
        format!("{}{}", self.side, if self.is_reply { "_replies" } else { "" })
    }

    /// Returns the packet fields that hold the client's and the server's address.
    fn ends(self, family: Family) -> [Field; 2] {
        let [from, to] = [Field::Source(family), Field::Destination(family)];
        if self.is_reply { [to, from] } else { [from, to] }
    }

    /// Returns the packet fields that hold the guarded address and its peer's address.
    fn subject_and_peer(self, family: Family) -> [Field; 2] {
        let [client, server] = self.ends(family);
        if self.side == Side::Ingress { [server, client] } else { [client, server] }
    }

    fn port(self) -> Field {
        if self.is_reply { Field::SourcePort } else { Field::DestinationPort }
    }
}

pub(super) fn keys(family: Family, addresses: impl Iterator<Item = IpAddr>) -> impl Iterator<Item = Vec<u8>> {
    addresses.filter(move |address| Family::of(*address) == family).map(bytes)
}

/// Appends the address family to the name of a set or chain.
pub(crate) fn named(name: &str, family: Family) -> String {
    format!("{name}_{}", if family == Family::V4 { "v4" } else { "v6" })
}

pub(crate) fn is_family(family: Family) -> Expression<'static> {
    // These are `NFPROTO_IPV4` and `NFPROTO_IPV6`.
    Is(Field::Family, vec![if family == Family::V4 { 2 } else { 10 }])
}

fn has(field: Field, bits: u32) -> Expression<'static> {
    Has(field, bits.to_ne_bytes().to_vec())
}

/// Adds rules that accept these message types of ICMPv6 (IP protocol 58).
pub(super) fn accept_icmpv6(chain: &mut Chain, is_ipv6: &Expression<'_>, types: [u8; 2]) {
    for kind in types {
        chain.rule([is_ipv6.clone(), Is(Field::Protocol, vec![58]), Is(Field::IcmpType, vec![kind]), Accept]);
    }
}

/// Builds the `inet` table, which filters connections. Its counters have the comment `ingress` or `egress`.
///
/// `networks` lists the overlay networks, one for each of this host's subnets. `tunnels` lists the
/// encapsulations that do not authenticate the sender. `queue` is the action that passes a packet to
/// [`super::pending`].
pub(super) fn connections(
    rules: &Rules,
    networks: &[Subnet],
    tunnels: &[Encapsulation],
    queue: Option<&Expression<'_>>,
) -> Layout {
    let mut layout = Layout::default();
    close_tunnels(&mut layout, rules, networks, tunnels);
    for family in rules.own.iter().map(|own| own.family()) {
        let from = Field::Source(family);
        let to = Field::Destination(family);
        let known = rules.local().chain(rules.exempt.iter().copied());
        layout.set(&named("known", family), &[from], keys(family, known));
        layout.set(&named("doubted", family), &[from], keys(family, rules.quarantined.iter().copied()));
        layout.set(
            &named("itself", family),
            &[from, to],
            keys(family, rules.local()).map(|key| key.repeat(2)),
        );
    }
    add_hooks(&mut layout, rules);
    if rules.kind == Kind::Containers {
        add_other_networks(&mut layout, rules, networks);
    }
    for &side in rules.kind.sides() {
        add_refusals(&mut layout, rules, side);
        add_drops(&mut layout, networks, side, queue);
        for is_reply in [true, false] {
            let view = View { side, is_reply };
            add_guards(&mut layout, rules, view);
            if rules.denies_unknown {
                add_unknown_addresses(&mut layout, rules, networks, view);
            }
        }
    }
    if let Some(egress) = &rules.egress {
        add_refusals(&mut layout, rules, Side::Egress);
        add_drops(&mut layout, networks, Side::Egress, queue);
        add_internal_containers(&mut layout, rules, egress);
    }
    layout
}

/// Adds a separate base chain, because the exemption of published ports must not apply to egress.
fn add_internal_containers(layout: &mut Layout, rules: &Rules, egress: &Egress) {
    let chain = "internal";
    let is_reply = Is(Field::Direction, vec![1]);
    layout.base_chain(chain, Hook::Forward, PRIORITY - 1).rule([is_reply, Accept]);
    for (own, network) in rules.own.iter().zip(&egress.networks) {
        let family = own.family();
        let [from, to] = [Field::Source(family), Field::Destination(family)];
        let [internal, protected, known] = ["internal", "protected", "known"].map(|name| named(name, family));
        layout.set(&internal, &[from], keys(family, egress.internal.iter().copied()));
        layout.set(&protected, &[to], keys(family, egress.protected.iter().copied()));
        let is_internal = In(vec![from], &internal);
        let leaves = is_outside(to, *network);
        layout
            .chain(chain)
            .rule([is_family(family), leaves.clone(), is_internal.clone(), Goto("refuse_egress")])
            // The server may be too new to be known here, so the packet waits instead of causing a reset.
            .rule([is_family(family), is_internal, NotIn(vec![to], &protected), Goto("closed_egress")])
            .rule([
                is_family(family),
                leaves,
                is_in(from, *own),
                NotIn(vec![from], &known),
                Goto("closed_egress"),
            ]);
    }
}

/// Drops tunnel packets that come from containers. A container could otherwise encapsulate a packet with a
/// forged source, and send it to a host's tunnel endpoint.
fn close_tunnels(layout: &mut Layout, rules: &Rules, networks: &[Subnet], tunnels: &[Encapsulation]) {
    for (own, network) in rules.own.iter().zip(networks) {
        let family = own.family();
        let from = Field::Source(own.family());
        for tunnel in tunnels {
            let is_tunnel = match tunnel {
                Encapsulation::Udp(port) => {
                    vec![IsUdp, Is(Field::DestinationPort, port.to_be_bytes().to_vec())]
                }
                Encapsulation::IpInIp => vec![Is(Field::Protocol, vec![4])],
                Encapsulation::Direct => continue,
            };
            let leaves = is_outside(Field::Destination(family), *network);
            let chains = [
                ("forward", Hook::Forward, PRIORITY, vec![is_in(from, *own), leaves]),
                ("input", Hook::Input, INPUT_PRIORITY, vec![is_in(from, *network)]),
            ];
            for (chain, hook, priority, matches) in chains {
                let rule = [&[is_family(family)][..], &is_tunnel, &matches, &[Drop]].concat();
                layout
                    .base_chain(chain, hook, priority)
                    .rule(rule)
                    .comment("a container's packet for the tunnel");
            }
        }
    }
}

/// Handles clients in this host's non-overlay networks.
///
/// Their traffic to other hosts is masqueraded, so it is accepted here, and the receiving host evaluates the
/// translated address. A container that is also in the overlay may send through either network, so its source
/// is translated to its own overlay address.
fn add_other_networks(layout: &mut Layout, rules: &Rules, networks: &[Subnet]) {
    for (own, network) in rules.own.iter().zip(networks) {
        let family = own.family();
        for view in [true, false].map(|is_reply| View { side: Side::Ingress, is_reply }) {
            let [client, server] = view.ends(family);
            let direction = Is(Field::Direction, vec![view.is_reply.into()]);
            let rule = [
                is_family(family),
                is_outside(client, *network),
                is_outside(server, *own),
                direction,
                Accept,
            ];
            layout.chain(&view.name()).rule(rule);
        }
        for (other, address) in rules.aliases.iter().filter(|alias| Family::of(*alias.0) == family) {
            let from = Is(Field::Source(family), bytes(*other));
            let to = is_in(Field::Destination(family), *network);
            layout.base_chain("aliases", Hook::SourceNat, NAT_PRIORITY).rule([
                is_family(family),
                from,
                to,
                SourceNat(*address),
            ]);
        }
    }
}

/// Accepts translated connections, except for those to a [service address](Rules::is_service_address).
fn add_published_ports(layout: &mut Layout, rules: &Rules) {
    layout.chain("forward").rule([has_destination_nat(), Goto("translated")]);
    for (own, network) in rules.own.iter().zip(&rules.networks) {
        let family = own.family();
        let dialled = Field::OriginalDestination(family);
        let host = named("host", family);
        layout.set(&host, &[dialled], keys(family, rules.host_addresses.iter().copied()));
        let rule = [
            is_family(family),
            is_in(dialled, *network),
            is_outside(dialled, *own),
            NotIn(vec![dialled], &host),
            Goto("judge"),
        ];
        layout.chain("translated").rule(rule).comment("a service address");
    }
    layout.chain("translated").rule([Accept]).comment("a published port");
}

/// Adds the base chains, which pass packets to the ingress and egress chains through the chain `judge`.
fn add_hooks(layout: &mut Layout, rules: &Rules) {
    // Address type 2 is `RTN_LOCAL`, and conntrack direction 1 is the reply direction.
    let is_local = Is(Field::SourceKind, 2_u32.to_ne_bytes().to_vec());
    let is_reply = Is(Field::Direction, vec![1]);
    if rules.kind == Kind::Containers {
        add_published_ports(layout, rules);
    }
    layout.base_chain("forward", Hook::Forward, PRIORITY).rule([Goto("judge")]);
    if rules.kind == Kind::Pods {
        // Accept by address first: most packets in these hooks belong to the tunnel, and a route lookup would
        // cost more.
        for own in &rules.own {
            let [from, to] =
                [Field::Source, Field::Destination].map(|field| is_outside(field(own.family()), *own));
            layout.base_chain("input", Hook::Input, INPUT_PRIORITY).rule([
                is_family(own.family()),
                from.clone(),
                Accept,
            ]);
            layout.base_chain("output", Hook::Output, PRIORITY).rule([
                is_family(own.family()),
                from,
                to,
                Accept,
            ]);
        }
        let output = layout.chain("output");
        // The lowest address of an IPv6 subnet belongs to the tunnel device, but a route lookup classifies it
        // as anycast.
        for own in rules.own.iter().filter(|own| own.family() == Family::V6) {
            output.rule([is_family(Family::V6), Is(Field::Source(Family::V6), bytes(own.base())), Accept]);
        }
        output.rule([is_local.clone(), Accept]).rule([Goto("judge")]).comment("IPVS passes it on");
        layout.chain("input").rule([is_reply, Accept]).rule([is_local, Accept]).rule([Goto("egress")]);
    }
    let dispatch = layout.chain("judge");
    for side in rules.kind.sides() {
        dispatch.rule([Jump(&side.to_string())]);
    }
}

/// Returns the name of the meter that counts one side's refused connections.
pub(super) fn refusals_meter(side: Side, family: Family) -> String {
    named(&format!("refused_{side}"), family)
}

/// Counts a refused connection for the address that this side's rules guard.
fn count_refusal(meter: &str, side: Side, family: Family) -> Expression<'_> {
    let [subject, _] = View { side, is_reply: false }.subject_and_peer(family);
    CountBy(subject, meter, REFUSALS_TIMEOUT)
}

/// Adds the chains that reject packets which no rule allows. The exemptions are checked only in these chains,
/// so that allowed packets do not pay for them.
fn add_refusals(layout: &mut Layout, rules: &Rules, side: Side) {
    let name = side.to_string();
    let exempt = "exempt";
    if !layout.has_chain(exempt) {
        let chain = layout.chain(exempt);
        chain.rule([has(Field::State, IS_RELATED), Accept]).rule([has(Field::Status, IS_EXPECTED), Accept]);
        accept_icmpv6(chain, &is_family(Family::V6), NDP_TYPES);
        for family in rules.own.iter().map(|own| own.family()) {
            let ends = vec![Field::Source(family), Field::Destination(family)];
            chain.rule([is_family(family), In(ends, &named("itself", family)), Accept]);
        }
    }
    let refuse = layout.chain(&format!("refuse_{side}")).rule([Jump(exempt)]);
    // Send a TCP reset only to known local clients. Another client may just be too new to be known here.
    for family in rules.own.iter().map(|own| own.family()).filter(|_| rules.kind == Kind::Containers) {
        let known = named("known", family);
        let is_known = [is_family(family), In(vec![Field::Source(family)], &known)];
        let is_syn = [Is(Field::Protocol, vec![Protocol::Tcp as u8]), Has(Field::TcpFlags, vec![2])];
        // With `br_netfilter`, the kernel sends the reset without NAT. The client expects it from the address
        // that it has connected to.
        let restore = [has_destination_nat(), Is(Field::Direction, vec![0]), RestoreDestination(family)];
        let meter = refusals_meter(side, family);
        refuse.rule([&is_known[..], &is_syn, &[is_new(), count_refusal(&meter, side, family)]].concat());
        if rules.rewriting == Rewriting::Allowed {
            refuse.rule([&is_known[..], &is_syn, &restore].concat());
        }
        refuse.rule(is_known.into_iter().chain(is_syn).chain([Count(0), Reset])).comment(&name);
    }
    let drop = format!("drop_{side}");
    refuse.rule([Goto(&drop)]);
    layout.chain(&format!("closed_{side}")).rule([Jump(exempt)]).rule([Goto(&drop)]);
}

/// Adds the chain that drops denied packets. It queues those of clients in the overlay, because
/// they may turn out to be allowed once a new container is identified.
fn add_drops(layout: &mut Layout, networks: &[Subnet], side: Side, queue: Option<&Expression<'_>>) {
    let chain = format!("drop_{side}");
    if let Some(queue) = queue {
        for network in networks {
            let client = Field::Source(network.family());
            let meter = named("queued", network.family());
            layout.meter(&meter, &[client]);

            let mut rule = vec![
                is_family(network.family()),
                is_in(client, *network),
                // A first packet need not be `new`: it can match a flow of its address's previous owner.
                Is(Field::Direction, vec![0]),
                LimitBy(vec![client], &meter, QUEUE_RATE_PER_CLIENT),
                Limit(QUEUE_RATE),
            ];
            if matches!(queue, Expression::XtablesQueue(_)) {
                rule.push(comment_out_rest_of_listing());
            }
            rule.push(queue.clone());

            // A copy that has lost its action has lost this comment too, so it is noticed and replaced.
            layout.chain(&chain).rule(rule).comment("a packet that may be from a new container");
        }
    }
    for family in networks.iter().map(|network| network.family()) {
        // The count has its own rule, because a full meter ends a rule.
        let meter = refusals_meter(side, family);
        layout.meter(&meter, &[Field::Source(family)]);
        layout.chain(&chain).rule([is_family(family), is_new(), count_refusal(&meter, side, family)]);
    }
    layout.chain(&chain).rule([Count(0), Drop]).comment(&side.to_string());
}

/// Returns a match that is always true, and that `nft` lists as `iifname != "/" #"`.
///
/// `nft` cannot load a target of iptables, and would reject a host's entire saved firewall because of it.
/// After this match, the rest of the line is a comment. The loaded rule does nothing, and the next one drops
/// the packet.
fn comment_out_rest_of_listing() -> Expression<'static> {
    let mut name = b"/\" #".to_vec();
    name.resize(nix::libc::IFNAMSIZ, 0);
    Expression::IsNot(Field::InputInterface, name)
}

/// Adds the chain that dispatches on the guarded address, and one chain for each combination of policies. A
/// packet that returns from these chains is allowed.
fn add_guards(layout: &mut Layout, rules: &Rules, view: View) {
    let name = view.name();
    let closed = format!("closed_{}", view.side);
    if !view.is_reply {
        let replies = View { is_reply: true, ..view }.name();
        layout.chain(&name).rule([Is(Field::Direction, vec![1]), Goto(&replies)]);
    }
    for own in &rules.own {
        let family = own.family();
        let mut chains = Vec::new();
        let all = Subnet::all(family);
        for ((_, address), guard) in rules.guards.range((view.side, all.base())..=(view.side, all.last())) {
            let policies: Vec<&Policy> = guard.iter().map(|index| &rules.policies[*index]).collect();
            let chain = named(&format!("{name}_{:x}", id(&policies)), family);
            if !layout.has_chain(&chain) {
                for policy in policies {
                    add_policy(layout, rules, (&chain, view, family), policy);
                }
                layout.chain(&chain).rule([Goto(&format!("refuse_{}", view.side))]);
            }
            chains.push((bytes(*address), chain));
        }
        let [subject, _] = view.subject_and_peer(family);
        let map = named(&name, family);
        layout.map(&map, subject, chains);
        let chain = layout.chain(&name);
        // Only this host's pods have guards, and comparing an address costs less than looking it up.
        let is_here = (rules.kind == Kind::Pods).then(|| is_in(subject, *own));
        chain.rule([is_family(family)].into_iter().chain(is_here).chain([GotoBy(subject, &map)]));
        let known = named("known", family);
        if rules.denies_unknown {
            chain.rule([
                is_family(family),
                is_in(subject, *own),
                NotIn(vec![subject], &known),
                Goto(&format!("unknown_{name}")),
            ]);
        } else {
            chain.rule([is_family(family), In(vec![subject], &named("doubted", family)), Goto(&closed)]);
            for range in rules.reserved.iter().filter(|range| Family::of(*range.start()) == family) {
                let is_reserved = Between(subject, bytes(*range.start()), bytes(*range.end()));
                chain.rule([is_family(family), is_reserved, NotIn(vec![subject], &known), Goto(&closed)]);
            }
        }
    }
}

/// Adds the chain for local addresses that belong to no known container. It allows only the traffic that
/// `cli ping-mesh` exchanges with the rest of the overlay. [`super::port_table`] keeps containers from using
/// that exemption.
fn add_unknown_addresses(layout: &mut Layout, rules: &Rules, networks: &[Subnet], view: View) {
    let chain = format!("unknown_{}", view.name());
    let is_probe_port = |field| Is(field, PROBE_PORT.to_be_bytes().to_vec());
    let mut probes = vec![
        vec![IsUdp, is_probe_port(view.port())],
        vec![Is(Field::Protocol, vec![Protocol::Tcp as u8]), is_probe_port(view.port())],
    ];
    if view.side == Side::Ingress {
        // conntrack does not see an injected echo, so the reply starts a new flow to a dynamic port.
        let client_port = View { is_reply: !view.is_reply, ..view }.port();
        probes.push(vec![
            IsUdp,
            is_probe_port(client_port),
            Between(view.port(), vec![0xc0, 0], vec![0xff, 0xff]),
        ]);
    }
    for network in networks {
        let family = network.family();
        let set = named("probes", family);
        layout.set(&set, &[Field::Source(family)], keys(family, rules.probe_addresses.iter().copied()));
        let [subject, _] = view.subject_and_peer(family);
        let [_, server] = view.ends(family);
        let addresses = [is_family(family), In(vec![subject], &set), is_in(server, *network)];
        for ports in &probes {
            layout.chain(&chain).rule([&addresses[..], ports, &[Return]].concat());
        }
    }
    layout.chain(&chain).rule([Goto(&format!("closed_{}", view.side))]);
}

fn add_policy(
    layout: &mut Layout,
    rules: &Rules,
    (chain, view, family): (&str, View, Family),
    policy: &Policy,
) {
    let [_, peer] = view.subject_and_peer(family);
    let [_, server] = view.ends(family);
    for (peer_set, ports) in add_peer_sets(layout, rules, family, policy) {
        let named_port = set_name("ports", &ports, family);
        let mut rule = vec![is_family(family)];
        rule.extend(peer_set.as_deref().map(|set| In(vec![peer], set)));
        match ports {
            Ports::All => {}
            Ports::Range(protocol, first, last) => rule.extend([
                Is(Field::Protocol, vec![protocol as u8]),
                Between(view.port(), first.to_be_bytes().to_vec(), last.to_be_bytes().to_vec()),
            ]),
            Ports::Named(id) => {
                let key = vec![server, Field::Protocol, view.port()];
                let of_family = rules.named_ports[&id].iter().filter(|port| Family::of(port.0) == family);
                let elements = of_family.map(|(address, port)| {
                    let [high, low] = port.number.to_be_bytes();
                    // nftables pads each field of a concatenated key to a multiple of four bytes.
                    [&bytes(*address)[..], &[port.protocol as u8, 0, 0, 0, high, low, 0, 0]].concat()
                });
                layout.set(&named_port, &key, elements);
                rule.push(In(key, &named_port));
            }
        }
        layout.chain(chain).rule(rule.into_iter().chain([Return])).comment(&policy.name);
    }
}

/// Adds the sets of the peers that a policy allows. Returns the name of each set, or `None` for all peers,
/// with the ports that those peers may use.
///
/// All `ipBlock`s with the same ports share one interval set, so a packet needs only one lookup for them.
fn add_peer_sets(
    layout: &mut Layout,
    rules: &Rules,
    family: Family,
    policy: &Policy,
) -> Vec<(Option<String>, Ports)> {
    let key = Field::Source(family);
    let mut sets = Vec::new();
    let mut blocks_by_ports = BTreeMap::new();
    for &(peers, ports) in &policy.allows {
        match peers {
            Peers::All => sets.push((None, ports)),
            Peers::Group(group) => {
                let name = set_name("peers", &peers, family);
                layout.set(&name, &[key], keys(family, rules.groups[&group].iter().copied()));
                sets.push((Some(name), ports));
            }
            Peers::Block(first, _) if Family::of(first) != family => {}
            Peers::Block(first, last) => {
                let (_, blocks) = blocks_by_ports.entry(id(&ports)).or_insert((ports, Vec::new()));
                blocks.push((first, last));
            }
        }
    }
    for (ports, blocks) in blocks_by_ports.into_values() {
        let boundaries = intervals::boundaries(family, blocks);
        let name = set_name("blocks", &boundaries, family);
        layout.interval_set(&name, key, boundaries.into_iter().map(bytes));
        sets.push((Some(name), ports));
    }
    sets
}

fn set_name(kind: &str, contents: &impl std::hash::Hash, family: Family) -> String {
    named(&format!("{kind}_{:x}", id(contents)), family)
}
