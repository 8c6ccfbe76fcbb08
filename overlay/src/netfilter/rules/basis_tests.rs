//! Tests the two sets of forwarding and masquerading rules: their verdicts on all kinds of packets, and the
//! transition from one set to the other.

use std::net::IpAddr;

use overlay_api::host_networks::{HostNetworks, ReachableNetwork, ReachedBy};
use overlay_types::Subnet;

use super::iptables::{covers, interface_matches, plan_changes};
use super::scope::ScopeChoice;
use super::tests::{apply, reconcile, ruleset, wanted};
use super::*;

const BY_SUBNET: RuleScope = RuleScope::Subnet { former: None };

fn with_overlapping_lan() -> FirewallConfig {
    FirewallConfig { scope: BY_SUBNET, ..wanted("172.17.71.0/24") }
}

/// Returns the target of the first rule that matches a packet with this source, input interface, destination
/// and output interface.
fn verdict(rules: &[String], [from, input, to, output]: [&str; 4]) -> String {
    let address = |text: &str| Some(Subnet::host(text.parse::<IpAddr>().unwrap()));
    let matches = |rule: &&String| {
        let mut words = rule.split(' ');
        let mut negated = false;
        while let Some(word) = words.next() {
            let mut value = || words.next().unwrap();
            let holds = match word {
                "!" => {
                    negated = true;
                    continue;
                }
                "-s" => covers(value(), address(from)),
                "-d" => covers(value(), address(to)),
                "-i" => interface_matches(value(), input),
                "-o" => interface_matches(value(), output),
                "-p" => value() == "tcp",
                "-j" => return true,
                "--mark" => value().is_empty(),
                "-m" | "--comment" => !value().is_empty(),
                other => panic!("{other} in {rule}"),
            };
            if holds == std::mem::take(&mut negated) {
                return false;
            }
        }
        false
    };
    let first_match = rules.iter().find(matches);
    first_match.and_then(|rule| rule.split_once("-j ")?.1.split(' ').next()).unwrap_or_default().to_owned()
}

/// This host has the LANs 172.17.200.0/24 and 172.17.201.0/24 at eth1 and eth2.
#[test]
fn a_lan_inside_the_network_is_treated_like_one_outside() {
    let chains = chains(&with_overlapping_lan(), None, &RuleListing::default());
    let [here, there, lan, world] = ["172.17.71.2", "172.17.9.2", "172.17.200.5", "198.51.100.7"];
    for (what, packet, is_accepted, is_masqueraded) in [
        ("between containers here", [here, "docker0", "172.17.71.3", "docker0"], true, false),
        ("to another host", [here, "docker0", there, "flannel.1"], true, false),
        ("from another host", [there, "flannel.1", here, "docker0"], true, false),
        ("to the LAN", [here, "docker0", lan, "eth1"], true, true),
        ("to the world", [here, "docker0", world, "eth0"], true, true),
        ("to a group in the LAN", [here, "docker0", "224.0.0.251", "eth1"], true, false),
        ("from the LAN", [lan, "eth1", here, "docker0"], true, false),
        ("from the world", [world, "eth0", here, "docker0"], true, false),
        ("from the LAN through this host", [lan, "eth1", there, "flannel.1"], true, true),
        ("from the world through this host", [world, "eth0", there, "flannel.1"], true, true),
        ("back to the LAN", [there, "flannel.1", lan, "eth1"], true, false),
        ("between LANs", [lan, "eth1", "172.17.201.5", "eth2"], false, false),
        ("from the LAN to the world", [lan, "eth1", world, "eth0"], false, false),
        ("from the world to the LAN", [world, "eth0", lan, "eth1"], false, false),
        ("from this host to its containers", ["172.17.71.1", "", here, "docker0"], true, false),
        ("from this host to others' containers", ["172.17.71.0", "", there, "flannel.1"], true, false),
        ("from its address in the LAN to those", ["172.17.200.1", "", there, "flannel.1"], true, true),
        ("from its address in the LAN to its containers", ["172.17.200.1", "", here, "docker0"], true, false),
        ("from this host to the LAN", ["172.17.200.1", "", lan, "eth1"], false, false),
    ] {
        assert_eq!(verdict(&chains[0].rules, packet) == "MASQUERADE", is_masqueraded, "{what}");
        assert_eq!(verdict(&chains[1].rules, packet) == "ACCEPT", is_accepted, "{what}");
    }
}

