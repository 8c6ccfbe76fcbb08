//! Builds the load balancer's nftables table for one address family. This module performs no I/O.
//!
//! A table is verified by the comments of its rules, so each comment names the values that its rule depends
//! on.

use std::iter::once;

use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Subnet, Vni, number};

use super::translations::{Pool, Translations, unpublished};
use crate::host::kernel::nftables::expression::Expression::{
    self, Accept, Count, DestinationNat, Drop, Goto, GotoBy, Has, In, Is, IsNot, Masquerade, PortUnreachable,
    Reset, SourceNat,
};
use crate::host::kernel::nftables::expression::{Field, bytes, has_destination_nat, is_in, is_outside};
use crate::host::kernel::nftables::layout::{Chain, Layout};
use crate::host::kernel::nftables::table::Hook;
use crate::host::kernel::nftables::{REPLICA_CHAINS, SERVICES};

/// DNAT runs after that of the container runtimes (-100), so a port that they publish remains theirs.
const DNAT_PRIORITY: i32 = -90;
const UNTRANSLATED_PRIORITY: i32 = -80;
/// The SNAT that a connection depends on runs before all other SNAT.
const SNAT_PRIORITY: i32 = 85;
/// Clients in other networks are masqueraded only if network isolation (90) has not given them their overlay
/// address.
const OTHER_NETWORKS_PRIORITY: i32 = 95;

const TCP_ACK: u8 = 0x10;

/// The start of the comment that names the overlay network.
const NETWORK_COMMENT: &str = "replicas in ";

pub(super) fn name(vni: Vni) -> String {
    format!("{SERVICES}{vni}")
}

/// Returns the overlay network, if this is the rule comment that names it.
pub(super) fn network_in(comment: &str) -> Option<Subnet> {
    comment.strip_prefix(NETWORK_COMMENT)?.parse().ok()
}

pub(super) fn layout(translations: &Translations) -> Layout {
    let mut layout = Layout::default();
    // ICMP errors are rate-limited, and resets are not.
    layout
        .chain("refuse")
        .rule([is_protocol(Protocol::Tcp), Reset])
        .rule([PortUnreachable(translations.own.family())]);
    add_hooks(&mut layout, translations);
    add_proxy(&mut layout, translations);
    add_addresses(&mut layout, translations);
    add_ports(&mut layout, translations);
    add_source_nat(&mut layout, translations);
    layout
}

fn is_protocol(protocol: Protocol) -> Expression<'static> {
    Is(Field::Protocol, vec![protocol as u8])
}

fn add_hooks(layout: &mut Layout, translations: &Translations) {
    let Translations { own, ranges, ports, .. } = translations;
    let to = Field::Destination(own.family());
    for (name, hook, next) in
        [("prerouting", Hook::DestinationNat, "clients"), ("output", Hook::OutputNat, "services")]
    {
        let chain = layout.base_chain(name, hook, DNAT_PRIORITY);
        for range in ranges {
            // The counter tells `host::kernel::activity` that services are in use.
            chain.rule([is_in(to, *range), Count(0), Goto(next)]).comment(&range.to_string());
        }
        if !ports.is_empty() {
            // Address type 2 is `RTN_LOCAL`.
            chain.rule([Is(Field::DestinationKind, 2_u32.to_ne_bytes().to_vec()), Goto("ports")]);
        }
    }
    // NAT skips invalid packets. A reset would end the connection to which they belong.
    for range in ranges {
        let chain = layout.base_chain("untranslated", Hook::Prerouting, UNTRANSLATED_PRIORITY);
        chain.rule([is_in(to, *range), Drop]).comment(&range.to_string());
    }
    // Firewalls accept translated connections, so a machine that routes the range to this host would bypass
    // them.
    let clients = layout.chain("clients");
    for network in once(*own).chain(translations.other_networks()) {
        let is_client = is_in(Field::Source(own.family()), network);
        clients
            .rule([is_client, IsNot(Field::ReversePath, vec![0; 4]), Goto("services")])
            .comment(&network.to_string());
    }
    clients.rule([Goto("refuse")]);
}

/// Resets the proxy's connections to lost replicas. A NAT chain sees only those whose conntrack entries have
/// been deleted. New connections pass, in case the replica is there after all.
fn add_proxy(layout: &mut Layout, translations: &Translations) {
    let Translations { own, proxy, .. } = translations;
    let [from, to] = [Field::Source, Field::Destination].map(|field| field(own.family()));

    for address in &proxy.addresses {
        layout.set("lost", &[to], proxy.lost.iter().copied().map(bytes));
        let is_to_lost = [Is(from, bytes(*address)), In(vec![to], "lost"), is_protocol(Protocol::Tcp)];
        layout
            .base_chain("prerouting", Hook::DestinationNat, DNAT_PRIORITY)
            .rule(is_to_lost.into_iter().chain([Has(Field::TcpFlags, vec![TCP_ACK]), Goto("refuse")]))
            .comment(&format!("the proxy {address}"));
    }
}

fn add_addresses(layout: &mut Layout, translations: &Translations) {
    let to = Field::Destination(translations.own.family());
    let mut chains = Vec::new();
    for (address, pool) in &translations.addresses {
        let chain = format!("{REPLICA_CHAINS}{:x}", number(*address));
        add_replicas(layout.chain(&chain), pool, None);
        chains.push((bytes(*address), chain));
    }
    layout.map("addresses", to, chains);
    layout.chain("services").rule([GotoBy(to, "addresses")]).rule([Goto("refuse")]);
}

