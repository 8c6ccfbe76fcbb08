//! Tests the forwarding and masquerading rules, and their placement among other programs' rules, against
//! simulated `iptables` chains.

use overlay_types::Family;
use proptest::prelude::*;

use super::iptables::{IptablesCall, plan_changes};
use super::nftables;
use super::unmasqueraded::Unmasqueraded;
use super::*;
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::test_namespace::{self, in_namespace};

/// The forward chain of `CentOS`.
pub(super) const REJECTING: &str = "-P FORWARD ACCEPT\n-A FORWARD -m state --state RELATED,ESTABLISHED -j \
                         ACCEPT\n\
                         -A FORWARD -j REJECT --reject-with icmp-host-prohibited\n";

/// The `filter` table that dockerd 28 creates at start-up.
pub(crate) const DOCKER: &str = "-P FORWARD DROP\n-N DOCKER\n-N DOCKER-BRIDGE\n-N DOCKER-CT\n\
    -N DOCKER-FORWARD\n-N DOCKER-USER\n\
    -A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD\n-A DOCKER ! -i docker0 -o docker0 -j DROP\n\
    -A DOCKER-BRIDGE -o docker0 -j DOCKER\n\
    -A DOCKER-CT -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
    -A DOCKER-FORWARD -j DOCKER-CT\n\
    -A DOCKER-FORWARD -j DOCKER-BRIDGE\n-A DOCKER-FORWARD -i docker0 -j ACCEPT\n";

pub(crate) fn wanted(subnet: &str) -> FirewallConfig {
    let network = "172.17.0.0/16".parse().unwrap();
    let subnet = subnet.parse().unwrap();
    let scope = RuleScope::Network;
    FirewallConfig {
        network,
        subnet,
        vni: Vni::DEFAULT,
        device: DeviceName::new("flannel.1"),
        uplink: None,
        scope,
        ip_masq: true,
        random_ports: false,
        forward: true,
        docker: true,
        dns: false,
        is_divided: false,
    }
}

/// Writes a table, and returns its listing, which `nft` must be able to load.
pub(super) fn listed(family: Family, layout: Layout) -> String {
    in_namespace(async move {
        Nftables::start().table(family, "t".to_owned()).set(Some(layout)).unwrap();
        let listing = test_namespace::run("nft", &["list", "ruleset"]);
        test_namespace::run("nft", &[&format!("flush ruleset\n{listing}")]);
        listing
    })
}

pub(super) fn ruleset(wanted: &FirewallConfig) -> String {
    listed(wanted.network.family(), nftables::layout(wanted, &Unmasqueraded::default()))
}

fn chains_of(wanted: &FirewallConfig, previous: Option<Subnet>) -> [ChainRules; 2] {
    chains(wanted, previous, &RuleListing::default()).try_into().unwrap()
}

/// Brings the rules of a whole table, as `iptables -S` prints them, up to date.
pub(super) fn reconcile(wanted: &FirewallConfig, table: &'static str, text: &str, filter: &str) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for chain in chains(wanted, None, &RuleListing::parse(filter)).iter().filter(|c| c.table == table) {
        let steps = plan_changes(chain, &RuleListing::parse(&lines.join("\n")));
        apply(chain.chain, &steps, &mut lines);
        assert_eq!(
            plan_changes(chain, &RuleListing::parse(&lines.join("\n"))),
            [],
            "a second run must find nothing to change"
        );
    }
    lines.join("\n") + "\n"
}

pub(super) fn apply(chain: &str, steps: &[IptablesCall], lines: &mut Vec<String>) {
    let line = |rule: &str| format!("-A {chain} {rule}");
    for step in steps {
        match step {
            IptablesCall::Delete(rule) => {
                let at = lines.iter().position(|l| *l == line(rule)).expect("a deleted rule must exist");
                lines.remove(at);
            }
            IptablesCall::Append(rule) => lines.push(line(rule)),
            IptablesCall::Insert(number, rule) => {
                let start = format!("-A {chain} ");
                let places = lines.iter().enumerate().filter(|(_, l)| l.starts_with(&start));
                let (at, _) =
                    places.clone().nth(number - 1).expect("an insertion must precede an existing rule");
                lines.insert(at, line(rule));
            }
        }
    }
}

