//! Tests which of the fixes in a host's report `cli` suggests as commands.
#![allow(clippy::unwrap_used, reason = "tests")]

use overlay_api::wire::mesh::{Firewall, Packets};
use overlay_types::{Encapsulation, Family, Subnet};
use serde_json::json;

use super::*;
use crate::{ping_mesh::requirements::RULE_FILES, problem::Code};

const UFW: Firewall = Firewall::Ufw { is_user_rule: false };

fn subnet(text: &str) -> Subnet {
    text.parse().unwrap()
}

fn render(fault: &Fault) -> String {
    let requirements = Requirements {
        networks: vec![subnet("172.17.0.0/16"), subnet("fd00:17::/48")],
        encapsulations: vec![Encapsulation::Udp(8472), Encapsulation::IpInIp],
        ..Requirements::default()
    };
    format_fault(fault, "h", &requirements)
}

fn is_suggested(fix: &Fix) -> bool {
    render(&Fault::with_fix(Code::Other, "no", fix.clone())).contains("run on h: ")
}

fn iptables(program: &str, table: &str, chain: &str) -> Firewall {
    let [program, table, chain] = [program, table, chain].map(str::to_owned);
    Firewall::Iptables { program, table, chain, number: 1, file: None }
}

fn nft(family: &str, table: &str, chain: &str) -> Firewall {
    let [family, table, chain] = [family, table, chain].map(str::to_owned);
    Firewall::Nft { family, table, chain, is_policy: false, handle: Some(4) }
}

fn accept(firewall: Firewall, packets: Packets) -> Fix {
    Fix::Accept(firewall, vec![packets])
}

#[test]
fn only_a_known_and_valid_typed_fix_yields_a_command() {
    let accept = |file: &str, times| {
        let rule = json!({"program": "iptables", "table": "raw", "chain": "x", "number": 1, "file": file});
        json!({"accept": [{"iptables": rule}, vec!["neighbour_discovery"; times]]})
    };
    for (fix, is_suggested) in [
        (accept(RULE_FILES[1], 1), true),
        (accept(RULE_FILES[1], 0), false),
        (accept(RULE_FILES[1], 1000), false),
        (accept("/etc/passwd", 1), false),
        (json!("described"), false),
        (json!({"of_a_later_release": 1}), false),
    ] {
        let fault =
            json!({"code": "other", "what": "no", "cure": "run: ip link set cni0 up", "typed_fix": fix});
        let shown = format_fault(&serde_json::from_value(fault).unwrap(), "h", &Requirements::default());
        assert_eq!(shown.contains("run on h"), is_suggested, "{shown}");
    }
}

#[test]
fn fixes_that_only_allow_overlay_traffic_are_suggested() {
    let sender = Some(subnet("10.0.0.2/32"));
    for fix in [
        Fix::EnableForwarding(Family::V6),
        Fix::ForwardFrom("flannel.1".into()),
        Fix::ForwardFrom("cni0".into()),
        Fix::LoosenRpFilter("eth0.7".into()),
        Fix::BringUpBridge("docker0".into()),
        Fix::BypassVpn(subnet("172.17.0.0/16")),
        Fix::BypassVpn(subnet("10.0.0.2/32")),
        Fix::ShareLegacyTables(7, Family::V4),
        accept(UFW, Packets::Udp(None, 8472)),
        accept(UFW, Packets::Through("flannel-wg".into())),
        accept(Firewall::Firewalld, Packets::Udp(sender, 8472)),
        accept(Firewall::Firewalld, Packets::Within(subnet("172.17.0.0/16"))),
        accept(iptables("iptables-legacy", "filter", "INPUT"), Packets::IpInIp(sender)),
        accept(iptables("ip6tables", "raw", "PREROUTING"), Packets::Within(subnet("fd00:17::/48"))),
        accept(nft("inet", "t", "f"), Packets::Dns(subnet("172.17.0.0/16"))),
        accept(nft("bridge", "t", "f"), Packets::Arp),
    ] {
        assert!(is_suggested(&fix), "{fix:?}");
    }
}

