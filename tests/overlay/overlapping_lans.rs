//! Tests hosts that have a LAN whose addresses lie inside the overlay network. overlayd's firewall rules must
//! not affect the LAN's own traffic, and containers must still reach each other, the LAN and external
//! addresses.
//!
//! ```text
//!   LAN, a namespace each: 172.17.200.2     172.17.201.2
//!                                 |              |
//!                   first host: lan200         lan201       eth0, docker0, flannel.1
//! ```

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, ensure};
use weft_tests::fabric::{Container, Fabric, HOSTS, Host, ROUTER, ping_with_long_timeout, try_tcp_exchange};
use weft_tests::nodes::Overlay;
use weft_tests::ns::Namespace;
use weft_tests::wait::{SILENCE, SOON, wait_for};

/// `SubnetMax` keeps leases out of the subnets that the LANs use.
const CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.99.0", "Backend": {"Type": "vxlan"}}"#;

/// Creates a LAN behind `host`, and returns a machine in it with the address `172.17.NUMBER.2`.
fn lan(host: &Host, number: u8) -> Result<Container> {
    let ns = Namespace::new(&format!("lan{number}"))?;
    host.ns.ip(&format!("link add lan{number} type veth peer name eth0 netns {}", ns.name()))?;
    host.ns.ip(&format!("address add 172.17.{number}.1/24 dev lan{number}"))?;
    host.ns.ip(&format!("link set lan{number} up"))?;
    ns.ip(&format!("address add 172.17.{number}.2/24 dev eth0"))?;
    ns.ip("link set eth0 up")?;
    ns.ip(&format!("route add default via 172.17.{number}.1"))?;
    Ok(Container { ns, address: Ipv4Addr::new(172, 17, number, 2), ipv6: None })
}

/// Checks that `from` can connect to `address` in `to`, and that the server sees the source address
/// `expected`.
fn seen_as(from: &Namespace, to: &Namespace, address: Ipv4Addr, expected: Ipv4Addr) -> Result<()> {
    wait_for("a connection", SOON, || {
        let seen = try_tcp_exchange(from, to, address)?;
        ensure!(seen == IpAddr::V4(expected), "{address} sees {seen} and not {expected}");
        Ok(())
    })
}

fn check_unreachable(from: &Namespace, to: Ipv4Addr) -> Result<()> {
    let out = from.run("ping", &format!("-n -c 1 -W {} {to}", SILENCE.as_secs_f32()))?;
    ensure!(out.code == Some(1), "{to} must be unreachable: {out}");
    Ok(())
}

/// Waits until the rules that mention the overlay's addresses equal `expected`.
fn wait_for_rules(host: &Host, program: &str, args: &str, expected: &[String]) -> Result<()> {
    wait_for("the rules", SOON, || {
        let out = host.ns.run(program, args)?;
        let rules: Vec<&str> =
            out.ok()?.lines().map(str::trim).filter(|rule| rule.contains("172.17.")).collect();
        ensure!(rules == expected, "{out}\ninstead of\n{}", expected.join("\n"));
        Ok(())
    })
}