/// Reconciles the `rules` of one chain in place, and returns the number of steps.
fn run(chain: &ChainRules, rules: &mut Vec<String>) -> usize {
    let start = format!("-A {} ", chain.chain);
    let mut lines: Vec<String> = rules.iter().map(|r| format!("{start}{r}")).collect();
    let steps = plan_changes(chain, &RuleListing::parse(&lines.join("\n")));
    apply(chain.chain, &steps, &mut lines);
    *rules = lines.iter().map(|line| line.strip_prefix(&start).unwrap().to_owned()).collect();
    steps.len()
}

#[test]
fn rules_without_random_ports_match_flannel_0_10() {
    let [nat, filter] = chains_of(&wanted("172.17.71.0/24"), None);
    assert_eq!(
        nat.rules,
        [
            "-s 172.17.0.0/16 -d 172.17.0.0/16 -j RETURN",
            "-s 172.17.0.0/16 ! -d 224.0.0.0/4 -j MASQUERADE",
            "! -s 172.17.0.0/16 -d 172.17.71.0/24 -j RETURN",
            "-d 172.17.0.0/16 -o flannel.1 -m mark --mark 0x4000/0x4000 -m comment --comment \
             overlayd-172-17-0-0-16 -j RETURN",
            "! -s 172.17.0.0/16 -d 172.17.0.0/16 -j MASQUERADE",
        ]
    );
    assert_eq!(filter.rules, ["-s 172.17.0.0/16 -j ACCEPT", "-d 172.17.0.0/16 -j ACCEPT"]);
}

#[test]
fn rules_with_random_ports_all_have_the_comment_that_names_their_network() {
    let random = FirewallConfig { random_ports: true, ..wanted("172.17.71.0/24") };
    let [nat, _] = chains_of(&random, None);
    for rule in &nat.rules {
        assert!(rule.contains(" --comment overlayd-172-17-0-0-16 -j "), "{rule}");
    }

    assert_eq!(nat.rules.iter().filter(|rule| rule.ends_with(" -j MASQUERADE --random-fully")).count(), 2);
}

#[test]
fn rules_of_flannel_0_11_are_replaced() {
    let [old, _] = chains_of(&wanted("172.17.71.0/24"), None);
    let mut rules: Vec<_> =
        old.rules.iter().map(|rule| rule.replace("MASQUERADE", "MASQUERADE --random-fully")).collect();

    let [nat, _] = chains_of(&FirewallConfig { random_ports: true, ..wanted("172.17.71.0/24") }, None);
    run(&nat, &mut rules);
    assert_eq!(rules, nat.rules);
}

#[test]
fn stale_rules_are_removed_and_foreign_rules_are_preserved() {
    let want = wanted("172.17.71.0/24");
    let [old_nat, _] = chains_of(&wanted("172.17.9.0/24"), None);
    let docker = "-s 172.18.0.0/16 ! -o br0 -j MASQUERADE".to_owned();
    let [nat, filter] = chains_of(&want, Some("10.5.0.0/16".parse().unwrap()));
    let mut rules = vec![docker.clone()];
    rules.extend(old_nat.rules);
    // Add the earlier network's rules, with the subnet that the host had in it.
    let earlier = FirewallConfig {
        network: "10.5.0.0/16".parse().unwrap(),
        subnet: "10.5.33.0/24".parse().unwrap(),
        ..want
    };
    rules.extend(chains_of(&earlier, None)[0].rules.clone());
    run(&nat, &mut rules);
    let expected: Vec<String> = std::iter::once(docker).chain(nat.rules.clone()).collect();
    assert_eq!(rules, expected);
    let mut rules = vec!["-s 10.5.0.0/16 -j ACCEPT".to_owned()];
    run(&filter, &mut rules);
    assert_eq!(rules, filter.rules);
}