#[test]
#[ignore = "needs root: tests/run"]
fn nftables_table_has_the_subnet_scoped_rules() {
    let want = with_overlapping_lan();
    let text = ruleset(&want);
    for rule in [
        "ip daddr 172.17.71.0/24 oifname != \"flannel.1\" return",
        "ip saddr 172.17.71.0/24 ip daddr != 224.0.0.0/4 masquerade",
        "ip saddr != 172.17.71.0/24 ip daddr 172.17.0.0/16 oifname \"flannel.1\" masquerade",
        "ip saddr 172.17.0.0/16 iifname \"flannel.1\" accept",
    ] {
        assert!(text.contains(&format!("\t{rule}\n")), "{rule} in {text}");
    }
}

/// Brings both tables up to date, given the rules of POSTROUTING and of FORWARD.
fn reconcile_both(want: &FirewallConfig, [nat, filter]: [&str; 2]) -> [String; 2] {
    [reconcile(want, "nat", nat, ""), reconcile(want, "filter", filter, "")]
}

/// The LAN and the overlay share one device.
#[test]
fn without_a_tunnel_containers_reach_a_lan_inside_the_network() {
    let wanted = FirewallConfig { device: DeviceName::new("eth0"), ..with_overlapping_lan() };
    let chains = chains(&wanted, None, &RuleListing::default());
    let [here, there, lan] = ["172.17.71.2", "172.17.9.2", "172.17.200.5"];
    for (packet, forward, postrouting) in [
        ([here, "docker0", lan, "eth0"], "ACCEPT", "MASQUERADE"),
        ([here, "docker0", there, "eth0"], "ACCEPT", "MASQUERADE"),
        ([there, "eth0", here, "docker0"], "ACCEPT", "RETURN"),
        ([lan, "eth0", "172.17.201.5", "eth0"], "", ""),
    ] {
        let [nat, filter] = [&chains[0], &chains[1]].map(|chain| verdict(&chain.rules, packet));
        assert_eq!([filter.as_str(), nat.as_str()], [forward, postrouting], "{packet:?}");
    }
}

#[test]
fn new_rule_set_keeps_the_position_of_the_old_one() {
    let network_scoped = wanted("172.17.71.0/24");
    let subnet_scoped = with_overlapping_lan();
    let before = reconcile_both(
        &network_scoped,
        ["-A POSTROUTING -o eth7 -j ACCEPT\n", "-A FORWARD -i eth7 -j ACCEPT\n"],
    );
    // Another program appends its own rules.
    let [nat, filter] = &before;
    let before = [format!("{nat}-A POSTROUTING -j SNAT\n"), format!("{filter}-A FORWARD -i eth8 -j DROP\n")];
    let [nat, filter] = &before;
    let after = reconcile_both(&subnet_scoped, [nat, filter]);
    for (text, (last, ours)) in after.iter().zip([("-j SNAT\n", 5), ("-i eth8 -j DROP\n", 4)]) {
        assert!(
            text.ends_with(last) && text.matches("--comment overlayd-172-17-0-0-16 ").count() == ours,
            "{text}"
        );
    }
    let [nat, filter] = &after;
    assert_eq!(reconcile_both(&network_scoped, [nat, filter]), before);
    // The subnet and the device change.
    let moved = FirewallConfig {
        subnet: "172.17.72.0/24".parse().unwrap(),
        vni: Vni::try_from(7).unwrap(),
        device: DeviceName::new("flannel.7"),
        ..subnet_scoped
    };
    let renamed = after
        .clone()
        .map(|text| text.replace("172.17.71.0", "172.17.72.0").replace("flannel.1", "flannel.7"));
    assert_eq!(reconcile_both(&moved, [nat, filter]), renamed);
    let off = FirewallConfig { ip_masq: false, forward: false, ..moved };
    assert_eq!(reconcile_both(&off, [nat, filter]).map(|text| text.lines().count()), [2, 2]);
}

