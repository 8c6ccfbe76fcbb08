//! Defines the rules that let overlay traffic through the nftables table of dockerd 29
//! (`--firewall-backend=nftables`). This module performs no I/O: it builds our own table, and for
//! dockerd's it parses the output of `nft list` and generates input for `nft -f -`.
//!
//! Two of dockerd's chains drop packets that reach a container from anywhere but its bridge, and an accept in
//! another table cannot override that. A rule inside those chains can, but dockerd rewrites a chain whenever
//! it changes it. It rewrites the `raw` chain at every container start, which would briefly cut off all other
//! containers. So a separate table modifies overlay packets so that dockerd's drop rules no longer match:
//!
//! | dockerd's chain | drops packets by | our table gives overlay packets |
//! |---|---|---|
//! | `raw-PREROUTING` | their destination, a container | a temporary destination, `240.0.0.2` for `172.17.71.2`, from just before that chain until just after it |
//! | `filter-FORWARD` | the bridge that they leave through | the mark that dockerd accepts, if it was given one (`--bridge-accept-fwmark`) |
//!
//! If dockerd accepts no mark, our accept rule goes into `filter-FORWARD` itself, which dockerd rewrites only
//! when it starts. IPv6 has the same tables and chains.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_api::host_networks::is_overlay_device;
use overlay_types::{DeviceName, Family, Subnet, Vni};

use super::rule::Rule;
use super::unmasqueraded::Unmasqueraded;
use super::{FirewallConfig, nftables};
use crate::host::kernel::nftables::expression::{Expression, Field};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::table::Hook;

/// dockerd's table, in the families `ip` and `ip6`.
pub(crate) const DOCKER_TABLE: &str = "docker-bridges";
/// The base chain in which dockerd filters packets that are forwarded to its bridges.
const FORWARD: &str = "filter-FORWARD";
/// The name prefix of dockerd's per-bridge chains, which hold the drop rules.
const FORWARD_IN: &str = "filter-forward-in__";

/// Returns the reserved prefix to which destinations are rewritten while packets traverse dockerd's `raw`
/// chain. No host has an address in it.
fn placeholder_prefix(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(240, 0, 0, 0).into(),
        Family::V6 => Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0).into(),
    }
}

/// A firewall mark that dockerd accepts. A packet matches if `mark & mask == value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    value: u32,
    mask: u32,
}

impl Mark {
    /// Finds the mark from `--bridge-accept-fwmark`, if any, in the `nft list` output of dockerd's table.
    pub(crate) fn accepted(listing: &str) -> Option<Self> {
        let chains = nft_rules(listing);
        let mut rules =
            chains.iter().filter(|(chain, _)| chain.starts_with(FORWARD_IN)).flat_map(|(_, rules)| rules);
        rules.find_map(|rule| Self::parse_rule(rule))
    }

    /// Returns the action that adds this mark to a packet's.
    pub(super) fn applied(self) -> Expression<'static> {
        Expression::SetMark { value: self.value, mask: self.mask }
    }

    /// Parses `meta mark 0x00000001 ... accept ...`, or with a mask
    /// `meta mark & 0x00000003 == 0x00000001 ...`.
    fn parse_rule(rule: &str) -> Option<Self> {
        let mut words = rule.strip_prefix("meta mark ")?.split(' ');
        let mut number = || {
            let word = words.find(|word| !matches!(*word, "&" | "and" | "=="))?;
            word.strip_prefix("0x")
                .map_or_else(|| word.parse(), |digits| u32::from_str_radix(digits, 16))
                .ok()
        };
        let first = number()?;
        let has_mask = rule.contains(" == ");
        let (value, mask) = if has_mask { (number()?, first) } else { (first, u32::MAX) };
        words.any(|word| word == "accept").then_some(Self { value, mask })
    }
}

/// Returns the name of our table.
pub(crate) fn name(vni: Vni) -> String {
    format!("overlayd-docker-{vni}")
}

