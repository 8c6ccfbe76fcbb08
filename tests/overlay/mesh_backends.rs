//! Tests `cli ping-mesh` with faults that are specific to each backend. The command must report the cause in
//! the backend's terms, and the mesh must be complete after the suggested fix is applied.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_tests::fabric::{Fabric, HOSTS, Host, ROUTER, ping};
use weft_tests::nodes::CONFIG_KEY;
use weft_tests::wait::{SOON, wait_for};

use crate::mesh_pair::{A, B, CONFIG, ContainerPair, shell};

/// The second host's address when it is behind a router.
const ROUTED: &str = "10.78.0.13";
/// The address to which NAT translates [`ROUTED`].
const TRANSLATED: &str = "192.168.31.200";

fn config(backend: &str) -> String {
    CONFIG.replace("vxlan", backend)
}

/// Waits until `cli ping-mesh` fails and prints all of `expected`. Returns its output.
fn wait_broken(pair: &ContainerPair<'_>, expected: &[&str]) -> Result<String> {
    wait_for("the cause to be reported", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        let text = out.exits(1)?;
        ensure!(expected.iter().all(|expected| text.contains(expected)), "{out}\nwithout {expected:#?}");
        Ok(text.to_owned())
    })
}

/// Applies the fixes that `text` suggests: commands to run on hosts, and a network config change followed by
/// a restart of overlayd.
fn apply_fixes(pair: &mut ContainerPair<'_>, text: &str) -> Result<()> {
    for host in &pair.fabric.hosts {
        let marker = format!("run on {}: ", host.address);
        text.lines()
            .filter_map(|line| line.split_once(&marker))
            .try_for_each(|(_, line)| shell(host, line))?;
    }
    if let Some((_, line)) = text.lines().find_map(|line| line.split_once("after you run: cli ")) {
        pair.cli(&line.split(' ').collect::<Vec<_>>())?.ok()?;
        pair.nodes.iter_mut().try_for_each(|node| node.stop().and_then(|()| node.start()))?;
    }
    Ok(())
}

/// Waits until the mesh is complete, and the containers reach each other. Returns the command's output.
fn wait_complete(pair: &ContainerPair<'_>) -> Result<String> {
    let text = wait_for("a complete mesh", SOON, || Ok(pair.cli(&["ping-mesh"])?.ok()?.to_owned()))?;
    for (from, to) in [(0, 1), (1, 0)] {
        wait_for("an echo between containers", SOON, || {
            ping(&pair.containers[from].ns, pair.containers[to].address, 56)
        })?;
    }
    Ok(text)
}

/// Gives both hosts a stateful firewall that accepts only replies. `cli ping-mesh` must detect it, although
/// earlier traffic and the probes themselves keep the path open.
fn check_stateful_firewalls(backend: &str, port: u16) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::start(&fabric, &config(backend), &[])?;
    wait_complete(&pair)?;
    for host in &fabric.hosts {
        shell(
            host,
            "iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT; iptables -P INPUT DROP",
        )?;
    }
    let fixes = [(A, B), (B, A)].map(|(host, other)| {
        format!("run on {host}: iptables -A INPUT -s {other}/32 -p udp --dport {port} -j ACCEPT")
    });
    let text = wait_broken(&pair, &[&fixes[0], &fixes[1], "0 of 2 paths"])?;
    ensure!(!text.contains("Keepalive") && (port == 8472 || !text.contains("8472")), "{text}");
    apply_fixes(&mut pair, &text)?;
    wait_complete(&pair).map(drop)
}

#[test]
fn stateful_firewalls_are_diagnosed_with_vxlan() -> Result<()> {
    check_stateful_firewalls("vxlan", 8472)
}

#[test]
fn stateful_firewalls_are_diagnosed_with_wireguard() -> Result<()> {
    check_stateful_firewalls("wireguard", 51820)
}

#[test]
fn stateful_firewalls_are_diagnosed_with_udp() -> Result<()> {
    check_stateful_firewalls("udp", 8285)
}

/// Publishes a container's port on the tunnel's port, while the tunnel is in use.
fn check_redirected_port(backend: &str, port: u16) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::start(&fabric, &config(backend), &[])?;
    wait_complete(&pair)?;
    let host = &fabric.hosts[1];
    let target = format!("{}:7000", pair.containers[1].address);
    let rule = format!("PREROUTING -p udp -m udp --dport {port} -j DNAT --to-destination {target}");
    shell(host, &format!("iptables -t nat -A {rule}"))?;
    let cause = format!("DNAT on this host redirects the tunnel's UDP port {port} to {target}: `{rule}`");
    let flush = format!("conntrack -D -p udp --dport {port}");
    // In the second run, the probes belong to flows that no longer traverse the rule.
    for _ in 0..2 {
        let text = wait_broken(&pair, &[&cause, &flush])?;
        ensure!(!text.contains("firewall") && !text.contains("Keepalive"), "{text}");
    }
    shell(host, &format!("iptables -t nat -D {rule}; {flush}"))?;
    wait_complete(&pair).map(drop)
}

