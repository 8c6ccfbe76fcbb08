//! Our rules as a table of nftables. Input for `nft -f -` goes out, and the output of `nft list` comes in.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::FirewallConfig;
use super::basis::KUBE_PROXY_MARK;
use crate::types::{Family, Vni};

/// The family of our table as `nft` calls it.
pub(crate) fn family(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// The name of our table. Each network of a host has its own; the default network's are those of newer flannels.
pub(crate) fn table(of: Family, vni: Vni) -> String {
    let name = match of {
        Family::V4 => "flannel-ipv4",
        Family::V6 => "flannel-ipv6",
    };
    if vni == Vni::DEFAULT { name.to_owned() } else { format!("{name}-{vni}") }
}

/// The chains of our table: name, what it hooks into, rules as `nft list` prints them.
fn chains(wanted: &FirewallConfig) -> Vec<(&'static str, &'static str, Vec<String>)> {
    let device = wanted.device;
    let family = family(wanted.network.family());
    let translated =
        |rules: Vec<String>| rules.iter().map(|rule| translated(rule, device.as_str(), family)).collect();
    let mut chains = Vec::new();
    if wanted.ip_masq {
        let rules = translated(wanted.masquerade());
        chains.push(("postrtg", "type nat hook postrouting priority 100; policy accept;", rules));
    }
    if wanted.forward {
        let rules = translated(wanted.accept());
        chains.push(("forward", "type filter hook forward priority 0; policy accept;", rules));
    }
    chains
}

/// A rule of ours for `iptables` in the words of `nft`.
fn translated(rule: &str, device: &str, family: &str) -> String {
    let (conditions, verdict) = rule.split_once(" -j ").unwrap_or((rule, ""));
    let conditions = conditions.replace(KUBE_PROXY_MARK, "meta mark & 0x00004000 == 0x00004000");
    let mut text = conditions.replace(device, &format!("\"{device}\""));
    let [source, destination] = ["saddr", "daddr"].map(|which| format!("{family} {which}"));
    for (option, key) in [("-s", source.as_str()), ("-d", &destination), ("-i", "iifname"), ("-o", "oifname")]
    {
        text = text.replace(&format!("! {option}"), &format!("{key} !=")).replace(option, key);
    }
    format!("{text} {}", verdict.to_lowercase())
}

/// The whole table, one transaction: ours is replaced, nothing else touched.
pub(crate) fn ruleset(wanted: &FirewallConfig) -> String {
    let family = wanted.network.family();
    let name = table(family, wanted.vni);
    let mut text = removal(family, &name);
    let _ = writeln!(text, "table {} {name} {{", self::family(family));
    for (name, hook, rules) in chains(wanted) {
        let _ = writeln!(text, "\tchain {name} {{\n\t\t{hook}\n\t\t{}\n\t}}", rules.join("\n\t\t"));
    }
    text.push_str("}\n");
    text
}

/// Removes a table, whether it exists or not.
pub(crate) fn removal(of: Family, table: &str) -> String {
    let family = family(of);
    format!("add table {family} {table}\ndelete table {family} {table}\n")
}

/// Whether our table, as `nft list table` prints it, holds exactly our rules.
pub(crate) fn is_complete(wanted: &FirewallConfig, listing: &str) -> bool {
    let listed = rules(listing);
    let wanted = chains(wanted);
    wanted.len() == listed.len()
        && wanted
            .iter()
            .all(|(name, _, rules)| listed.get(name).is_some_and(|have| have.iter().eq(rules.iter())))
}

/// The table in which earlier versions kept the rules of every network, if it holds this one's: it is to go then.
pub(crate) fn is_outdated(wanted: &FirewallConfig, listing: &str) -> bool {
    let rule = format!("{} saddr {} ", family(wanted.network.family()), wanted.network);
    wanted.vni != Vni::DEFAULT && listing.lines().any(|line| line.trim().starts_with(&rule))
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