/// Builds our table for one overlay network.
pub(crate) fn layout(wanted: &FirewallConfig, unmasqueraded: &Unmasqueraded, mark: Option<Mark>) -> Layout {
    let subnet = wanted.subnet;
    let placeholder = Subnet::containing(placeholder_prefix(subnet.family()), subnet.len())
        .expect("the length is that of another subnet in the same family");
    let mut layout = Layout::default();

    // `raw` chains have the priority -300.
    for (name, priority, from, to) in
        [("before-raw", -301, subnet, placeholder), ("after-raw", -299, placeholder, subnet)]
    {
        let chain = layout.base_chain(name, Hook::Prerouting, priority);
        for rule in overlay_packets(wanted).chain(unmasqueraded.replies()) {
            let matches = rule.destination(from).expressions();
            chain.rule(matches.into_iter().chain([Expression::SetDestinationPrefix(to)]));
        }
    }

    if let Some(mark) = mark {
        let chain = layout.base_chain("marking", Hook::Prerouting, -150);
        let ingress_devices = wanted.ingress_devices().count();
        for (index, rule) in overlay_packets(wanted).enumerate() {
            let mut expressions = rule.destination(subnet).expressions();
            if index >= ingress_devices {
                expressions.push(leaves_its_bridge());
            }
            chain.rule(expressions.into_iter().chain([mark.applied()]));
        }
    }
    unmasqueraded.add_new_flow_drops(wanted, &mut layout);
    layout
}

/// Matches the overlay's packets at each device on which they arrive, and then at each bridge that shares the
/// subnet.
pub(super) fn overlay_packets(wanted: &FirewallConfig) -> impl Iterator<Item = Rule> {
    let bridges = wanted.bridges().iter().map(ToString::to_string);
    let devices = wanted.ingress_devices().map(|device| device.to_string()).chain(bridges);
    devices.map(|device| Rule::new().input(&device).source(wanted.network))
}

/// Matches the packets that are routed to another device. Traffic within one bridge is left to dockerd
/// (`--icc`).
pub(super) fn leaves_its_bridge() -> Expression<'static> {
    Expression::Is(Field::HairpinPath, vec![0; 4])
}

/// Returns the `nft` commands that update our rules in dockerd's table, given the output of
/// `nft -a list table`. The result is empty if nothing needs to change. Copies of our rules in other chains
/// are deleted.
pub(crate) fn docker_changes(wanted: &FirewallConfig, listing: &str) -> String {
    let FirewallConfig { network, subnet, .. } = wanted;
    let ip = nftables::family(network.family());
    let accept = format!("{ip} saddr {network} {ip} daddr {subnet} accept");
    let from_device = |device: DeviceName| format!("iifname \"{device}\" {accept}");
    let between_bridges = |bridge: &&str| format!("iifname \"{bridge}\" oifname != \"{bridge}\" {accept}");
    let ours: Vec<String> = wanted
        .ingress_devices()
        .map(from_device)
        .chain(wanted.bridges().iter().map(between_bridges))
        .collect();
    // Recognise our rules whichever device and subnet they were created for.
    let is_ours = |rule: &str| {
        is_overlay_accept_rule(rule) && rule.contains(&format!(" {ip} saddr {network} {ip} daddr "))
            || rule.starts_with(&format!("iifname \"{}\" {ip} saddr ", wanted.device))
                && is_overlay_device(wanted.device.as_str())
    };
    let is_needed = wanted.docker && Mark::accepted(listing).is_none();
    let mut changes = String::new();
    for (chain, rules) in nft_rules(listing) {
        let is_needed = is_needed && chain == FORWARD;
        // Our rules must be at the start of the chain, but other networks' accept rules may precede them.
        let leading =
            rules.iter().map(|line| split_handle(line).0).take_while(|rule| is_overlay_accept_rule(rule));
        let leading: Vec<&str> = leading.collect();
        let in_place =
            |rule: &str| is_needed && ours.iter().any(|ours| ours == rule) && leading.contains(&rule);
        for (line, handle) in rules.iter().map(|line| split_handle(line)) {
            if is_ours(line) && !in_place(line) {
                let _ = writeln!(changes, "delete rule {ip} {DOCKER_TABLE} {chain} handle {handle}");
            }
        }
        for rule in ours.iter().filter(|rule| is_needed && !in_place(rule)) {
            let _ = writeln!(changes, "insert rule {ip} {DOCKER_TABLE} {chain} {rule}");
        }
    }
    changes
}