/// The new set goes after other programs' rules, but before a final REJECT.
#[test]
fn one_set_takes_the_place_of_the_other_before_a_reject() {
    let foreign = "-P FORWARD DROP\n-A FORWARD -s 172.17.200.0/24 -j ACCEPT\n";
    let reject = "-A FORWARD -j REJECT\n";
    let before = reconcile(&wanted("172.17.71.0/24"), "filter", &format!("{foreign}{reject}"), "");
    let after = reconcile(&with_overlapping_lan(), "filter", &before, "");
    assert!(after.starts_with(foreign) && after.ends_with(reject) && after.lines().count() == 7, "{after}");
    assert_eq!(reconcile(&wanted("172.17.71.0/24"), "filter", &after, ""), before);
}

#[test]
fn similar_rules_of_other_programs_are_preserved() {
    let others = |subnet: &str, network: &str, vni: u64| {
        let network = network.parse().unwrap();
        let want = FirewallConfig { network, vni: Vni::try_from(vni).unwrap(), ..wanted(subnet) };
        [want, FirewallConfig { scope: BY_SUBNET, ..want }].map(|want| reconcile_both(&want, ["", ""]))
    };
    // Foreign rules that match our containers, a LAN, and the overlay device.
    let nat = "-A POSTROUTING -s 172.17.71.0/24 ! -d 224.0.0.0/4 -j MASQUERADE\n\
               -A POSTROUTING -s 172.17.200.0/24 ! -d 224.0.0.0/4 -j MASQUERADE\n\
               -A POSTROUTING -s 172.17.71.0/24 -d 172.17.0.0/16 -o flannel.1 -j RETURN\n";
    let filter =
        "-A FORWARD -s 172.17.0.0/16 -i flannel.1 -j ACCEPT\n-A FORWARD -s 172.17.200.0/24 -j ACCEPT\n";
    let mut kept = vec![[nat.to_owned(), filter.to_owned()]];
    // Other overlay networks on this host: one that contains ours, and one inside it.
    kept.extend(others("172.16.3.0/24", "172.16.0.0/12", 2));
    kept.extend(others("172.17.130.0/24", "172.17.128.0/17", 3));
    let network_scoped = wanted("172.17.71.0/24");
    for want in [network_scoped, with_overlapping_lan()] {
        let off = FirewallConfig { ip_masq: false, forward: false, ..want };
        for [nat, filter] in &kept {
            assert_eq!(reconcile_both(&off, [nat, filter]), [nat.clone(), filter.clone()]);
            let [with_nat, with_filter] = reconcile_both(&want, [nat, filter]);
            assert!(with_nat.starts_with(nat) && with_filter.starts_with(filter), "{with_nat}{with_filter}");
        }
    }
}