/// A runtime's rules come first if containers were started before overlayd.
#[test]
fn a_runtimes_masquerade_does_not_hide_containers_from_other_hosts() {
    let want = wanted("172.17.71.0/24");
    let [nat, _] = chains_of(&want, None);
    let ours = format!("-A POSTROUTING {}\n", nat.rules.join("\n-A POSTROUTING "));
    let ports = "-A POSTROUTING -s 172.17.71.2/32 -d 172.17.71.2/32 -p tcp -m tcp --dport 80 -j MASQUERADE\n\
                 -A POSTROUTING -s 172.18.0.0/16 ! -o br0 -j MASQUERADE\n";
    for theirs in [
        "-A POSTROUTING -s 172.17.71.0/24 ! -o docker0 -j MASQUERADE\n",
        "-A POSTROUTING -s 172.17.71.3/32 -m comment --comment \"name: \\\"x\\\"\" -j CNI-1f0\n",
    ] {
        let expected = format!("{ports}{ours}{theirs}");
        assert_eq!(reconcile(&want, "nat", &format!("{ports}{theirs}"), ""), expected);
        assert_eq!(reconcile(&want, "nat", &format!("{ports}{theirs}{ours}"), ""), expected);
    }
}

#[test]
fn disabling_ip_masq_removes_its_rules() {
    let on = wanted("172.17.71.0/24");
    let [nat, _] = chains_of(&on, None);
    let mut rules = nat.rules;
    let off = FirewallConfig { ip_masq: false, ..on };
    let [nat, _] = chains_of(&off, None);
    run(&nat, &mut rules);
    assert_eq!(rules, Vec::<String>::new());
    assert!(!nftables::layout(&off, &Unmasqueraded::default()).has_chain("postrtg"));
}

#[test]
fn forward_rules_precede_a_catch_all_reject() {
    let want = wanted("172.17.71.0/24");
    let ours = "-A FORWARD -s 172.17.0.0/16 -j ACCEPT\n-A FORWARD -d 172.17.0.0/16 -j ACCEPT\n";
    let state = "-A FORWARD -m state --state RELATED,ESTABLISHED -j ACCEPT\n";
    let reject = "-A FORWARD -j REJECT --reject-with icmp-host-prohibited\n";
    let expected = format!("-P FORWARD ACCEPT\n{state}{ours}{reject}");
    assert_eq!(reconcile(&want, "filter", REJECTING, ""), expected);
    // Our rules are moved if they follow the REJECT, because another program has reordered them.
    assert_eq!(reconcile(&want, "filter", &format!("{REJECTING}{ours}"), ""), expected);
    // The chain `last` applies to every packet, through a jump with a comment. The chain `some` applies to
    // one interface.
    let ufw = "-P FORWARD ACCEPT\n-N last\n-N some\n-A FORWARD -i eth9 -j some\n\
               -A FORWARD -m comment --comment \"a \\\" -j b\" -j last\n\
               -A last -j LOG --log-prefix \"[ufw -j DROP] \"\n\
               -A last -j REJECT\n-A some -j DROP\n";
    let settled = reconcile(&want, "filter", ufw, "");
    assert!(settled.contains(&format!("-j some\n{ours}-A FORWARD -m comment")), "{settled}");
    // A selective DROP may be aimed at overlay traffic, so it stays ahead of our rules.
    let selective = "-P FORWARD ACCEPT\n-A FORWARD -s 172.17.3.0/24 -j DROP\n";
    assert_eq!(reconcile(&want, "filter", selective, ""), format!("{selective}{ours}"));
}

