//! Our rules as a table of nftables.

use std::collections::BTreeMap;

use super::FirewallConfig;
use super::table::{Chain, Listed, Table};
use crate::types::{Family, Vni};

/// The family of our table as `nft` calls it.
pub(crate) fn family(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// Our table. Each network of a host has its own; the default network's have the names of newer flannels'.
pub(crate) fn table(wanted: &FirewallConfig) -> Table {
    let (family, vni) = (wanted.network.family(), wanted.vni);
    let name = if family == Family::V4 { "flannel-ipv4" } else { "flannel-ipv6" };
    let name = if vni == Vni::DEFAULT { name.to_owned() } else { format!("{name}-{vni}") };
    let nat = Chain { kind: "nat", ..Chain::filter("postrtg", "postrouting", 100, wanted.masquerade()) };
    let forward = Chain::filter("forward", "forward", 0, wanted.accept());
    let chains = wanted.ip_masq.then_some(nat).into_iter().chain(wanted.forward.then_some(forward));
    Table { family, name, chains: chains.collect() }
}

/// Whether the default network's table holds this other network's rules, as it did in earlier versions.
pub(crate) fn is_outdated(wanted: &FirewallConfig, listed: &Listed) -> bool {
    let start = format!("{} saddr {} ", family(wanted.network.family()), wanted.network);
    wanted.vni != Vni::DEFAULT && listed.rules.values().flatten().any(|rule| rule.starts_with(&start))
}

/// The rules of each chain in what `nft list table` prints.
pub(super) fn rules(listing: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut chains: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut current = None;
    for line in listing.lines().map(str::trim) {
        let opening = line.strip_prefix("chain ").and_then(|rest| rest.split_once(" {"));
        if let Some((name, _)) = opening {
            current = Some(name);
            chains.insert(name, vec![]);
        } else if line == "}" {
            current = None;
        } else if let Some(rules) = current.and_then(|name| chains.get_mut(name)) {
            // The hook is printed in other words than it was given in, and cannot be changed in place.
            if !line.is_empty() && !line.starts_with("type ") {
                rules.push(line);
            }
        }
    }
    chains
}
