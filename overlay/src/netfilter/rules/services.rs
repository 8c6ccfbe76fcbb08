//! Defines the rules that let the load balancer's connections to this host's replicas pass dockerd's rules.
//! This module performs no I/O.
//!
//! | chain | accepts |
//! |---|---|
//! | `DOCKER` | connections to a published port. dockerd accepts its own published ports here, so the administrator's rules in `DOCKER-USER` apply to both |
//! | `DOCKER-USER` | connections to a service from this host's other container networks, through which a container's default route may lead. Internal networks stay closed |
//!
//! If dockerd uses nftables, the packets of such connections get the mark that it accepts until they are
//! answered. See [`super::docker_table`].

use std::collections::BTreeSet;

use overlay_api::wire::mesh::reach::Port;
use overlay_types::{Subnet, Vni};

use super::docker_table::{Mark, leaves_its_bridge};
use super::iptables::{ChainRules, Position, RuleListing, Stale};
use super::rule::Rule;
use crate::host::kernel::nftables::expression::is_new;
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

/// The marking chain runs after the load balancer's DNAT.
const MARK_PRIORITY: i32 = -70;
/// The bridges of Docker's user-defined networks.
const OTHER_BRIDGES: &str = "br-*";

/// The destinations that the load balancer translates in one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceAccess {
    /// This host's subnet.
    pub own: Subnet,
    pub ranges: Vec<Subnet>,
    pub ports: BTreeSet<Port>,
}

/// Returns the name of our table, which is also the comment of our rules in `iptables`.
pub(crate) fn name(vni: Vni) -> String {
    format!("overlayd-docker-services-{vni}")
}

/// Returns the bridges of Docker's internal networks, for which dockerd has rules such as
/// `! -d 172.20.0.0/16 -i br-1f -j DROP`.
fn internal_bridges<'a>(filter: &RuleListing<'a>) -> Vec<&'a str> {
    let rules =
        ["DOCKER-ISOLATION-STAGE-1", "DOCKER-INTERNAL"].into_iter().flat_map(|chain| filter.rules(chain));
    let bridge = |rule: &'a str| {
        let (_, rest) = rule.strip_prefix("! -d ")?.strip_suffix(" -j DROP")?.split_once(" -i ")?;
        rest.split(' ').next()
    };
    rules.copied().filter_map(bridge).collect()
}

/// Returns dockerd's iptables chains, each with our rules for it. `None` removes the rules.
pub(crate) fn chains(vni: Vni, access: Option<&ServiceAccess>, filter: &RuleListing<'_>) -> [ChainRules; 2] {
    let mut to_ports = Vec::new();
    let mut between_bridges = Vec::new();
    if let Some(ServiceAccess { own, ranges, ports }) = access {
        let inbound = || Rule::new().not_source(*own).destination(*own);
        let reply = || Rule::new().source(*own).not_destination(*own);
        to_ports.extend(ports.iter().map(|port| inbound().translated_from_port(*port).accept()));
        // dockerd drops these packets too, but only after the following rules would have accepted them.
        between_bridges.extend(
            internal_bridges(filter).into_iter().map(|bridge| inbound().input(bridge).count_and_drop()),
        );
        between_bridges.extend(
            ranges
                .iter()
                .flat_map(|range| [inbound(), reply()].map(|rule| rule.translated_from(*range).accept())),
        );
        for port in ports {
            let directions = [inbound().input(OTHER_BRIDGES), reply().output(OTHER_BRIDGES)];
            between_bridges.extend(directions.map(|rule| rule.translated_from_port(*port).accept()));
        }
    }
    let chain = |chain, position, rules: Vec<Rule>| ChainRules {
        table: "filter",
        chain,
        rules: rules.into_iter().map(|rule| rule.comment(name(vni)).for_iptables()).collect(),
        position,
        stale: Stale::Commented(name(vni)),
    };
    [
        chain("DOCKER", Position::BeforeDrops, to_ports),
        chain("DOCKER-USER", Position::BeforeCatchAll, between_bridges),
    ]
}

/// Builds the table that marks new connections for dockerd's nftables rules.
pub(crate) fn layout(ServiceAccess { own, ranges, ports }: &ServiceAccess, mark: Mark) -> Layout {
    let to_addresses = ranges.iter().map(|range| Rule::new().translated_from(*range));
    let to_ports = ports.iter().map(|port| Rule::new().translated_from_port(*port));

    let mut layout = Layout::default();
    let chain = layout.base_chain("marking", Hook::Prerouting, MARK_PRIORITY);
    for rule in to_addresses.chain(to_ports) {
        let marking = [is_new(), leaves_its_bridge(), mark.applied()];
        chain.rule(rule.destination(*own).expressions().into_iter().chain(marking));
    }
    layout
}