#[test]
fn dnat_of_the_tunnel_port_is_diagnosed_with_vxlan() -> Result<()> {
    check_redirected_port("vxlan", 8472)
}

#[test]
fn dnat_of_the_tunnel_port_is_diagnosed_with_wireguard() -> Result<()> {
    check_redirected_port("wireguard", 51820)
}

/// Moves the second host into a LAN of its own behind the router.
fn behind_the_router(fabric: &Fabric) -> Result<()> {
    let Host { ns, port, .. } = &fabric.hosts[1];
    fabric.outside.ip(&format!("link set {port} nomaster"))?;
    fabric.outside.ip(&format!("address add 10.78.0.1/24 dev {port}"))?;
    fabric.outside.sysctl("net/ipv4/ip_forward", "1")?;
    ns.ip("-4 address flush dev eth0")?;
    ns.ip(&format!("address add {ROUTED}/24 dev eth0"))?;
    ns.ip("route replace default via 10.78.0.1").map(drop)
}

#[test]
fn keepalives_are_suggested_for_wireguard_behind_nat() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    behind_the_router(&fabric)?;
    fabric.outside.ip(&format!("address add {TRANSLATED}/24 dev br0"))?;
    fabric.outside.nft(&format!(
        "table ip nat {{
            chain out {{ type nat hook postrouting priority 100; ip saddr {ROUTED} ip daddr != {ROUTER} snat \
                to {TRANSLATED}; }}
            chain in {{ type filter hook input priority 0; ip daddr {TRANSLATED} drop; }}
        }}\n"
    ))?;
    fabric.hosts.iter().try_for_each(|host| host.ns.sysctl("net/ipv6/conf/all/forwarding", "1"))?;
    // One tunnel carries both families, and their keepalives must not disturb each other.
    let config = json!({
        "Network": "172.17.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:17::/48",
        "Backend": {"Type": "wireguard", "Mode": "ipv4"},
    });
    let mut pair =
        ContainerPair::start(&fabric, &config.to_string(), &[&format!("-public-ip={TRANSLATED}")])?;
    let closed = format!("{A} -> {TRANSLATED}: UDP port 51820 of {TRANSLATED} accepts only replies");
    let expected = [closed.as_str(), "PersistentKeepaliveInterval=25", "1 of 2 paths\n"];
    wait_broken(&pair, &expected)?;
    // The NAT mappings that the first run created must not mislead the second run.
    let text = wait_broken(&pair, &expected)?;
    apply_fixes(&mut pair, &text)?;
    // The behaviour after minutes without traffic is tested on virtual time, in
    // tests/machines/kernel_modules.rs.
    wait_complete(&pair).map(drop)
}

#[test]
fn tunnel_is_suggested_for_host_gw_across_a_router() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    behind_the_router(&fabric)?;
    let mut pair = ContainerPair::start(&fabric, &config("host-gw"), &[])?;
    let text = wait_broken(
        &pair,
        &[&format!("{ROUTED} is not on the same LAN as {A}, and the backend has no tunnel")],
    )?;
    ensure!(!text.contains("firewall"), "{text}");
    pair.wait_health_contains("DirectRouting")?;
    apply_fixes(&mut pair, &text)?;
    wait_complete(&pair).map(drop)
}

#[test]
fn routes_are_suggested_for_alloc_and_not_reported_as_conflicts() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::start(&fabric, &config("alloc"), &[])?;
    let text = wait_broken(
        &pair,
        &[&format!("run on {A}: ip route replace "), &format!("run on {B}: ip route replace ")],
    )?;
    apply_fixes(&mut pair, &text)?;
    wait_complete(&pair)?;
    // Move the routes to the router, as in a cloud.
    fabric.outside.sysctl("net/ipv4/ip_forward", "1")?;
    for (node, other) in [(0, 1), (1, 0)].map(|(a, b)| (&pair.nodes[a], &pair.nodes[b])) {
        fabric.outside.ip(&format!("route add {}/24 via {}", node.env.base, node.host.address))?;
        other.host.ns.ip(&format!("route replace {}/24 via {ROUTER}", node.env.base))?;
    }
    pair.nodes[0].stop()?;
    pair.nodes[0].start()?;
    wait_complete(&pair)?;
    pair.wait_health_contains("hosts: 2 of 2 report, no problems\n")?;
    let log = pair.nodes[0].process()?.log();
    ensure!(!log.contains("overlaps"), "{log}");
    Ok(())
}