fn add_ports(layout: &mut Layout, translations: &Translations) {
    let family = translations.own.family();
    let to = Field::Destination(family);
    for subnet in unpublished(family) {
        let is_inside =
            if subnet.len() == family.bits() { Is(to, bytes(subnet.base())) } else { is_in(to, subnet) };
        layout.chain("ports").rule([is_inside, Accept]);
    }
    for protocol in Protocol::ALL {
        let mut chains = Vec::new();
        for (port, target) in translations.ports.iter().filter(|(port, _)| port.protocol == protocol) {
            let name = format!("{REPLICA_CHAINS}{protocol}_{}", port.number);
            let chain = layout.chain(&name);
            if let Some(network) = target.bound_to {
                let is_elsewhere = if network.len() == family.bits() {
                    IsNot(to, bytes(network.base()))
                } else {
                    is_outside(to, network)
                };
                chain.rule([is_elsewhere, Accept]).comment(&format!("bound to {network}"));
            }
            for address in &target.except {
                chain
                    .rule([Is(to, bytes(*address)), Accept])
                    .comment(&format!("a program listens on {address}"));
            }
            add_replicas(chain, &target.pool, Some((protocol, target.port)));
            chains.push((port.number.to_be_bytes().to_vec(), name));
        }
        if !chains.is_empty() {
            let map = format!("{protocol}_ports");
            layout.map(&map, Field::DestinationPort, chains);
            layout.chain("ports").rule([is_protocol(protocol), GotoBy(Field::DestinationPort, &map)]);
        }
    }
}

/// Adds rules that choose each eligible replica with the same probability. A map from a random number to the
/// replica would need only one rule, but not every version of `nft` can load its listing.
fn add_replicas(chain: &mut Chain, pool: &Pool, port: Option<(Protocol, u16)>) {
    let (protocol, port) = port.unzip();
    let port_text = port.map_or_default(|port| format!(" port {port}"));
    for (later, replica) in pool.eligible.iter().enumerate().rev() {
        let remaining = u32::try_from(later + 1).unwrap_or(u32::MAX);
        let is_chosen = (later > 0).then(|| Is(Field::Random(remaining), vec![0; 4]));
        let matches = protocol.map(is_protocol).into_iter().chain(is_chosen);
        chain
            .rule(matches.chain([DestinationNat(*replica, port)]))
            .comment(&format!("{replica}{port_text} of {}", pool.name));
    }
    if pool.eligible.is_empty() {
        chain.rule([Goto("refuse")]).comment(&format!("no replica of {}", pool.name));
    }
}

/// Translates the source of those connections whose replies would otherwise bypass this host's conntrack.
fn add_source_nat(layout: &mut Layout, translations: &Translations) {
    let Translations { network, own, .. } = *translations;
    let [from, to, dialled] =
        [Field::Source, Field::Destination, Field::OriginalDestination].map(|field| field(own.family()));
    layout.set(
        "hairpin",
        &[from, to],
        translations.local_replicas().into_iter().map(|address| bytes(address).repeat(2)),
    );
    let target_key = vec![to, Field::Protocol, Field::DestinationPort];
    let targets = translations.ports.iter().flat_map(|(port, target)| {
        let [high, low] = target.port.to_be_bytes();
        // nftables pads each field of a concatenated key to a multiple of four bytes.
        let key =
            move |address| [bytes(address), vec![port.protocol as u8, 0, 0, 0, high, low, 0, 0]].concat();
        target.pool.running.iter().copied().map(key)
    });
    layout.set("targets", &target_key, targets);
    let is_published = In(target_key, "targets");

    layout
        .base_chain("postrouting", Hook::SourceNat, SNAT_PRIORITY)
        .rule([has_destination_nat(), is_in(to, network), Goto("sources")])
        .comment(&format!("{NETWORK_COMMENT}{network}"));
    let sources = layout.chain("sources");
    sources.rule([In(vec![from, to], "hairpin"), Masquerade]).comment("a replica that is sent to itself");
    // For a container, the lowest address of its subnet may be a broadcast or anycast address.
    sources
        .rule([Is(from, bytes(own.base())), is_in(to, own), Masquerade])
        .comment(&format!("this host to {own}"));
    for range in &translations.ranges {
        sources.rule([is_in(dialled, *range), Accept]).comment(&range.to_string());
    }
    // With every backend, the other hosts route this address to us, and their firewalls accept it.
    sources
        .rule([is_outside(to, own), is_published.clone(), SourceNat(own.base())])
        .comment("a published port");

    // dockerd drops packets to a container that come from another bridge, even replies.
    let chain = layout.base_chain("other_networks", Hook::SourceNat, OTHER_NETWORKS_PRIORITY);
    for other in translations.other_networks() {
        chain
            .rule([has_destination_nat(), is_in(from, other), is_published.clone(), Masquerade])
            .comment(&other.to_string());
    }
    for range in &translations.ranges {
        chain.rule([is_in(dialled, *range), is_outside(from, own), Masquerade]).comment(&range.to_string());
    }
}
