//! Tests the analysis on rules that the real `iptables` and `nft` have installed.

use super::*;
use crate::host::kernel::test_namespace::{in_namespace, run};

/// Runs the script in a new network namespace, and then `read`.
fn after<T: Send + 'static>(script: String, read: fn() -> T) -> T {
    in_namespace(async move {
        run("sh", &["-ec", &script]);
        read()
    })
}

/// Returns what keeps TCP on the slow path after the script has run.
fn obstacle_after(script: String) -> Option<String> {
    after(script, || {
        let rule = unsafe_rules(&[Traffic::Tcp], &Family::ALL).unwrap().into_values().next();
        rule.or_else(|| legacy_table(Family::V4))
    })
}

/// Checks a table of rules, each with a part of the expected message, or with "safe".
fn check(cases: &[(&str, &str)], to_script: impl Fn(&str) -> String) {
    for (rules, expected) in cases {
        let found = obstacle_after(to_script(rules)).unwrap_or_else(|| "safe".to_owned());
        assert!(found.contains(expected), "{rules}: expected {expected:?}, but found {found:?}");
    }
}

#[test]
#[ignore = "needs root: tests/run"]
fn iptables_rules_are_unsafe_only_if_established_connections_reach_them() {
    let cases = [
        (
            "-A FORWARD -m limit -j ACCEPT",
            "uses `limit` on established connections: see `nft -a list chain ip filter FORWARD`",
        ),
        (
            "-A INPUT -m limit -j ACCEPT; -A OUTPUT -j LOG; -t nat -A PREROUTING -j LOG; -N c; -A c -j LOG",
            "safe",
        ),
        ("-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; -A FORWARD -j LOG", "safe"),
        ("-A FORWARD -m state --state ESTABLISHED -j ACCEPT; -A FORWARD -j LOG", "safe"),
        ("-A FORWARD -o docker0 -m conntrack --ctstate ESTABLISHED -j ACCEPT; -A FORWARD -j LOG", "rule 2 "),
        ("-A FORWARD -m conntrack --ctstate ESTABLISHED --ctdir REPLY -j ACCEPT; -A FORWARD -j LOG", "`LOG`"),
        ("-A FORWARD -m conntrack --ctstate NEW -m recent --set", "safe"),
        ("-A FORWARD -m recent --set -m conntrack --ctstate NEW", "`recent`"),
        ("-A FORWARD -m conntrack ! --ctstate NEW -j NFQUEUE", "`NFQUEUE`"),
        ("-A FORWARD -m conntrack --ctstate DNAT -m quota --quota 9 -j ACCEPT", "`quota`"),
        (
            "-t raw -A PREROUTING -m conntrack --ctstate ESTABLISHED -j ACCEPT; -t raw -A PREROUTING -j LOG",
            "`LOG`",
        ),
        ("-A FORWARD -p tcp --syn -m connlimit --connlimit-above 9 -j REJECT", "safe"),
        ("-A FORWARD -p tcp ! --syn -m limit -j ACCEPT", "`limit`"),
        ("-A FORWARD -p tcp ! --tcp-flags SYN,ACK SYN -j ACCEPT", "safe"),
        ("-A FORWARD -p tcp --tcp-flags PSH PSH -j DROP", "inspects"),
        ("-A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --clamp-mss-to-pmtu", "safe"),
        ("-A FORWARD -p udp -m limit -j ACCEPT; -A FORWARD -p icmp -j LOG; -A FORWARD -f -j LOG", "safe"),
        ("-A FORWARD ! -p udp -j LOG", "`LOG`"),
        ("-t mangle -A POSTROUTING -m string --algo bm --string x -j DROP", "inspects"),
        ("-A FORWARD -d 192.0.2.1", "counts"),
        ("-A FORWARD -p tcp -m multiport --dports 80,443 -s 192.0.2.0/25 -j REJECT", "safe"),
        ("-t mangle -A FORWARD -p tcp --dport 443 -j MARK --or-mark 1", "safe"),
        ("-N c; -A c -j ACCEPT; -A FORWARD -j c; -A FORWARD -j LOG", "safe"),
        ("-N c; -A c -i eth0 -j RETURN; -A c -j ACCEPT; -A FORWARD -j c; -A FORWARD -j LOG", "`LOG`"),
        ("-N c; -N d; -A c -g d; -A c -j LOG; -A FORWARD -j c; -A FORWARD -j NFLOG", "filter FORWARD"),
    ];
    check(&cases, |rules| format!("iptables-nft {}", rules.replace(';', "; iptables-nft")));
}

