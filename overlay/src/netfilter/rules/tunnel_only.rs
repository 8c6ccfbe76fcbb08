//! Defines the firewall rules of an encrypted network, which let packets to and from its addresses pass only
//! through the tunnel, regardless of the routes. This module performs no I/O.
//!
//! One chain filters incoming packets by source and input interface. The other filters outgoing packets by
//! destination and output interface, after all routing decisions and DNAT. Both have the same rules, and the
//! first match decides:
//!
//! | remote address | interface | verdict |
//! |---|---|---|
//! | outside the network | any | pass |
//! | any | `lo`, the tunnel, the runtimes' bridges | pass |
//! | a member of the store; a network in this host's subnet | the one that leads there | pass |
//! | in a connected or routed network that is leased or leasable, if the local address is a container's | any | drop |
//! | in a network that the host is connected to | the one that leads there | pass |
//! | in a leased subnet | any | drop |
//! | in a network to which any routing table has a route | that route's | pass |
//! | any other | any | drop |
//!
//! An address in a connected or routed network may belong to an ordinary machine, or to a lease that this
//! host has not seen yet, and a packet does not show which. The host itself must reach such addresses, for
//! SSH and for the tunnel's outer packets. Its containers are blocked from them, and [`TunnelOnly::gap`]
//! warns about that.
//!
//! The outgoing chain also drops the datagrams of a mesh VPN. It offers all of the host's addresses to its
//! peers, and would otherwise connect through the overlay, which may itself run over that VPN.
//!
//! The rules match interfaces by name, so they can be installed before the interfaces exist.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::config::network::Range;
use overlay_api::host_networks::{HostNetworks, ReachableNetwork, ReachedBy, is_overlay_device};
use overlay_api::runtimes::RUNTIME_BRIDGES;
use overlay_api::vpn::Vpn;
use overlay_types::{Family, Subnet};
use serde::{Deserialize, Serialize};

use super::mangle::{Chain, Listing, MangleChains};
use super::rule::{Rule, add_rules};
use crate::host::kernel::nftables::instruction::Instruction::{self, Bitwise, Count, Equals, Load};
use crate::host::kernel::nftables::instruction::Verdict;
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::{Attachment, Hook};

/// The table of nftables, in the families `ip` and `ip6`.
pub(crate) const TABLE: &str = "overlayd-tunnel-only";

/// The interfaces, besides the runtimes' bridges, through which no plaintext leaves the host. `*` is a
/// wildcard.
const SAFE_INTERFACES: [&str; 4] = ["flannel-wg", "flannel-wg-v6", "lo", "cni-*"];

/// The name prefixes of container interfaces that are routed individually instead of being attached to a
/// bridge.
const CONTAINER_PREFIXES: [&str; 2] = ["veth", "cali"];

/// The parameters that differ between the incoming and the outgoing chain.
pub(crate) struct Direction {
    /// The chain's name in nftables.
    pub name: &'static str,
    /// Incoming packets are filtered before conntrack associates them with a connection, and outgoing packets
    /// before masquerading hides the container's address.
    pub attachment: Attachment,
    /// The chain's name in the table `mangle` of iptables, and the built-in chain that jumps to it.
    chain: &'static str,
    built_in: &'static str,
    /// Adds a match on the remote address. The next three fields add its negation, a match on the local
    /// address, and a match on the interface.
    remote: fn(Rule, Subnet) -> Rule,
    not_remote: fn(Rule, Subnet) -> Rule,
    local: fn(Rule, Subnet) -> Rule,
    interface: fn(Rule, &str) -> Rule,
}