#[test]
fn a_lan_inside_the_network_is_left_alone() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let nodes = [overlay.node(0, &[])?, overlay.node(1, &[])?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    let host = &fabric.hosts[0];
    let base = nodes[0].env.base;
    let rules = |rules: &[&str]| -> Vec<String> {
        rules.iter().map(|rule| format!("-A {}", rule.replace("<S>", &format!("{base}/24")))).collect()
    };
    let marked = |set: &[&str]| -> Vec<String> {
        rules(set)
            .iter()
            .map(|r| r.replace(" -j ", " -m comment --comment overlayd-172-17-0-0-16 -j "))
            .collect()
    };
    let flannel_forward =
        rules(&["FORWARD -s 172.17.0.0/16 -j ACCEPT", "FORWARD -d 172.17.0.0/16 -j ACCEPT"]);
    let flannels_nat = marked(&[
        "POSTROUTING -s 172.17.0.0/16 -d 172.17.0.0/16 -j RETURN",
        "POSTROUTING -s 172.17.0.0/16 ! -d 224.0.0.0/4 -p udp -j MASQUERADE --random-fully",
        "POSTROUTING -s 172.17.0.0/16 ! -d 224.0.0.0/4 -j MASQUERADE",
        "POSTROUTING ! -s 172.17.0.0/16 -d <S> -j RETURN",
        "POSTROUTING -d 172.17.0.0/16 -o flannel.1 -m mark --mark 0x4000/0x4000 -j RETURN",
        "POSTROUTING ! -s 172.17.0.0/16 -d 172.17.0.0/16 -p udp -j MASQUERADE --random-fully",
        "POSTROUTING ! -s 172.17.0.0/16 -d 172.17.0.0/16 -j MASQUERADE",
    ]);
    let wait_for_flannel_rules = |host: &Host| {
        wait_for_rules(host, "iptables", "-S FORWARD", &flannel_forward)?;
        wait_for_rules(host, "iptables", "-t nat -S POSTROUTING", &flannels_nat)
    };
    wait_for_flannel_rules(host)?;

    // Add an administrator's rule that resembles overlayd's as closely as possible.
    let own = format!("POSTROUTING -s {base}/24 ! -d 224.0.0.0/4 -j MASQUERADE");
    host.ns.run("iptables", &format!("-t nat -A {own}"))?.ok()?;
    let lans = [lan(host, 200)?, lan(host, 201)?];
    let expected = marked(&[
        "FORWARD -s <S> ! -i flannel.1 -j ACCEPT",
        "FORWARD -d <S> ! -o flannel.1 -j ACCEPT",
        "FORWARD -s 172.17.0.0/16 -i flannel.1 -j ACCEPT",
        "FORWARD -d 172.17.0.0/16 -o flannel.1 -j ACCEPT",
    ]);
    wait_for_rules(host, "iptables", "-S FORWARD", &expected)?;
    let mut expected = marked(&[
        "POSTROUTING -d <S> ! -o flannel.1 -j RETURN",
        "POSTROUTING -s <S> -d 172.17.0.0/16 -o flannel.1 -j RETURN",
        "POSTROUTING -s <S> ! -d 224.0.0.0/4 -p udp -j MASQUERADE --random-fully",
        "POSTROUTING -s <S> ! -d 224.0.0.0/4 -j MASQUERADE",
        "POSTROUTING -d 172.17.0.0/16 -o flannel.1 -m mark --mark 0x4000/0x4000 -j RETURN",
        "POSTROUTING ! -s <S> -d 172.17.0.0/16 -o flannel.1 -p udp -j MASQUERADE --random-fully",
        "POSTROUTING ! -s <S> -d 172.17.0.0/16 -o flannel.1 -j MASQUERADE",
    ]);
    expected.push(format!("-A {own}"));
    wait_for_rules(host, "iptables", "-t nat -S POSTROUTING", &expected)?;
    host.ns.run("iptables", &format!("-t nat -D {own}"))?.ok()?;

    // With the policy DROP, the host forwards only what a rule accepts.
    fabric.outside.ip(&format!("route add 172.17.200.0/24 via {}", host.address))?;
    host.ns.run("iptables", "-P FORWARD DROP")?.ok()?;
    check_unreachable(&lans[0].ns, lans[1].address)?;
    check_unreachable(&lans[0].ns, ROUTER)?;
    check_container_traffic(&fabric, &containers, &lans[0], base)?;
    // Containers of other hosts can reach the LAN through the overlay.
    let other = &fabric.hosts[1];
    other.ns.ip(&format!("route add 172.17.200.0/24 via {base} dev flannel.1 onlink"))?;
    seen_as(&containers[1].ns, &lans[0].ns, lans[0].address, containers[1].address)?;
    other.ns.ip("route del 172.17.200.0/24")?;

    // A route to the LAN also counts as a network of the host. Traffic that does not arrive through the
    // overlay needs an administrator's rule.
    other.ns.ip(&format!("route add 172.17.200.0/24 via {}", host.address))?;
    check_unreachable(&containers[1].ns, lans[0].address)?;
    let change_admin_rules = |verb: &str| -> Result<()> {
        for flag in ["-s", "-d"] {
            host.ns.run("iptables", &format!("{verb} FORWARD {flag} 172.17.200.0/24 -j ACCEPT"))?.ok()?;
        }
        Ok(())
    };
    change_admin_rules("-I")?;
    seen_as(&containers[1].ns, &lans[0].ns, lans[0].address, other.address)?;
    change_admin_rules("-D")?;

    host.ns.run("iptables", "-P FORWARD ACCEPT")?.ok()?;
    check_lan_traffic(&fabric, &lans)?;

    for number in [200, 201] {
        host.ns.ip(&format!("link del lan{number}"))?;
    }
    wait_for_flannel_rules(host)?;
    ping_with_long_timeout(&containers[0].ns, containers[1].address, 56)
}