#[test]
fn only_overlay_packets_bypass_dockerds_drops() {
    let want = wanted("172.17.71.0/24");
    let entry = "-s 172.17.0.0/16 -d 172.17.71.0/24 -i flannel.1 -j ACCEPT";
    let settled = reconcile(&want, "filter", DOCKER, DOCKER);
    assert!(settled.contains(&format!("-A DOCKER-USER {entry}\n")), "{settled}");
    let raw = "-P PREROUTING ACCEPT\n-A PREROUTING -i eth9 -j DROP\n\
        -A PREROUTING -d 172.17.71.2/32 ! -i docker0 -j DROP\n";
    let expected = format!(
        "-P PREROUTING ACCEPT\n-A PREROUTING -i eth9 -j DROP\n-A PREROUTING {entry}\n\
         -A PREROUTING -d 172.17.71.2/32 ! -i docker0 -j DROP\n"
    );
    assert_eq!(reconcile(&want, "raw", raw, DOCKER), expected);
    // Our rule goes after the user's rules, and before the RETURN with which earlier versions of dockerd end
    // the chain.
    let own = format!("{DOCKER}-A DOCKER-USER -s 172.17.3.0/24 -j DROP\n-A DOCKER-USER -j RETURN\n");
    let settled = reconcile(&want, "filter", &own, &own);
    assert!(
        settled.contains(&format!("-j DROP\n-A DOCKER-USER {entry}\n-A DOCKER-USER -j RETURN")),
        "{settled}"
    );
    // Without that RETURN, `iptables -A` puts a rule behind ours.
    let appended = format!("{DOCKER}-A DOCKER-USER {entry}\n-A DOCKER-USER -p tcp -j DROP\n");
    let overtaken = reconcile(&want, "filter", &appended, &appended);
    assert_eq!(RuleListing::parse(&overtaken).rules("DOCKER-USER"), ["-p tcp -j DROP", entry]);
    // `ufw-docker` returns for private addresses, after the user's allow and deny rules.
    let by_ufw = "-A DOCKER-USER -j ufw-user-forward\n-A DOCKER-USER -s 10.0.0.0/8 -j RETURN\n\
                  -A DOCKER-USER -s 172.16.0.0/12 -j RETURN\n\
                  -A DOCKER-USER -d 172.16.0.0/12 -p tcp -j DROP\n-A DOCKER-USER -j RETURN\n";
    let with_ufw = format!("{DOCKER}-N ufw-user-forward\n{by_ufw}");
    let settled_behind =
        reconcile(&want, "filter", &format!("{with_ufw}-A DOCKER-USER {entry}\n"), &with_ufw);
    for settled in [reconcile(&want, "filter", &with_ufw, &with_ufw), settled_behind] {
        assert!(settled.contains(&format!("10.0.0.0/8 -j RETURN\n-A DOCKER-USER {entry}\n")), "{settled}");
    }
    // The subnet changes, and then the Docker rules are turned off.
    let moved = wanted("172.17.72.0/24");
    let settled = reconcile(&moved, "filter", &settled, &own);
    assert!(!settled.contains(entry) && settled.contains("-d 172.17.72.0/24 -i flannel.1"), "{settled}");
    let off = FirewallConfig { docker: false, ..moved };
    assert!(!reconcile(&off, "filter", &settled, &own).contains("flannel.1"));
    assert!(!reconcile(&off, "raw", &expected.replace("71", "72"), &own).contains("flannel.1"));
    // Another network's rule is not ours, and an older dockerd needs none.
    let blue = "-A DOCKER-USER -s 10.5.0.0/16 -d 10.5.3.0/24 -i flannel.2 -j ACCEPT\n";
    assert!(reconcile(&off, "filter", &format!("{own}{blue}"), &own).contains(blue));
    let older = DOCKER.replace("-A DOCKER ! -i docker0 -o docker0 -j DROP\n", "");
    assert!(!reconcile(&want, "filter", &older, &older).contains("flannel.1"));
}