pub(crate) const DIRECTIONS: [Direction; 2] = [
    Direction {
        name: "prerouting",
        attachment: Attachment { hook: Hook::Prerouting, priority: -250, device: None },
        built_in: "PREROUTING",
        chain: "OVERLAYD-TUNNEL-IN",
        remote: Rule::source,
        not_remote: Rule::not_source,
        local: Rule::destination,
        interface: Rule::input,
    },
    Direction {
        name: "postrouting",
        attachment: Attachment { hook: Hook::Postrouting, priority: 90, device: None },
        built_in: "POSTROUTING",
        chain: "OVERLAYD-TUNNEL-OUT",
        remote: Rule::destination,
        not_remote: Rule::not_destination,
        local: Rule::source,
        interface: Rule::output,
    },
];

/// Whether a chain of nftables or iptables belongs to this filter.
pub(crate) fn is_ours(table: &str, chain: &str) -> bool {
    table == TABLE || DIRECTIONS.iter().any(|direction| direction.chain == chain)
}

/// The inputs from which the filter of one address family is built. They are saved for the next boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TunnelOnly {
    pub network: Subnet,
    /// This host's subnet.
    own: Option<Subnet>,
    /// This host's previous subnet, while containers still use it.
    former: Option<Subnet>,
    /// The first and the last address that hosts may lease; `None` for all.
    leasable: Option<(IpAddr, IpAddr)>,
    /// The other hosts' subnets; `None` until the store has listed them.
    leased: Option<BTreeSet<Subnet>>,
    /// The store's members, each with the interface that leads to it. No host leases a subnet that contains a
    /// member.
    #[serde(default)]
    members: BTreeSet<(Subnet, String)>,
    /// The connected networks, each with its interface. The host must reach them regardless of the leases.
    connected: BTreeSet<(Subnet, String)>,
    /// The networks that the host reaches through other routes, each with its interface.
    routed: BTreeSet<(Subnet, String)>,
}

/// A rule for addresses of the network, in either direction.
#[derive(Debug, Clone, PartialEq, Eq)]
enum FilterRule {
    /// Accepts these remote addresses, or all for `None`, on this interface.
    Pass(Option<Subnet>, String),
    /// Drops these remote addresses, or all for `None`.
    Drop(Option<Subnet>),
    /// Drops packets between the first subnet, which is remote, and the second, which holds this host's
    /// containers.
    DropBetween(Subnet, Subnet),
}

impl TunnelOnly {
    /// Creates a filter that knows no leases and no host networks yet.
    pub(crate) fn new(network: Subnet) -> Self {
        let (members, connected, routed) = Default::default();
        Self { network, own: None, former: None, leasable: None, leased: None, members, connected, routed }
    }

    /// Sets the range in which hosts may lease subnets. `None` means the whole network.
    pub(crate) fn set_range(&mut self, range: Option<Range>) {
        self.leasable =
            range.and_then(|range| Some((range.min, Subnet::containing(range.max, range.len)?.last())));
    }

    /// Sets this host's subnet, and the other hosts' subnets if they are known.
    pub(crate) fn set_leases(&mut self, own: Subnet, others: Option<BTreeSet<Subnet>>) {
        self.own = Some(own);
        self.leased = others.or(self.leased.take());
    }

    /// Sets the destinations that the host reaches: its networks, its routes, and the store's members.
    pub(crate) fn set_host(&mut self, reached: Vec<ReachableNetwork>) {
        let (members, others): (Vec<_>, Vec<_>) = reached.into_iter().partition(|r| r.by == ReachedBy::Store);
        let networks = HostNetworks::new(self.network, others);
        let inside = networks.occupied_networks().filter(|r| !networks.covering().contains(r));
        let members =
            members.iter().filter(|r| r.network.overlaps(self.network) && !is_overlay_device(&r.interface));
        self.members = members.map(|r| (r.network, r.interface.clone())).collect();
        self.former = self.own.and_then(|own| networks.previous_subnet(own));
        self.connected.clear();
        self.routed.clear();
        for ReachableNetwork { network, interface, by } in inside {
            let own = self.own.filter(|own| own.contains_subnet(*network));
            let prefix = CONTAINER_PREFIXES.iter().find(|prefix| interface.starts_with(**prefix));
            match (by, own, prefix) {
                // This includes a route into our own subnet unless it leads to a container, because another
                // machine on that link may answer for the address.
                (ReachedBy::Route(Some(_)), ..)
                | (ReachedBy::Route(None), None, _)
                | (ReachedBy::Route(None), _, None) => self.routed.insert((*network, interface.clone())),
                // One wildcard rule covers all container interfaces, including future ones.
                (_, Some(own), Some(prefix)) => self.connected.insert((own, format!("{prefix}*"))),
                _ => self.connected.insert((*network, interface.clone())),
            };
        }
    }