#[test]
#[ignore = "needs root: tests/run"]
fn nftables_rules_are_unsafe_only_if_established_connections_reach_them() {
    let cases = [
        ("ct state established,related counter accept; log", "safe"),
        ("ct state { established, related } accept; log", "safe"),
        ("ct state != { established, related } accept; log", "`log`"),
        ("ct state vmap { established : accept, new : jump limited }; log", "safe"),
        ("ct state vmap { new : accept, * : jump limited }", "inet t limited"),
        ("ip saddr vmap { 10.0.0.0/24 : jump limited, 10.0.1.0/24 : accept }", "inet t limited"),
        ("meta nfproto ipv4 accept; log", "`log`"),
        ("meta l4proto { udp, icmp } log; tcp flags syn log; rt type 0 log", "safe"),
        ("ip saddr @banned drop; iifname . tcp dport { eth0 . 80 } accept; ip6 saddr ::2 reject", "safe"),
        ("ip saddr @counted accept", "a set with counters"),
        ("ip saddr { 10.0.0.1 counter, 10.0.0.2 counter } accept", "a set with counters"),
        ("add @banned { ip saddr }", "`dynset`"),
        ("counter name total accept", "`objref`"),
        ("tcp dport 80 counter", "counts"),
        ("meta length > 100 drop", "inspects"),
        ("ip length > 100 drop", "inspects"),
        ("ip saddr . ip id { 10.0.0.1 . 1 } drop", "inspects"),
        ("@th,160,8 1 drop", "inspects"),
        ("meta mark set meta random", "inspects"),
        ("meta mark set ct mark; fib saddr . iif oif missing drop", "safe"),
    ];
    check(&cases, |rules| {
        format!(
            "nft 'table inet t {{ counter total {{}}; set banned {{ type ipv4_addr; flags dynamic; }}
                set counted {{ type ipv4_addr; counter; }}; chain limited {{ limit rate 1/second accept; }}
                chain c {{ type filter hook forward priority 0; {rules}; }}; }}'"
        )
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn every_kind_of_table_on_the_path_is_considered() {
    let cases = [
        ("iptables-legacy -A FORWARD -j ACCEPT", "iptables-legacy -t filter -S"),
        ("ip6tables-nft -A FORWARD -j LOG", "ip6 filter FORWARD"),
        ("nft 'table bridge t { chain c { type filter hook output priority 0; counter; }; }'", "bridge t c"),
        ("nft 'table ip nat { chain c { type filter hook forward priority 0; counter; }; }'", "ip nat c"),
        (
            "nft 'table ip t { flags dormant; chain c { type filter hook forward priority 0; counter; }; }'",
            "safe",
        ),
    ];
    check(&cases, str::to_owned);
}

#[test]
#[ignore = "needs root and ipset: tests/run"]
fn ipset_is_safe_unless_it_counts_packets_that_pass() {
    let cases = [
        ("counting src -j DROP", "safe"),
        ("plain src -j ACCEPT", "safe"),
        ("counting src -j ACCEPT", "a set with counters"),
        ("counting src --bytes-gt 50000 -j DROP", "`set`"),
        ("counting src --packets-lt 9 -j DROP", "`set`"),
    ];
    check(&cases, |rule| {
        format!(
            "ipset create plain hash:ip; ipset create counting hash:ip counters
            iptables-nft -A FORWARD -m set --match-set {rule}"
        )
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn counter_beside_a_verdict_is_unsafe_only_in_a_chain_that_decides_nothing() {
    let cases = [
        ("-A c -s 192.0.2.1 -j RETURN; -A c -j RETURN", "rule 1 (handle "),
        ("-A c -p tcp -j RETURN", "counts"),
        ("-A c -p udp -j RETURN", "safe"),
        ("-A c -m comment --comment end -j RETURN", "safe"),
        ("-A c -s 192.0.2.1 -j RETURN; -A c -j DROP", "safe"),
        ("-A c -j MARK --or-mark 1; -A c -m mark --mark 1 -j RETURN", "safe"),
        ("-A c -s 192.0.2.1 -j ACCEPT", "safe"),
        ("-F FORWARD; -A FORWARD -s 192.0.2.0/24 -j ACCEPT", "safe"),
    ];
    check(&cases, |rules| {
        format!("iptables-nft -N c; -A FORWARD -j c; {rules}").replace(';', "; iptables-nft")
    });

    let cases = [
        ("ip saddr 192.0.2.1 counter accept", "counts"),
        ("ct state established counter accept; accept", "counts"),
        ("ip saddr 192.0.2.1 accept", "safe"),
        ("policy drop; ct state established counter accept", "safe"),
        ("ct state established counter accept; tcp dport 23 drop", "safe"),
        (r#"iifname vmap { "docker0" : jump outgoing }"#, "safe"),
    ];
    check(&cases, |rules| {
        format!(
            "nft 'table ip t {{ chain outgoing {{ ct state established counter accept; counter accept; }}
                chain c {{ type filter hook forward priority 0; {rules}; }}; }}'"
        )
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn each_kind_of_traffic_is_held_back_only_by_the_rules_that_it_reaches() {
    use Traffic::{Tcp, Tunnel, Udp};

    let iptables = |rules: &str| format!("iptables-nft {}", rules.replace(';', "; iptables-nft"));
    let nft = |family, rule| {
        format!("nft 'table {family} t {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}'")
    };
    let cases: [(String, &[Traffic]); 14] = [
        (iptables("-A FORWARD -j LOG"), &[Tcp, Udp]),
        (iptables("-A FORWARD -p tcp --dport 80 -j LOG"), &[Tcp]),
        (iptables("-A FORWARD -p udp --dport 53 -m limit -j ACCEPT"), &[Udp]),
        (iptables("-A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT; -A FORWARD -j LOG"), &[Udp]),
        (iptables("-A FORWARD -m state --state NEW,RELATED,ESTABLISHED -j ACCEPT; -A FORWARD -j LOG"), &[]),
        (iptables("-A FORWARD -m conntrack --ctstate INVALID -j LOG"), &[]),
        (iptables("-A INPUT -p tcp -j LOG; -A OUTPUT -p icmp -j LOG"), &[]),
        (iptables("-A INPUT -p udp --dport 8472"), &[Tunnel]),
        (iptables("-t mangle -A POSTROUTING -m length --length 1400: -j DROP"), &[Tcp, Udp, Tunnel]),
        ("ip6tables-nft -A INPUT -j LOG".to_owned(), &[]),
        (nft("bridge", "counter"), &[Tcp, Udp]),
        (nft("inet", "ct state invalid log"), &[]),
        (nft("inet", "ct state new limit rate 10/second accept"), &[Udp]),
        (nft("inet", "udp length > 100 drop"), &[Udp]),
    ];

    for (script, expected) in cases {
        let found = after(script.clone(), || unsafe_rules(&Traffic::ALL, &Family::ALL).unwrap());
        assert_eq!(found.keys().copied().collect::<Vec<_>>(), expected, "{script}: {found:?}");
    }
}