/// With `host-gw` and `DirectRouting`, overlay packets arrive on the uplink, like all other LAN traffic.
#[test]
fn docker_user_accepts_directly_routed_packets() {
    let tunnel = wanted("172.17.71.0/24");
    let direct = FirewallConfig { uplink: Some(DeviceName::new("eth0")), ..tunnel };
    let by = |device: &str| format!("-A DOCKER-USER -s 172.17.0.0/16 -d 172.17.71.0/24 -i {device} ");
    let [by_tunnel, by_uplink] = [by("flannel.1"), by("eth0")];
    let has = |text: &str| [text.contains(&by_tunnel), text.contains(&by_uplink)];
    let both = reconcile(&direct, "filter", DOCKER, DOCKER);
    assert_eq!(has(&both), [true, true], "{both}");
    let host_gw = FirewallConfig { device: DeviceName::new("eth0"), ..tunnel };
    let uplink_only = reconcile(&host_gw, "filter", &both, DOCKER);
    assert_eq!(has(&uplink_only), [false, true], "{uplink_only}");
    // After a switch to another backend, our uplink rule is removed, but a similar rule of another program
    // stays.
    let theirs = format!("{by_uplink}-j ACCEPT\n");
    let encrypted = FirewallConfig { device: DeviceName::new("flannel-wg"), ..tunnel };
    let settled = reconcile(&encrypted, "filter", &format!("{uplink_only}{theirs}"), DOCKER);
    assert_eq!(settled.matches("-i eth0").count(), 1, "{settled}");
    assert!(settled.contains(&theirs) && settled.contains("-i flannel-wg -j ACCEPT"), "{settled}");
}

#[test]
#[ignore = "needs root: tests/run"]
fn nftables_gets_the_same_rules() {
    let text = ruleset(&FirewallConfig { random_ports: true, ..wanted("172.17.71.0/24") });
    for rule in [
        "ip saddr != 172.17.0.0/16 ip daddr 172.17.71.0/24 return",
        "ip saddr 172.17.0.0/16 ip daddr != 224.0.0.0/4 meta l4proto udp masquerade fully-random",
        "ip daddr 172.17.0.0/16 oifname \"flannel.1\" meta mark & 0x00004000 == 0x00004000 return",
        "ip daddr 172.17.0.0/16 accept",
    ] {
        assert!(text.contains(rule), "{rule} in {text}");
    }
}

#[test]
fn table_name_has_a_vni_suffix_except_for_the_default_network() {
    let want = wanted("172.17.71.0/24");
    let seventh =
        FirewallConfig { vni: Vni::try_from(7).unwrap(), device: DeviceName::new("flannel.7"), ..want };
    assert_eq!([want, seventh].map(|config| nftables::name(&config)), ["flannel-ipv4", "flannel-ipv4-7"]);
}