    /// Returns the rules in evaluation order.
    fn rules(&self) -> Vec<FilterRule> {
        let pass = |(network, interface): &(Subnet, String)| {
            is_safe_name(interface).then(|| FilterRule::Pass(Some(*network), interface.clone()))
        };
        let safe = SAFE_INTERFACES.into_iter().chain(RUNTIME_BRIDGES);
        let mut rules: Vec<FilterRule> = safe.map(|name| FilterRule::Pass(None, name.to_owned())).collect();
        let (own_networks, lans): (Vec<_>, Vec<_>) =
            self.connected.iter().partition(|connected: &&(Subnet, String)| self.is_own(connected.0));
        rules.extend(self.members.iter().chain(own_networks).filter_map(pass));
        let in_a_lan =
            self.leased.iter().flatten().filter(|subnet| lans.iter().any(|(to, _)| to.overlaps(**subnet)));
        let closed: BTreeSet<Subnet> =
            self.closed_to_containers().map(|(to, _)| *to).chain(in_a_lan.copied()).collect();
        for containers in self.own.into_iter().chain(self.former) {
            rules.extend(closed.iter().map(|to| FilterRule::DropBetween(*to, containers)));
        }
        rules.extend(lans.into_iter().filter_map(pass));
        // Until the leases are known, a route to another network cannot be distinguished from a stale route
        // to another host's containers.
        if let Some(leased) = &self.leased {
            let is_routed = |subnet: &&Subnet| self.routed.iter().any(|(to, _)| to.overlaps(**subnet));
            rules.extend(
                leased
                    .iter()
                    .chain(&self.own)
                    .filter(is_routed)
                    .map(|subnet| FilterRule::Drop(Some(*subnet))),
            );
            rules.extend(self.routed.iter().filter_map(pass));
        }
        rules.push(FilterRule::Drop(None));
        rules
    }

    fn is_own(&self, addresses: Subnet) -> bool {
        self.own.is_some_and(|own| own.contains_subnet(addresses))
    }

    /// Returns the networks that the host may reach but its containers may not, because another host may
    /// lease a subnet in them.
    fn closed_to_containers(&self) -> impl Iterator<Item = &(Subnet, String)> {
        self.connected.iter().chain(&self.routed).filter(|(to, interface)| {
            let is_leasable =
                self.leasable.is_none_or(|(first, last)| to.base() <= last && to.last() >= first);
            is_leasable
                && !self.is_own(*to)
                && !SAFE_INTERFACES.contains(&interface.as_str())
                && is_safe_name(interface)
        })
    }

    /// Returns a warning if containers are blocked from one of the host's networks because its addresses may
    /// still be leased.
    pub(crate) fn gap(&self) -> Option<String> {
        let (leased, _) = self.leased.as_ref().zip(self.leasable)?;
        let is_free = |to: &Subnet| !leased.iter().any(|subnet| subnet.contains_subnet(*to));
        let (to, interface) = self.closed_to_containers().find(|(to, _)| is_free(to))?;
        let prefix = if to.base().is_ipv6() { "IPv6" } else { "" };
        Some(format!(
            "the route to {to} through {interface} bypasses the tunnel, and hosts may lease subnets there. \
             So only this host's own packets take it, unencrypted, and its containers' packets are \
             dropped. If containers need the route, set {prefix}SubnetMin and {prefix}SubnetMax in the \
             network config to a range that excludes it, and restart overlayd on all hosts"
        ))
    }