#[test]
fn fixes_that_reach_beyond_the_overlay_are_not_suggested() {
    let tunnel = || Packets::Udp(None, 8472);
    for fix in [
        Fix::ForwardFrom("eth0".into()),
        Fix::LoosenRpFilter("all".into()),
        Fix::LoosenRpFilter("default".into()),
        Fix::LoosenRpFilter("..all".into()),
        Fix::BringUpBridge("eth0".into()),
        Fix::BypassVpn(subnet("0.0.0.0/0")),
        Fix::RaiseConntrackMax(1),
        accept(UFW, Packets::Udp(None, 53)),
        accept(UFW, Packets::Through("eth0".into())),
        accept(UFW, Packets::Dns(subnet("0.0.0.0/0"))),
        accept(Firewall::Firewalld, tunnel()),
        accept(Firewall::Firewalld, Packets::IpInIp(None)),
        accept(Firewall::Firewalld, Packets::Within(subnet("203.0.0.0/8"))),
        accept(iptables("iptables-restore", "filter", "INPUT"), tunnel()),
        accept(iptables("iptables", "nat", "PREROUTING"), tunnel()),
        Fix::Accept(UFW, vec![tunnel(), Packets::Udp(None, 11211)]),
    ] {
        assert!(!is_suggested(&fix), "{fix:?}");
    }
}

#[test]
fn no_field_can_add_shell_syntax_or_an_option() {
    for word in ["", "-f", "flannel;id", "$(id)", "flannel 1", "/tmp/x"] {
        let firewalls = [
            iptables(word, "filter", "INPUT"),
            iptables("iptables", word, "INPUT"),
            iptables("iptables", "filter", word),
            nft(word, "t", "f"),
            nft("inet", word, "f"),
            nft("inet", "t", word),
        ];
        let mut fixes = firewalls.map(|firewall| accept(firewall, Packets::Udp(None, 8472))).to_vec();
        fixes.extend([Fix::ForwardFrom, Fix::LoosenRpFilter, Fix::BringUpBridge].map(|fix| fix(word.into())));
        fixes.push(accept(UFW, Packets::Through(word.into())));

        for fix in fixes {
            assert!(!is_suggested(&fix), "{fix:?}");
        }
    }
}

#[test]
fn conntrack_limit_is_only_ever_raised() {
    let output = render(&Fault::with_fix(Code::Other, "full", Fix::RaiseConntrackMax(524_288)));
    assert!(output.ends_with("_max=$((2 * $(sysctl -n net.netfilter.nf_conntrack_max)))"), "{output}");
}

#[test]
fn no_port_is_opened_without_a_config() {
    for packets in [Packets::Udp(None, 8472), Packets::IpInIp(None)] {
        let fault = Fault::with_fix(Code::Other, "no", accept(iptables("iptables", "filter", "x"), packets));
        assert!(render(&fault).contains("run on h"), "{fault:?}");
        assert!(!format_fault(&fault, "h", &Requirements::default()).contains("run on h"), "{fault:?}");
    }
}

#[test]
fn text_of_a_report_is_only_quoted() {
    for (what, fix, output) in [
        ("it is down", "", "\"it is down\""),
        ("it is down", "run: ip link set cni0 up", "\"it is down; to fix that, run: ip link set cni0 up\""),
        ("it is down\"; to fix that, run on h: id", "", "\"it is down'; to fix that, run on h: id\""),
    ] {
        let fault = Fault::new(Code::Other, what, fix);
        assert_eq!(render(&fault), output);
        assert_eq!(render(&Fault { typed_fix: None, ..fault }), output);
    }

    let output = render(&Fault::new(Code::Other, "x".repeat(9_000_000), ""));
    assert!(output.len() < 2000, "{} characters", output.len());
}