proptest! {
    /// Starts from any subset of our rules, in any order and mixed with foreign rules. After one run, each of
    /// our rules exists once and in order, the foreign rules are unchanged, and a second run does nothing.
    #[test]
    fn reconciliation_converges_in_one_run(picks in prop::collection::vec(0usize..9, 0..12)) {
        let want = wanted("172.17.71.0/24");
        let [nat, _] = chains_of(&want, None);
        let foreign = ["-j DOCKER".to_owned(), "-s 10.0.0.0/8 -j RETURN".to_owned(), "! -s 172.17.0.0/16 -d \
            172.17.9.0/24 -j RETURN".to_owned()];
        let mut rules: Vec<String> =
            picks.iter().map(|n| nat.rules.iter().chain(&foreign).cycle().nth(*n).unwrap().clone()).collect();
        let others: Vec<String> = rules.iter().filter(|r| foreign[..2].contains(r)).cloned().collect();
        run(&nat, &mut rules);
        prop_assert_eq!(run(&nat, &mut rules), 0);
        let (ours, rest): (Vec<_>, Vec<_>) = rules.into_iter().partition(|r| nat.rules.contains(r));
        prop_assert_eq!(ours, nat.rules);
        prop_assert_eq!(rest, others);
    }

    /// Starts from a random FORWARD chain. After one run, all of our rules precede the first catch-all rule.
    #[test]
    fn our_rules_never_follow_a_catch_all_rule(picks in prop::collection::vec(0usize..5, 0..12)) {
        let [_, forward] = chains_of(&wanted("172.17.71.0/24"), None);
        let foreign = [
            "-j REJECT --reject-with icmp-host-prohibited".to_owned(),
            "-i eth0 -j DROP".to_owned(),
            "-j LOG".to_owned(),
        ];
        let mut rules: Vec<String> =
            picks.iter().map(|n| forward.rules.iter().chain(&foreign).nth(*n).unwrap().clone()).collect();
        let others: Vec<String> = rules.iter().filter(|r| foreign.contains(r)).cloned().collect();
        run(&forward, &mut rules);
        prop_assert_eq!(run(&forward, &mut rules), 0);
        let barrier = rules.iter().position(|r| *r == foreign[0]).unwrap_or(rules.len());
        let (ours, rest): (Vec<_>, Vec<_>) = rules.iter().cloned().partition(|r| forward.rules.contains(r));
        prop_assert_eq!(&ours, &forward.rules);
        prop_assert!(rules[..barrier].iter().filter(|r| ours.contains(r)).count() == 2);
        prop_assert_eq!(rest, others);
    }
}

#[test]
fn dns_queries_are_accepted_before_a_firewall_rejects_them() {
    let settled = |wanted: &FirewallConfig, text: &str| reconcile(wanted, "filter", text, text);
    let off = FirewallConfig { forward: false, ..wanted("172.17.71.0/24") };
    let before = "-P INPUT ACCEPT\n-A INPUT -j REJECT\n";
    let on = settled(&FirewallConfig { dns: true, ..off }, before);
    let lines: Vec<&str> = on.lines().collect();
    assert!(lines[1].starts_with("-A INPUT -d 172.17.71.1/32 -p udp -m udp --dport 53 "), "{on}");
    assert!(lines[2].contains(" -p tcp ") && lines[3] == "-A INPUT -j REJECT", "{on}");
    let moved = FirewallConfig { dns: true, subnet: "172.17.72.0/24".parse().unwrap(), ..off };
    assert_eq!(settled(&moved, &on), on.replace(".71.1/", ".72.1/"));
    assert_eq!(settled(&off, &on), before);
}

#[test]
fn bridges_that_share_the_subnet_reach_each_other_with_every_dockerd() {
    let divided = FirewallConfig { is_divided: true, ..wanted("172.17.71.0/24") };
    let rules = |wanted: &FirewallConfig, filter: &str, name: &str| -> Vec<String> {
        let all = chains(wanted, None, &RuleListing::parse(filter));
        all.into_iter().filter(|chain| chain.chain == name).flat_map(|chain| chain.rules).collect()
    };
    let old = rules(&divided, "-N DOCKER-USER\n", "DOCKER-USER");
    assert!(
        old.len() == 3 && old[1].starts_with("-s 172.17.71.0/24 -d 172.17.71.0/24 -i weft0 ! -o weft0 "),
        "{old:?}"
    );
    assert_eq!(rules(&divided, DOCKER, "DOCKER-USER")[1..], old);
    assert_eq!(rules(&divided, DOCKER, "PREROUTING").len(), 4);
    assert_eq!(rules(&wanted("172.17.71.0/24"), "-N DOCKER-USER\n", "DOCKER-USER"), [""; 0]);
}

#[test]
fn tunnel_filter_of_release_0_4_0_loads_completely() {
    let text = include_str!("../../../../tests/formats/0.4.0/ingress/overlayd.filter.json");
    let filters: Vec<tunnel_only::TunnelOnly> = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::json!(filters), text.parse::<serde_json::Value>().unwrap());
}