    fn chain_rules(&self, direction: &Direction) -> Vec<Rule> {
        let Direction { remote, not_remote, local, interface, .. } = *direction;
        let match_remote =
            |subnet: Option<Subnet>| subnet.map_or_else(Rule::new, |subnet| remote(Rule::new(), subnet));
        let mut rules = vec![not_remote(Rule::new(), self.network).leave_chain()];
        if let Some(own) = self.own
            && direction.attachment.hook == Hook::Postrouting
        {
            let from_host = Rule::new().source(Subnet::host(own.base()));
            rules.extend(Vpn::ALL.map(|vpn| from_host.clone().drop_marked(vpn.mark())));
        }
        rules.extend(self.rules().into_iter().map(|step| match step {
            FilterRule::Pass(subnet, name) => interface(match_remote(subnet), &name).leave_chain(),
            FilterRule::Drop(subnet) => match_remote(subnet).count_and_drop(),
            FilterRule::DropBetween(subnet, own) => local(match_remote(Some(subnet)), own).count_and_drop(),
        }));
        rules
    }

    pub(crate) fn layout(&self) -> Layout {
        let mut layout = Layout::default();
        for direction in &DIRECTIONS {
            add_rules(
                layout.attach(direction.name, direction.attachment.clone()),
                self.chain_rules(direction),
            );
        }
        layout
    }

    pub(crate) fn mangle_chains(&self) -> MangleChains {
        let chain = |direction: Direction| Chain {
            name: direction.chain,
            built_in: direction.built_in,
            rules: self.chain_rules(&direction),
        };
        MangleChains { family: self.network.family(), chains: DIRECTIONS.map(chain).into() }
    }
}

/// Returns whether an interface name is safe to embed in `iptables` input. The kernel also allows
/// names with quotes and semicolons.
fn is_safe_name(name: &str) -> bool {
    let stem = name.strip_suffix('*').filter(|stem| CONTAINER_PREFIXES.contains(stem)).unwrap_or(name);
    stem.starts_with(|first: char| first.is_ascii_alphanumeric())
        && stem.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c))
}

/// Returns the network that the filter in `mangle` protects, if both chains name the same network and end
/// with a drop.
pub(crate) fn network_in_mangle(listed: &Listing) -> Option<Subnet> {
    let [incoming, outgoing] = [0, 1].map(|index| {
        let [first, .., last] = listed.rules.get(index)?.as_slice() else { return None };
        let network = first.split(' ').find_map(|word| word.parse().ok())?;
        let others = (DIRECTIONS[index].not_remote)(Rule::new(), network).leave_chain();
        (*first == others.for_iptables() && last == "-j DROP").then_some(network)
    });
    incoming.filter(|_| incoming == outgoing)
}

/// Returns the network that a chain of the nftables table protects, if it ends with a drop.
pub(crate) fn network_in_chain(family: Family, rules: &[Vec<Instruction>]) -> Option<Subnet> {
    let [first, .., last] = rules else { return None };
    let [Count(_), Instruction::Verdict(Verdict::Drop)] = &last[..] else { return None };
    let [
        Load { .. },
        masking @ ..,
        Equals { value, is_inverted: true, .. },
        Instruction::Verdict(Verdict::Return),
    ] = &first[..]
    else {
        return None;
    };

    // For a prefix of whole bytes, `nft` loads only those. Weft 0.8.0 wrote the table with `nft`.
    let length = match masking {
        [Bitwise { mask, .. }] => mask.iter().map(|byte| byte.count_ones() as usize).sum(),
        [] => 8 * value.len(),
        _ => return None,
    };
    let octets = value.iter().chain(std::iter::repeat(&0)).take(usize::from(family.bits() / 8));
    let base = octets.fold(0, |number, byte| (number << 8) | u128::from(*byte));
    Subnet::new(family.address(base), u8::try_from(length).ok()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "tunnel_only_tests.rs"]
mod tests;