/// Evaluates packets after every single step of a change of rule set, subnet or choice of source ports.
#[test]
fn verdicts_stay_correct_during_a_transition() {
    let [here, there, lan, world] = ["172.17.71.2", "172.17.9.2", "172.17.200.5", "198.51.100.7"];
    let network_scoped = wanted("172.17.71.0/24");
    let subnet_scoped = with_overlapping_lan();
    let mut changes = Vec::new();
    for (from, to) in [
        (network_scoped, subnet_scoped),
        (subnet_scoped, network_scoped),
        (wanted("172.17.70.0/24"), network_scoped),
        (network_scoped, network_scoped),
        (subnet_scoped, subnet_scoped),
    ] {
        let both = |config| [false, true].map(|random_ports| FirewallConfig { random_ports, ..config });
        changes.extend(both(from).into_iter().flat_map(|from| both(to).map(|to| (from, to))));
    }

    for (from, to) in changes {
        let [nat, filter] = reconcile_both(&from, ["", ""]);
        for (chain, text) in chains(&to, None, &RuleListing::default()).iter().zip([nat, filter]) {
            let steps = plan_changes(chain, &RuleListing::parse(&text));
            for count in 0..=steps.len() {
                let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
                apply(chain.chain, &steps[..count], &mut lines);
                let current = RuleListing::parse(&lines.join("\n"))
                    .rules(chain.chain)
                    .iter()
                    .map(|r| (*r).to_owned())
                    .collect::<Vec<_>>();
                for (packet, is_masqueraded) in [
                    ([here, "docker0", there, "flannel.1"], false),
                    ([there, "flannel.1", here, "docker0"], false),
                    ([here, "docker0", world, "eth0"], true),
                    ([world, "eth0", there, "flannel.1"], true),
                    ([lan, "eth1", "172.17.201.5", "eth2"], false),
                ] {
                    let verdict = verdict(&current, packet);
                    let is_right = if chain.table == "nat" {
                        (verdict == "MASQUERADE") == is_masqueraded
                    } else {
                        verdict == "ACCEPT" || packet[0] == lan
                    };
                    assert!(is_right, "{verdict} {packet:?} after {count} of {steps:?}");
                }
            }
        }
    }
}

/// Docker has not been restarted since the host got another subnet.
#[test]
fn containers_in_the_former_subnet_keep_connectivity() {
    let former = Some("172.17.70.0/24".parse().unwrap());
    let want = FirewallConfig { scope: RuleScope::Subnet { former }, ..with_overlapping_lan() };
    let chains = chains(&want, None, &RuleListing::default());
    let [old, lan, world] = ["172.17.70.2", "172.17.200.5", "198.51.100.7"];
    for (packet, is_masqueraded) in [
        ([old, "docker0", world, "eth0"], true),
        ([old, "docker0", lan, "eth1"], true),
        ([old, "docker0", "172.17.9.2", "flannel.1"], true),
        ([old, "docker0", "172.17.70.3", "docker0"], false),
        ([world, "eth0", old, "docker0"], false),
    ] {
        assert_eq!(verdict(&chains[0].rules, packet) == "MASQUERADE", is_masqueraded, "{packet:?}");
        assert_eq!(verdict(&chains[1].rules, packet), "ACCEPT", "{packet:?}");
    }
    let reached = |network: &str, interface: &str| ReachableNetwork {
        network: network.parse().unwrap(),
        interface: interface.to_owned(),
        by: ReachedBy::Address { is_gateway: true },
    };
    let rule_set = |bridge: &str, own: &str| {
        let reached = [reached(bridge, "docker0"), reached("172.17.200.0/24", "eth1")];
        ScopeChoice::for_host(&HostNetworks::new(want.network, reached), own.parse().unwrap())
    };
    assert_eq!(rule_set("172.17.70.0/24", "172.17.71.0/24").scope, want.scope);
    assert_eq!(rule_set("172.17.71.0/24", "172.17.71.0/24").scope, BY_SUBNET);
    assert_eq!(rule_set("172.17.0.0/16", "172.17.71.0/24").scope, BY_SUBNET, "dockerd's own network");
    assert_eq!(
        rule_set("172.17.71.0/24", "172.17.71.0/24").explain(&want),
        "172.17.200.0/24, the network of interface eth1, overlaps the overlay network 172.17.0.0/16: the \
         firewall rules are for the subnet 172.17.71.0/24 and the device flannel.1 only"
    );
}