/// Returns whether a rule has the form of an overlay network's accept rule.
fn is_overlay_accept_rule(rule: &str) -> bool {
    let has_source = rule.contains("\" ip saddr ") || rule.contains("\" ip6 saddr ");
    rule.starts_with("iifname \"") && has_source && rule.ends_with(" accept")
}

/// Splits `RULE # handle 7` into the rule and the handle.
fn split_handle(line: &str) -> (&str, &str) {
    line.rsplit_once(" # handle ").unwrap_or((line, ""))
}

/// Parses the output of `nft list table` into the rules of each chain.
fn nft_rules(listing: &str) -> BTreeMap<&str, Vec<&str>> {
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
            // The line with the hook is no rule.
            if !line.is_empty() && !line.starts_with("type ") {
                rules.push(line);
            }
        }
    }
    chains
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::tests::{listed, wanted};
    use super::*;

    const RULE: &str = "iifname \"flannel.1\" ip saddr 172.17.0.0/16 ip daddr 172.17.71.0/24 accept";

    /// Returns a listing of dockerd's table, with `first` at the start of both base chains and `accepting`
    /// before the per-bridge drop.
    fn listing(first: &str, accepting: &str) -> String {
        format!(
            "table ip docker-bridges {{ # handle 3\n\tmap m {{ # handle 9\n\t\ttype ifname : verdict\n\t}}\n\
             \n\
             \tchain filter-FORWARD {{ # handle 1\n\t\ttype filter hook forward priority filter; policy \
             accept;\n{first}\
             \t\toifname vmap @m # handle 5\n\t}}\n\n\tchain filter-forward-in__docker0 {{ # handle 2\n\
             {accepting}\t\tcounter packets 0 bytes 0 drop # handle 6\n\t}}\n\n\
             \tchain raw-PREROUTING {{ # handle 7\n\t\ttype filter hook prerouting priority raw; policy \
             accept;\n{first}\t\tip daddr 172.17.71.2 iifname != \"docker0\" counter packets 0 bytes 0 drop \
             # handle 8\n\t}}\n}}\n"
        )
    }

    #[test]
    fn accept_rule_goes_only_into_dockerds_forward_chain() {
        let want = wanted("172.17.71.0/24");
        let insert = format!("insert rule ip docker-bridges filter-FORWARD {RULE}\n");
        assert_eq!(docker_changes(&want, &listing("", "")), insert);
        // Our rule is in both chains, after another network's rule.
        let ours = format!("\t\t{RULE} # handle 12\n");
        let blue = ours.replace("flannel.1", "flannel.2").replace("172.17", "172.21").replace("12", "13");
        let both = listing(&format!("{blue}{ours}"), "");
        let [from_forward, from_raw] = ["filter-FORWARD", "raw-PREROUTING"]
            .map(|chain| format!("delete rule ip docker-bridges {chain} handle 12\n"));
        assert_eq!(docker_changes(&want, &both), from_raw);
        let late = listing(&format!("\t\tcounter drop # handle 11\n{ours}"), "");
        assert_eq!(docker_changes(&want, &late), format!("{from_forward}{insert}{from_raw}"));
        let off = FirewallConfig { docker: false, ..want };
        assert_eq!(docker_changes(&off, &both), format!("{from_forward}{from_raw}"));
        assert_eq!(docker_changes(&off, &listing("", "")), "");
        // dockerd accepts a mark.
        let accepting = "\t\tmeta mark 0x00000001 counter packets 0 bytes 0 accept comment \"ALLOW FW MARK\" \
            # handle 14\n";
        assert_eq!(docker_changes(&want, &listing("", accepting)), "");
        assert_eq!(docker_changes(&want, &listing(&ours, accepting)), format!("{from_forward}{from_raw}"));
    }

    #[test]
    fn ipv6_has_its_own_rule() {
        let config = |network: &str, subnet: &str| FirewallConfig {
            network: network.parse().unwrap(),
            subnet: subnet.parse().unwrap(),
            ..wanted("172.17.71.0/24")
        };
        let want = config("fd00:17::/48", "fd00:17:0:58::/64");
        let rule = "iifname \"flannel.1\" ip6 saddr fd00:17::/48 ip6 daddr fd00:17:0:58::/64 accept";
        assert_eq!(
            docker_changes(&want, &listing("", "")),
            format!("insert rule ip6 docker-bridges filter-FORWARD {rule}\n")
        );
        assert!(!docker_changes(&want, &listing(&format!("\t\t{rule} # handle 12\n"), "")).contains(FORWARD));
    }

    #[test]
    fn rules_follow_the_device() {
        let want = wanted("172.17.71.0/24");
        let eth0 = DeviceName::new("eth0");
        let direct = FirewallConfig { uplink: Some(eth0), ..want };
        let [tunnels, uplinks] = ["flannel.1", "eth0"].map(|device| RULE.replace("flannel.1", device));
        let listing_with = |rules: &[&String]| {
            let lines = rules.iter().enumerate().map(|(n, rule)| format!("\t\t{rule} # handle {}\n", 20 + n));
            listing(&lines.collect::<String>(), "").replacen("raw-PREROUTING", "other", 1)
        };
        let forward_changes =
            |text: &str| text.lines().filter(|line| !line.contains(" other ")).collect::<Vec<_>>().join("\n");
        let both = listing_with(&[&uplinks, &tunnels]);
        assert_eq!(forward_changes(&docker_changes(&direct, &both)), "");
        // Switch to a backend without a tunnel, and then to one with only a tunnel.
        let host_gw = FirewallConfig { device: eth0, ..want };
        let delete = |handle| format!("delete rule ip docker-bridges filter-FORWARD handle {handle}");
        assert_eq!(forward_changes(&docker_changes(&host_gw, &both)), delete(21));
        assert_eq!(forward_changes(&docker_changes(&host_gw, &listing_with(&[&uplinks]))), "");
        assert_eq!(forward_changes(&docker_changes(&want, &both)), delete(20));
    }

    #[test]
    fn accepted_mark_is_parsed_from_dockerds_table() {
        let mark = |rule: &str| Mark::accepted(&listing("", &format!("\t\t{rule} # handle 14\n")));
        let rest = "counter packets 0 bytes 0 accept comment \"ALLOW FW MARK\"";
        let value = 1;
        let mask = u32::MAX;
        assert_eq!(mark(&format!("meta mark 0x00000001 {rest}")), Some(Mark { value, mask }));
        assert_eq!(
            mark(&format!("meta mark & 0x00000003 == 0x00000001 {rest}")),
            Some(Mark { value, mask: 3 })
        );
        assert_eq!(mark("meta mark 0x00000001 counter packets 0 bytes 0 drop"), None);
        assert_eq!(mark("iifname \"docker0\" counter packets 0 bytes 0 accept"), None);
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn table_hides_and_marks_the_overlays_packets() {
        let want = FirewallConfig { is_divided: true, ..wanted("172.17.71.0/24") };
        let lan = Unmasqueraded::new(&want, &["10.0.0.0/8".parse().unwrap()].into(), std::iter::empty());
        let text = listed(Family::V4, layout(&want, &lan, Some(Mark { value: 1, mask: 3 })));
        for rule in [
            "iifname \"weft0\" ip saddr 172.17.0.0/16 ip daddr 172.17.71.0/24 ip daddr set ip daddr & ",
            "ip daddr 240.0.0.0/24 ip daddr set ip daddr & ",
            "\"flannel.1\" ip saddr 172.17.0.0/16 ip daddr 172.17.71.0/24 meta mark set meta mark & ",
            "\"docker0\" ip saddr 172.17.0.0/16 ip daddr 172.17.71.0/24 fib daddr . iif oif 0 meta mark set ",
            "meta l4proto != tcp ct state new ct original ip daddr 172.17.71.0/24 drop",
        ] {
            assert!(text.contains(rule), "{rule} in {text}");
        }
    }
}