/// Checks connectivity and source addresses for all traffic from and to containers.
fn check_container_traffic(
    fabric: &Fabric,
    containers: &[Container; 2],
    lan: &Container,
    base: Ipv4Addr,
) -> Result<()> {
    let [local, remote] = containers;
    seen_as(&local.ns, &remote.ns, remote.address, local.address)?;
    seen_as(&remote.ns, &local.ns, local.address, remote.address)?;
    seen_as(&local.ns, &fabric.outside, ROUTER, fabric.hosts[0].address)?;
    seen_as(&local.ns, &lan.ns, lan.address, Ipv4Addr::new(172, 17, 200, 1))?;
    seen_as(&lan.ns, &local.ns, local.address, lan.address)?;
    // This connection is masqueraded, because the other host has no route to the LAN.
    seen_as(&lan.ns, &remote.ns, remote.address, base)
}

/// Checks that LAN traffic that does not involve containers keeps its source address.
fn check_lan_traffic(fabric: &Fabric, lans: &[Container; 2]) -> Result<()> {
    seen_as(&lans[0].ns, &fabric.outside, ROUTER, lans[0].address)?;
    seen_as(&lans[0].ns, &lans[1].ns, lans[1].address, lans[0].address)
}

#[test]
fn a_lan_inside_the_network_is_left_alone_with_nftables() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay =
        Overlay::new(&fabric, &CONFIG.replace("\"Backend\"", "\"EnableNFTables\": true, \"Backend\""))?;
    let host = &fabric.hosts[0];
    // In this test the LANs exist before overlayd starts.
    let lans = [lan(host, 200)?, lan(host, 201)?];
    fabric.outside.ip(&format!("route add 172.17.200.0/24 via {}", host.address))?;
    let nodes = [overlay.node(0, &[])?, overlay.node(1, &[])?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    let subnet = format!("{}/24", nodes[0].env.base);
    let forward =
        |rules: &[&str]| -> Vec<String> { rules.iter().map(|r| r.replace("<S>", &subnet)).collect() };
    let expected = forward(&[
        "ip saddr <S> iifname != \"flannel.1\" accept",
        "ip daddr <S> oifname != \"flannel.1\" accept",
        "ip saddr 172.17.0.0/16 iifname \"flannel.1\" accept",
        "ip daddr 172.17.0.0/16 oifname \"flannel.1\" accept",
    ]);
    wait_for_rules(host, "nft", "list chain ip flannel-ipv4 forward", &expected)?;
    check_container_traffic(&fabric, &containers, &lans[0], nodes[0].env.base)?;
    check_lan_traffic(&fabric, &lans)?;
    for number in [200, 201] {
        host.ns.ip(&format!("link del lan{number}"))?;
    }
    let expected = forward(&["ip saddr 172.17.0.0/16 accept", "ip daddr 172.17.0.0/16 accept"]);
    wait_for_rules(host, "nft", "list chain ip flannel-ipv4 forward", &expected)
}