#[test]
fn iface_is_suggested_for_a_vpn_and_rp_filter_for_a_second_nic() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let host = &fabric.hosts[1];
    shell(
        host,
        "ip link add tun0 up type veth peer name far; ip link set far up; ip address add 10.8.0.6/24 dev \
         tun0",
    )?;
    let mut pair = ContainerPair::start(&fabric, CONFIG, &["-iface=tun0"])?;
    let text = wait_broken(
        &pair,
        &[&format!("uses the address 10.8.0.6 of tun0, but this host reaches {A} through eth0")],
    )?;
    let flag = text.split("restart overlayd with ").nth(1).and_then(|rest| rest.split(' ').next());
    pair.nodes[1].stop()?;
    pair.nodes[1].start_with(&[flag.with_context(|| text.clone())?])?;
    wait_complete(&pair)?;

    // Packets leave through a second NIC in the same LAN, and arrive on the first.
    for (name, value) in [("rp_filter", "1"), ("arp_ignore", "1"), ("arp_announce", "2")] {
        host.ns.sysctl(&format!("net/ipv4/conf/all/{name}"), value)?;
    }
    fabric.outside.ip(&format!("link add second type veth peer name eth1 netns {}", host.ns.name()))?;
    fabric.outside.ip("link set second master br0 up")?;
    shell(
        host,
        &format!("ip link set eth1 up; ip address add 192.168.31.165/24 dev eth1; ip route add {A} dev eth1"),
    )?;
    let text = wait_broken(&pair, &[&format!("run on {B}: sysctl -w net.ipv4.conf.eth0.rp_filter=2")])?;
    apply_fixes(&mut pair, &text)?;
    wait_complete(&pair).map(drop)
}

#[test]
fn encryption_status_reflects_the_hosts_and_not_the_config() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    let is_encrypted = |pair: &ContainerPair<'_>| -> Result<bool> {
        let health: Value = serde_json::from_str(pair.health(&["-o", "json"])?.health_report()?)?;
        health["overlay"]["encrypted"].as_bool().with_context(|| health.to_string())
    };
    pair.cli(&["set", CONFIG_KEY, &config("wireguard")])?.ok()?;
    let text = wait_complete(&pair)?;
    ensure!(
        text.contains("encryption was not seen on any path") && text.contains("restart overlayd there"),
        "{text}"
    );
    pair.wait_health_contains("they do not encrypt")?;
    ensure!(!is_encrypted(&pair)?);

    pair.nodes.iter_mut().try_for_each(|node| node.stop().and_then(|()| node.start()))?;
    let text = wait_complete(&pair)?;
    ensure!(
        text.contains("seen encrypted on 2 of 2 paths") && text.contains("not covered: published ports"),
        "{text}"
    );
    pair.wait_health_contains("encryption: seen on 2 of 2 paths; not covered: published ports")?;
    wait_for("the JSON output to report encryption", SOON, || {
        is_encrypted(&pair)?.then_some(()).context("not encrypted")
    })?;

    // The session survives a PSK change on one side, so only the keys reveal that the tunnel is about to
    // fail.
    let psk = r#""wireguard","PSK":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=""#;
    pair.cli(&["set", CONFIG_KEY, &CONFIG.replace(r#""vxlan""#, psk)])?.ok()?;
    pair.nodes[1].stop().and_then(|()| pair.nodes[1].start())?;
    pair.wait_health_contains("the PSK differs")?;
    ensure!(!is_encrypted(&pair)?);
    pair.nodes[0].stop().and_then(|()| pair.nodes[0].start())?;
    wait_complete(&pair)?;
    pair.wait_health_contains("encryption: seen on 2 of 2 paths")
}

#[test]
fn a_running_network_changes_its_backend_on_the_same_port() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    for host in &fabric.hosts {
        host.ns.run("iptables", "-A INPUT -i eth0 -p udp ! --dport 8472 -j DROP")?.ok()?;
    }
    let mut pair = ContainerPair::with_config(
        &fabric,
        &CONFIG.replace(r#""vxlan""#, r#""vxlan", "Datapath": "rust""#),
        &[],
    )?;
    let mut change = |backend: &str, is_refused_first: bool| -> Result<()> {
        let mut args = vec!["overlay", "config", backend];
        if is_refused_first {
            let out = pair.cli(&args)?;
            ensure!(out.code == Some(1) && out.stderr.contains("--end-encryption"), "{out}");
            args.push("--end-encryption");
        }
        let out = pair.cli(&args)?;
        ensure!(out.ok()?.contains("restart overlayd, then") && !out.stdout.contains("allow"), "{out}");
        pair.nodes.iter_mut().try_for_each(|node| node.stop().and_then(|()| node.start()))?;
        wait_for("an echo between containers", SOON, || {
            ping(&pair.containers[0].ns, pair.containers[1].address, 56)
        })
    };
    change("Backend.Type=wireguard", false)?;
    change("Backend.Type=udp", true)?;
    change("Backend.Type=wireguard", false)?;
    change("Backend.Type=vxlan", true)?;
    let health = pair.health(&[])?;
    ensure!(!health.stdout.contains("no longer encrypted"), "{health}");
    for args in [["overlay", "config", "-o", "json"], ["overlay", "-o", "json", "config"]] {
        let out = pair.cli(&args)?;
        let backend = serde_json::from_str::<Value>(out.ok()?)?["Backend"].take();
        ensure!(
            backend == json!({"Type": "vxlan", "Datapath": "rust", "Port": 8472})
                && out.stdout.lines().count() == 1,
            "{out}"
        );
    }
    Ok(())
}
