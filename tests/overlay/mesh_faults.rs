//! Tests `cli ping-mesh` with faults that break traffic between containers on different hosts. It must report
//! the first point of failure, and the command that it suggests must fix the fault when run verbatim.
//!
//! In expected lines, `<S>` and `<S6>` stand for the second host's IPv4 and IPv6 subnets, and `<W>` for its
//! bridge address.

use std::net::Ipv4Addr;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use weft_tests::command;
use weft_tests::fabric::{Fabric, HOSTS, Host, ROUTER, ping_with_long_timeout};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::Process;
use weft_tests::testbed::DUAL_STACK;
use weft_tests::wait::{LONG, SOON, TIMEOUT, wait_for};

use crate::mesh_pair::{A, B, CONFIG, ContainerPair, shell};

/// The message for a rule that blocks all containers.
const DROP_MESSAGE: &str = "iptables drops packets between containers of different hosts";
/// The final arguments of an iptables command that accepts all traffic between containers.
const ACCEPT_OVERLAY: &str = "-s 172.17.0.0/16 -d 172.17.0.0/16 -j ACCEPT";

#[test]
fn healthy_mesh_is_reported_and_probe_endpoints_are_removed() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let nodes = (0..3).map(|host| overlay.node(host, &[])).collect::<Result<Vec<_>>>()?;
    let containers = (0..2).map(|n| nodes[n].container(&format!("box{n}"))).collect::<Result<Vec<_>>>()?;
    let mut pair = ContainerPair { fabric: &fabric, nodes, containers, overlay };
    let report = wait_for("a complete mesh", SOON, || {
        let report: Value = serde_json::from_str(pair.cli(&["ping-mesh", "-o", "json"])?.ok()?)?;
        ensure!(report["notes"] == Value::Array(vec![]) && report["problems"] == report["notes"], "{report}");
        Ok(report)
    })?;
    wait_for("a healthy cluster", SOON, || pair.cli(&["health"])?.ok().map(drop))?;
    ensure!(report["nodes"][0]["host"]["mtu"] == 1450, "{report}");
    wait_for("the probe endpoints to be removed", SOON, || {
        fabric.hosts.iter().try_for_each(check_no_probe_endpoint)
    })?;

    let log = pair.overlay.file("watch.log");
    let watching = pair.command(&["ping-mesh", "--watch", "1", "-o", "json"])?;
    let mut watching = Process::spawn("cli", watching, &log)?;
    wait_for("a second round", SOON, || {
        ensure!(watching.log().matches("\"complete\":true").count() > 1, "{}", watching.log());
        Ok(())
    })?;
    // The probe endpoint's device disappears when overlayd exits, even if it is killed.
    pair.nodes[0].kill9()?;
    wait_for("the device to be removed", SOON, || check_no_probe_endpoint(&fabric.hosts[0]))?;
    watching.signal(Signal::SIGINT)?;
    let status = watching.wait_exit(SOON)?;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[test]
fn slow_host_is_not_reported_as_a_network_fault() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    // The delays end at about the time when the other host sends its large probes.
    for late_ms in [1250, 1500] {
        wait_for("the probe endpoints to be removed", SOON, || {
            fabric.hosts.iter().try_for_each(check_no_probe_endpoint)
        })?;
        let mut cli = pair.command(&["ping-mesh", "-o", "json"])?;
        let late = pair.nodes[1].process()?;
        late.signal(Signal::SIGSTOP)?;
        let running = std::thread::spawn(move || command::run(&mut cli));
        std::thread::sleep(std::time::Duration::from_millis(late_ms));
        late.signal(Signal::SIGCONT)?;
        let out = running.join().ok().context("the cli thread panicked")??;
        let report: Value = serde_json::from_str(&out.stdout)?;
        let findings = report["findings"].as_array().context("findings")?;
        ensure!(findings.iter().all(|finding| finding["severity"] != "error"), "{late_ms} ms late: {out}");
    }
    Ok(())
}

fn check_no_probe_endpoint(host: &Host) -> Result<()> {
    let links = host.ns.ip("-o link")?;
    ensure!(!links.contains("mesh."), "{links}");
    Ok(())
}

#[test]
fn tunnel_probes_decide_when_container_traffic_cannot_be_probed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    // A container occupies the address of overlayd's probe endpoint.
    let last = format!("{}.254", pair.nodes[1].env.base.to_string().trim_end_matches(".0"));
    pair.containers[1].ns.ip(&format!("address add {last}/24 dev eth0"))?;
    let wait_complete = |notes: &[&str]| {
        wait_for("a complete mesh", SOON, || {
            let out = pair.cli(&["ping-mesh"])?;
            let output: Vec<&str> = out.ok()?.lines().skip(3).collect();
            ensure!(output == [notes, &["mesh is complete: 2 hosts, 2 of 2 paths"]].concat(), "{out}");
            Ok(())
        })
    };
    let taken = format!(
        "container traffic was not probed at {B}: a container has the address {last}, which the probes need"
    );
    wait_complete(&[&taken])?;
    // The result then depends on the host's own checks.
    let ns = &fabric.hosts[1].ns;
    let broken_paths =
        [(A, B), (B, A)].map(|(from, to)| format!("{from} -> {to}: containers cannot reach each other"));
    let wait_for_fault = |what: &str| {
        let fault = format!("{B} (<S>): {what}");
        pair.wait_mesh_lines(&[
            &taken,
            &fault,
            &broken_paths[0],
            &broken_paths[1],
            "mesh is broken: 2 hosts, 0 of 2 paths",
        ])
    };
    ns.sysctl("net/ipv4/ip_forward", "0")?;
    let out = wait_for_fault(&format!(
        "it does not forward container packets: net.ipv4.ip_forward is 0; to fix that until the next boot, \
         run on {B}: sysctl -w net.ipv4.ip_forward=1"
    ))?;
    pair.run_suggested_command(&out)?;
    wait_complete(&[&taken])?;
    let rule = "FORWARD -i flannel.1 -j DROP";
    ns.run("iptables", &format!("-I {rule}"))?.ok()?;
    let out = wait_for_fault(&format!(
        "{DROP_MESSAGE}: `{rule}`; to fix that until the next boot, run on {B}: iptables -I FORWARD 1 \
         {ACCEPT_OVERLAY}"
    ))?;
    pair.run_suggested_command(&out)?;
    wait_complete(&[&taken])?;
    pair.containers[1].ns.ip(&format!("address del {last}/24 dev eth0"))?;

    for host in &fabric.hosts {
        host.ns.ip("link del docker0")?;
    }
    let no_bridge = format!(
        "container traffic was not probed at {A}, {B}: there is no bridge for containers yet; docker \
         creates it when it starts, other runtimes with the first container"
    );
    wait_complete(&[&no_bridge])?;

    // This firewall accepts the tunnel's packets, but not the probes inside them.
    let host = &fabric.hosts[1];
    host.ns.run("iptables", "-A INPUT -p udp --dport 8472 -j ACCEPT")?.ok()?;
    host.ns.run("iptables", "-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT")?.ok()?;
    host.ns.run("iptables", "-P INPUT DROP")?.ok()?;
    let out = pair.wait_mesh_lines(&[
        &no_bridge,
        &format!(
            "{B} (<S>): iptables drops the probes of other hosts: `INPUT policy DROP`; to fix that until \
             the next boot, run on {B}: iptables -A INPUT -s 172.17.0.0/16 -p udp --dport 8473 -j ACCEPT"
        ),
        &format!("{A} -> {B}: unreachable: none of 3 probes answered"),
        "mesh is broken: 2 hosts, 1 of 2 paths",
    ])?;
    pair.run_suggested_command(&out)?;
    wait_complete(&[&no_bridge])?;

    // The second host becomes unreachable.
    pair.nodes[1].kill9()?;
    fabric.set_cable(1, false)?;
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    pair.wait_mesh_lines(&[
        &format!(
            "container traffic was not probed at {A}: there is no bridge for containers yet; docker \
            creates it when it starts, other runtimes with the first container"
        ),
        &format!(
            "{} at {B} (<S>): no report: overlayd is down there or cannot reach the store, or the host \
             runs flanneld",
            name.trim()
        ),
        &format!(
            "{A} -> {B}: not tested: {B} has not taken part, and answers no probe, nor a ping on the \
             underlay"
        ),
        &format!("mesh is broken: 2 hosts, 0 of 2 paths; no response from {B}, 2 not tested"),
    ])?;
    Ok(())
}

#[test]
fn host_without_containers_need_not_forward() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let ns = &fabric.hosts[1].ns;
    ns.ip("link del docker0")?;
    ns.sysctl("net/ipv4/ip_forward", "0")?;
    ns.run("iptables", "-I INPUT -p udp --dport 8472 -j DROP")?.ok()?;

    wait_for("the firewall rule as the only cause", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(out.exits(1)?.contains("--dport 8472 -j DROP"), "{out}");
        ensure!(!out.stdout.contains("ip_forward"), "{out}");
        Ok(())
    })
}

#[test]
fn host_that_does_not_forward_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &["-iptables-forward-rules=false"])?;
    let host = &fabric.hosts[1];
    let forward =
        format!("{A} -> {B}: containers cannot reach each other: their packets are lost from {A} to {B}");
    let back =
        format!("{B} -> {A}: containers cannot reach each other: their packets are lost from {B} to {A}");
    let broken = "mesh is broken: 2 hosts, 0 of 2 paths";

    host.ns.sysctl("net/ipv4/ip_forward", "0")?;
    let forwarding = format!(
        "{B} (<S>): it does not forward container packets: net.ipv4.ip_forward is 0; to fix that until the \
         next boot, run on {B}: sysctl -w net.ipv4.ip_forward=1"
    );
    pair.apply_fix(&pair.wait_mesh_lines(&[&forwarding, &forward, &back, broken])?)?;

    let filter = |rule: &str, position: &str| {
        format!(
            "{B} (<S>): {DROP_MESSAGE}: `FORWARD {rule}`; to fix that until the next boot, run on {B}: \
             iptables {position} {ACCEPT_OVERLAY}"
        )
    };
    host.ns.run("iptables", "-P FORWARD DROP")?.ok()?;
    pair.apply_fix(&pair.wait_mesh_lines(&[
        &filter("policy DROP", "-A FORWARD"),
        &forward,
        &back,
        broken,
    ])?)?;

    host.ns.run("iptables", "-I FORWARD -j DROP")?.ok()?;
    pair.apply_fix(&pair.wait_mesh_lines(&[&filter("-j DROP", "-I FORWARD 1"), &forward, &back, broken])?)?;

    // With a full conntrack table, the host cannot open any connection, not even to the store.
    let capacity: u32 =
        std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max")?.trim().parse()?;
    ensure!(capacity <= 1 << 20, "a table of {capacity} entries takes too long to fill");
    let full = format!(
        "\"its conntrack table is full with {capacity} entries, so the kernel drops new connections\""
    );
    let fault_line = format!("{B} (<S>): {full}");
    let mut next = 0..capacity + 64;
    let mut group = 0;
    // Other entries expire in the meantime, so each attempt refills the table first.
    let mut while_full = |what: &str, check: &dyn Fn() -> Result<()>| {
        wait_for(what, TIMEOUT, || {
            fill_conntrack_table(&pair.overlay, host, capacity, &mut next)?;
            let result = check();
            // Each watch that times out closes one of overlayd's connections to the store, so none may be
            // left on a slow machine. Free enough entries for these connections and for the path monitor's
            // probes.
            if result.is_err() {
                group += 1;
                host.ns.run("conntrack", &format!("-D -p udp --dport {group}"))?;
                pair.wait_health_contains("hosts: 2 of 2 report")?;
            }
            result
        })
    };
    while_full("the cause to be reported", &|| pair.check_mesh_contains(1, &fault_line))?;
    while_full("the cause in cli health", &|| {
        let out = pair.cli(&["health"])?;
        ensure!(out.stdout.contains(&full), "{out}\ninstead of\n{full}");
        Ok(())
    })
}

/// Fills the conntrack table, which holds `capacity` entries, with ASSURED entries, which the kernel does not
/// evict. `next` holds the numbers of the entries to add, and is advanced to unused numbers.
fn fill_conntrack_table(
    overlay: &Overlay<'_>,
    host: &Host,
    capacity: u32,
    next: &mut Range<u32>,
) -> Result<()> {
    let own = host.address;
    let timeout_s = LONG.as_secs();
    let entry = |n: u32| {
        // Each source address from 10.9.0.0 upwards provides 60,000 ports.
        let from = Ipv4Addr::from(0x0a09_0000 + n / 60_000);
        let port = 1024 + n % 60_000;
        // The destination port identifies a group of entries that can be deleted together.
        let group = 1 + n / 500;
        format!(
            "-A -t {timeout_s} -u ASSURED -s {from} -d {own} -r {own} -q {from} -p udp --sport {port} \
             --dport {group} --reply-port-src {group} --reply-port-dst {port}\n"
        )
    };
    let file = overlay.file("connections");
    std::fs::write(&file, next.clone().map(entry).collect::<String>())?;
    *next = next.end..next.end + 2000;
    // The command is expected to fail, because the last entries do not fit.
    host.ns.run("conntrack", &format!("-R {}", file.display()))?;
    let count = host.ns.run("sysctl", "-n net.netfilter.nf_conntrack_count")?;
    ensure!(count.ok()?.trim().parse::<u32>()? >= capacity, "the table is not full: {count}");
    Ok(())
}

#[test]
fn device_that_is_down_or_does_not_forward_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let ns = &fabric.hosts[1].ns;
    let lost = |from: &str, to: &str, what: &str| {
        format!("{from} -> {to}: containers cannot reach each other: their {what}")
    };
    let forward = lost(A, B, &format!("packets are lost from {A} to {B}"));
    let broken = "mesh is broken: 2 hosts, 0 of 2 paths";
    let fault_line = |what: &str, fix: &str| {
        format!("{B} (<S>): {what}, so containers cannot reach other hosts; to fix that{fix}")
    };

    // systemd-networkd does this with `IPv4Forwarding=no`.
    ns.sysctl("net/ipv4/conf/flannel.1/forwarding", "0")?;
    let not_forwarded = fault_line(
        "nothing that comes from flannel.1 is forwarded",
        &format!(" until the next boot, run on {B}: sysctl -w net.ipv4.conf.flannel/1.forwarding=1"),
    );
    let back = lost(B, A, &format!("answers are lost from {A} to {B}"));
    pair.apply_fix(&pair.wait_mesh_lines(&[&not_forwarded, &forward, &back, broken])?)?;

    ns.ip("link set docker0 down")?;
    let down = fault_line("docker0 is down", &format!(", run on {B}: ip link set docker0 up"));
    let back = lost(B, A, &format!("packets are lost from {B} to {A}"));
    pair.apply_fix(&pair.wait_mesh_lines(&[&down, &forward, &back, broken])?)?;

    // Use another runtime's bridge, next to an unused docker0.
    for args in ["link set docker0 down", "link set docker0 name cni0", "link add docker0 type bridge"] {
        ns.ip(args)?;
    }
    let down = fault_line("cni0 is down", &format!(", run on {B}: ip link set cni0 up"));
    pair.apply_fix(&pair.wait_mesh_lines(&[&down, &forward, &back, broken])?)
}

#[test]
fn lost_route_of_a_bridge_fails_the_health_check() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let ns = &fabric.hosts[1].ns;

    ns.ip("route flush dev docker0")?;
    pair.wait_health_contains("are not routed to docker0")?;
    pair.health(&["--strict"])?.exits(1)?;

    ns.ip(&format!("route add {}/24 dev docker0", pair.nodes[1].env.base))?;
    wait_for("a healthy cluster", SOON, || pair.health(&["--strict"])?.ok().map(drop))
}

/// Adds a policy route, as a VPN does. The opposite direction still works, so conntrack has entries for
/// connections between the two hosts.
#[test]
fn foreign_route_to_a_peer_subnet_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let ns = &fabric.hosts[1].ns;
    let to = pair.nodes[0].env.base;
    ns.ip(&format!("route add {to}/24 dev eth0 table 100"))?;
    ns.ip(&format!("rule add to {to}/24 lookup 100"))?;
    let expected = format!(
        "): \"packets to {to}/24 go through eth0 and not through flannel.1; to fix that, remove the route \
         or rule that another program (a VPN, for example) has added there: `ip rule` and `ip route get \
         {to}` show it\""
    );
    wait_for("the route to be reported", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(
            out.exits(1)?.lines().any(|line| line.starts_with(B) && line.ends_with(&expected)),
            "{out}\ninstead of\n{expected}"
        );
        Ok(())
    })?;
    ns.ip(&format!("rule del to {to}/24 lookup 100"))?;
    pair.wait_complete()
}

#[test]
fn local_network_that_shadows_a_peer_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    let ns = &fabric.hosts[1].ns;
    let subnet = pair.nodes[0].env.base;
    ns.ip("link add lan type bridge")?;
    ns.ip(&format!("address add {}.77/24 dev lan", subnet.to_string().trim_end_matches(".0")))?;
    ns.ip("link set lan up")?;
    let why = format!("{B} sends nothing to {subnet}/24: overlaps {subnet}/24");
    let line = format!("{A} -> {B}: unreachable: none of 3 probes answered (\"{why}");
    wait_for("the network to be reported", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(out.exits(1)?.lines().any(|printed| printed.starts_with(&line)), "{out}\ninstead of\n{line}");
        ensure!(!out.stdout.contains("firewall"), "{out}");
        Ok(())
    })?;
    ns.ip("link del lan")?;
    pair.wait_complete()?;

    // Add a bridge, as `docker compose` does, whose subnet contains the other host's address.
    let other = &fabric.hosts[0].ns;
    other.ip("link add br-app type bridge")?;
    other.ip("address add 192.168.31.66/30 dev br-app")?;
    other.ip("link set br-app up")?;
    pair.wait_mesh_contains(1, &format!("\"the host's own network 192.168.31.64/30 at br-app hides {B}"))?;
    other.ip("link del br-app")?;
    pair.wait_complete()?;

    // Simulate a VPN interface that disappears while the store stays reachable over the LAN.
    fabric.outside.ip(&format!("link add lan type veth peer name lan netns {}", ns.name()))?;
    fabric.outside.ip("link set lan master br0 up")?;
    ns.ip("address add 192.168.31.165/24 dev lan")?;
    ns.ip("link set lan up")?;
    // Restart overlayd, or its store connections from the lost address would have to time out.
    // tests/machines/kernel_modules.rs covers that case.
    pair.nodes[1].stop()?;
    ns.ip(&format!("route add {ROUTER} dev lan src 192.168.31.165"))?;
    pair.nodes[1].start()?;
    ns.ip("link del eth0")?;
    let gone = format!(" ({B}): \"no packets can pass: the external interface eth0 is gone");
    pair.wait_mesh_contains(1, &gone)?;
    pair.wait_health_contains(&gone)
}

#[test]
fn rule_that_drops_new_connections_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let rule = "FORWARD -i flannel.1 -m conntrack --ctstate NEW -j DROP";
    fabric.hosts[1].ns.run("iptables", &format!("-I {rule}"))?.ok()?;
    let out = pair.wait_mesh_lines(&[
        &format!(
            "{B} (<S>): {DROP_MESSAGE}: `{rule}`; to fix that until the next boot, run on {B}: iptables -I \
             FORWARD 1 {ACCEPT_OVERLAY}"
        ),
        &format!("{A} -> {B}: containers cannot reach each other: their packets are lost from {A} to {B}"),
        "mesh is broken: 2 hosts, 1 of 2 paths",
    ])?;
    pair.apply_fix(&out)
}

/// The length match stands for any other condition, such as a payload, time or rate match.
#[test]
fn drop_rule_with_an_arbitrary_match_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let rule = "FORWARD -i flannel.1 -m length --length 0:65535 -j DROP";
    fabric.hosts[1].ns.run("iptables", &format!("-I {rule}"))?.ok()?;
    let out = pair.wait_mesh_lines(&[
        &format!(
            "{B} (<S>): {DROP_MESSAGE}: `{rule}`; to fix that until the next boot, run on {B}: iptables -I \
             FORWARD 1 {ACCEPT_OVERLAY}"
        ),
        &format!("{A} -> {B}: containers cannot reach each other: their packets are lost from {A} to {B}"),
        &format!("{B} -> {A}: containers cannot reach each other: their answers are lost from {A} to {B}"),
        "mesh is broken: 2 hosts, 0 of 2 paths",
    ])?;
    pair.apply_fix(&out)
}

/// Docker's chains come before overlayd's rules in `FORWARD`.
#[test]
fn drop_rule_in_dockers_chains_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &["-docker-forward-rules=false"])?;
    let rule = "DOCKER-USER -i flannel.1 -m conntrack --ctstate NEW -j DROP";
    for args in ["-N DOCKER-USER", "-I FORWARD -j DOCKER-USER", &format!("-A {rule}")] {
        fabric.hosts[1].ns.run("iptables", args)?.ok()?;
    }
    let out = pair.wait_mesh_lines(&[
        &format!(
            "{B} (<S>): {DROP_MESSAGE}: `{rule}`; to fix that until the next boot, run on {B}: iptables -I \
             DOCKER-USER 1 {ACCEPT_OVERLAY}"
        ),
        &format!("{A} -> {B}: containers cannot reach each other: their packets are lost from {A} to {B}"),
        "mesh is broken: 2 hosts, 1 of 2 paths",
    ])?;
    pair.apply_fix(&out)
}

/// dockerd 28 adds such a rule for each container. It does not match the addresses that the probes use.
#[test]
fn drop_rule_for_a_single_container_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &["-docker-forward-rules=false"])?;
    let ns = &fabric.hosts[1].ns;
    let container = pair.containers[1].address;
    let rule = format!("PREROUTING -d {container}/32 ! -i docker0 -j DROP");
    ns.run("iptables", &format!("-t raw -A {rule}"))?.ok()?;
    pair.wait_mesh_lines(&[
        &format!(
            "{B} (<S>): iptables drops packets from other hosts' containers to {container}: `{rule}` in \
             table raw; to fix that, leave out -docker-forward-rules=false and \
             -iptables-forward-rules=false"
        ),
        "mesh is broken: 2 hosts, 2 of 2 paths pass the probes, but see the problems above",
    ])?;
    ns.run("iptables", &format!("-t raw -D {rule}"))?.ok()?;
    pair.wait_complete()
}

#[test]
fn bridge_address_outside_the_subnet_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let host = &fabric.hosts[1];
    let bip = &pair.nodes[1].env.bip;
    host.ns.ip(&format!("address del {bip} dev docker0"))?;
    host.ns.ip("address add 172.30.0.1/16 dev docker0")?;
    pair.wait_mesh_lines(&[
        &format!(
            "{B} (<S>): docker0 has 172.30.0.1 and not <W>, so its containers are unreachable; to fix \
             that, configure Docker to take its options from subnet.env, and run on {B}: systemctl restart \
             docker"
        ),
        &format!("{A} -> {B}: containers cannot reach each other"),
        &format!("{B} -> {A}: containers cannot reach each other"),
        "mesh is broken: 2 hosts, 0 of 2 paths",
    ])?;
    // Correct the address, as dockerd would after the suggested fix.
    host.ns.ip("address del 172.30.0.1/16 dev docker0")?;
    host.ns.ip(&format!("address add {bip} dev docker0"))?;
    pair.wait_complete()
}

#[test]
fn port_that_is_closed_in_one_direction_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &[])?;
    let closed = format!("none of 3 probes answered; UDP port 8472 is closed from {A} to {B}");
    let lines = |what: &str| {
        [
            format!("{A} -> {B}: unreachable: {what}"),
            format!("{B} -> {A}: unreachable: {what}"),
            "mesh is broken: 2 hosts, 0 of 2 paths".to_owned(),
        ]
    };
    let [forward, back, broken] = &lines("none of 3 probes answered");
    // The kernel evaluates the rules of both iptables variants.
    for program in ["iptables", "iptables-legacy"] {
        let rule = format!("-s {A}/32 -p udp -m udp --dport 8472 -j DROP");
        fabric.hosts[1].ns.run(program, &format!("-I INPUT {rule}"))?.ok()?;
        let fault_line = format!(
            "{B} (<S>): {program} drops tunnel packets from other hosts: `INPUT {rule}`; to fix that until \
             the next boot, run on {B}: {program} -I INPUT 1 -s {A}/32 -p udp --dport 8472 -j ACCEPT"
        );
        pair.apply_fix(&pair.wait_mesh_lines(&[&fault_line, forward, back, broken])?)?;
    }

    // Now block the port in the network between the hosts, where neither host can see the rule.
    let drop = format!(
        "nft 'add table bridge cloud; add chain bridge cloud f {{ type filter hook forward priority 0; }}; \
         add rule bridge cloud f ip saddr {A} udp dport 8472 drop'"
    );
    let mut between = fabric.outside.command("/bin/sh")?;
    command::run(between.args(["-ec", &drop]))?.ok()?;
    let fix = "; look for a firewall between them (of the cloud, or a router)";
    let [forward, back, broken] = &lines(&format!("{closed}{fix}"));
    pair.wait_mesh_lines(&[forward, back, broken])?;

    // Many clouds drop pings too.
    let drop = |what: &str| {
        let mut between = fabric.outside.command("/bin/sh")?;
        command::run(between.args(["-ec", &format!("nft 'add rule bridge cloud f {what} drop'")]))?.ok()?;
        anyhow::Ok(())
    };
    let pings = |to: &str| {
        format!(
            "; pings are not answered either, so if {to} has several networks, make sure that this is its \
             address in the right one (overlayd's -iface there), and if it is behind NAT, pass its outside \
             address with -public-ip"
        )
    };
    drop("ip protocol icmp")?;
    let [forward, back, broken] = &lines(&format!("{closed}{fix}{}", pings(B)));
    pair.wait_mesh_lines(&[forward, back, broken])?;
    drop(&format!("ip saddr {B} udp dport 8472"))?;
    let other =
        format!("none of 3 probes answered; UDP port 8472 is closed from {B} to {A}{fix}{}", pings(A));
    let [_, back, broken] = &lines(&other);
    pair.wait_mesh_lines(&[forward, back, broken])?;
    Ok(())
}

#[test]
fn mismatched_tunnel_ports_and_vnis_are_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    let config = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan", "Port": 4789}}"#;
    pair.cli(&["set", "/coreos.com/network/config", config])?.ok()?;
    // Check this before the restart, which breaks the tunnel and so adds a second problem.
    wait_for("the strict exit code", SOON, || {
        let strict = pair.cli(&["health", "--strict"])?;
        let at_b = format!("({B}): \"overlayd runs with a different network config");
        ensure!(strict.code == Some(1) && strict.stdout.contains("2 report, 1 problem"), "{strict}");
        ensure!(strict.stdout.contains(&format!("({A}) and ")) && strict.stdout.contains(&at_b), "{strict}");
        Ok(())
    })?;
    let restart = |node: &mut Node<'_>| node.kill9().and_then(|()| node.start());
    restart(&mut pair.nodes[1])?;
    pair.wait_health_contains(&format!("({A}): \"overlayd runs with a different network config"))?;
    let fix = "to apply the port from the network config, run on both: systemctl restart overlayd";
    let unreachable = "unreachable: none of 3 probes answered";
    pair.wait_mesh_lines(&[
        &format!("{A} -> {B}: {unreachable}; the tunnel uses UDP port 8472 at {A} and 4789 at {B}; {fix}"),
        &format!("{B} -> {A}: {unreachable}; the tunnel uses UDP port 4789 at {B} and 8472 at {A}; {fix}"),
        "mesh is broken: 2 hosts, 0 of 2 paths",
    ])?;
    restart(&mut pair.nodes[0])?;
    pair.wait_complete()?;
    pair.wait_health_contains("hosts: 2 of 2 report, no problems")?;

    let config = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan", "Port": 4789, "VNI": 5}}"#;
    pair.cli(&["set", "/coreos.com/network/config", config])?.ok()?;
    restart(&mut pair.nodes[1])?;
    let fix = "to apply the VNI from the network config, run on both: systemctl restart overlayd";
    pair.wait_mesh_lines(&[
        &format!("{A} -> {B}: {unreachable}; the tunnel has the VNI 1 at {A} and 5 at {B}; {fix}"),
        &format!("{B} -> {A}: {unreachable}; the tunnel has the VNI 5 at {B} and 1 at {A}; {fix}"),
        "mesh is broken: 2 hosts, 0 of 2 paths",
    ])?;
    restart(&mut pair.nodes[0])?;
    pair.wait_complete()
}

#[test]
fn underlay_that_drops_large_packets_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &[])?;
    // The kernel allows 4 bytes beyond the MTU, for a VLAN tag.
    fabric.outside.ip(&format!("link set {} mtu 1400", fabric.hosts[1].port))?;
    let command = "cli overlay config Backend.MTU=1404";
    let lost = "packets of more than 1354 bytes are lost, and containers send up to 1450";
    pair.wait_mesh_lines(&[
        &format!(
            "the network between the hosts drops packets that are larger than 1354 bytes plus the tunnel's \
             50; correct its MTU, or restart overlayd, the container runtime and the containers on every \
             host after you run: {command}"
        ),
        &format!("{A} -> {B}: {lost}"),
        &format!("{B} -> {A}: {lost}"),
        "mesh is broken: 2 hosts, 0 of 2 paths",
    ])?;
    wait_for("the length in JSON", SOON, || {
        let report: Value = serde_json::from_str(pair.cli(&["ping-mesh", "-o", "json"])?.exits(1)?)?;
        let path = &report["paths"][0];
        ensure!(path["fault"] == "length" && path["longest_packet"] == 1354, "{report}");
        Ok(())
    })?;
    pair.cli(&command.split(' ').skip(1).collect::<Vec<_>>())?.ok()?;
    for node in &mut pair.nodes {
        node.kill9()?;
        node.start()?;
        ensure!(node.env.mtu == 1354, "{:?}", node.env);
    }
    pair.wait_complete()
}

/// Unlike with VXLAN, the kernel cannot recognize probes inside the packets of the `udp` backend.
#[test]
fn drop_rule_for_the_udp_backends_port_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::with_config(&fabric, &CONFIG.replace("vxlan", "udp"), &[])?;
    let rule = "INPUT -p udp -m udp --dport 8285 -j DROP";
    fabric.hosts[1].ns.run("iptables", &format!("-I {rule}"))?.ok()?;
    pair.wait_mesh_contains(
        1,
        &format!("{B} (<S>): \"iptables drops tunnel packets from other hosts: `{rule}`\""),
    )?;
    let out = wait_for("the fix", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(out.stdout.contains(&format!("run on {B}: ")), "{out}");
        Ok(out)
    })?;
    pair.apply_fix(&out)
}

#[test]
fn host_gw_peer_configured_like_flanneld_is_reachable() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::with_config(&fabric, &CONFIG.replace("vxlan", "host-gw"), &[])?;
    pair.nodes[1].kill9()?;
    fabric.hosts[1].ns.ip(&format!("route delete local {} dev lo table local", pair.nodes[1].env.base))?;
    pair.wait_mesh_contains(1, "2 hosts, 2 of 2 paths")
}

#[test]
fn ipv6_only_faults_are_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.add_ipv6()?;
    let pair = ContainerPair::with_config(&fabric, DUAL_STACK, &["-iptables-forward-rules=false"])?;
    let host = &fabric.hosts[1];
    let only_ipv4 = |from, to, why: &str| format!("{from} -> {to}: IPv4 passes, but not IPv6: {why}");
    let lost = |from, to| {
        only_ipv4(
            from,
            to,
            &format!("containers cannot reach each other: their packets are lost from {from} to {to}"),
        )
    };
    let broken = "mesh is broken: 2 hosts, 0 of 2 paths";

    host.ns.sysctl("net/ipv6/conf/all/forwarding", "0")?;
    let forwarding = format!(
        "{B} (<S6>): it does not forward container packets: net.ipv6.conf.all.forwarding is 0; to fix that \
         until the next boot, run on {B}: sysctl -w net.ipv6.conf.all.forwarding=1"
    );
    pair.apply_fix(&pair.wait_mesh_lines(&[&forwarding, &lost(A, B), &lost(B, A), broken])?)?;

    for program in ["ip6tables", "ip6tables-legacy"] {
        host.ns.run(program, "-I FORWARD -j DROP")?.ok()?;
        let filter = format!(
            "{B} (<S6>): {program} drops packets between containers of different hosts: `FORWARD -j DROP`; \
             to fix that until the next boot, run on {B}: {program} -I FORWARD 1 -s fd00:17::/48 -d \
             fd00:17::/48 -j ACCEPT"
        );
        pair.apply_fix(&pair.wait_mesh_lines(&[&filter, &lost(A, B), &lost(B, A), broken])?)?;
    }

    // The table covers both address families, but its rule matches only IPv6.
    let table = "nft add table inet t; nft add chain inet t in '{ type filter hook input priority 0; }'";
    shell(host, &format!("{table}; nft add rule inet t in meta nfproto ipv6 udp dport 8472 drop"))?;
    let port = format!(
        "{B} (<S6>): nftables drops tunnel packets from other hosts: `meta nfproto ipv6 udp dport 8472 \
         drop` in table inet t, chain in; to fix that, add the same rules to the file that makes the \
         table, and run on {B}: nft insert rule inet t in ip6 saddr fd99::63/128 udp dport 8472 accept"
    );
    let no_reply = "unreachable: none of 3 probes answered";
    let out =
        pair.wait_mesh_lines(&[&port, &only_ipv4(A, B, no_reply), &only_ipv4(B, A, no_reply), broken])?;
    pair.wait_health_contains("`meta nfproto ipv6 udp dport 8472 drop`")?;
    pair.apply_fix(&out)?;

    let env = &pair.nodes[1].env;
    let new_bridge = || {
        host.ns.ip("link delete docker0")?;
        host.add_docker0(&env.bip, env.mtu)
    };
    new_bridge()?;
    pair.wait_mesh_contains(1, "docker0 has no address and not fd00:17:")?;

    // A bridge without containers has tentative addresses, because duplicate address detection cannot run
    // until it has a port.
    host.ns.sysctl("net/ipv6/conf/default/accept_dad", "1")?;
    wait_for("the first probes to pass a new bridge", SOON, || {
        new_bridge()?;
        host.ns
            .ip(&format!("address add {} dev docker0", env.ipv6_bip.as_deref().context("an IPv6 subnet")?))?;
        let out = pair.cli(&["ping-mesh"])?;
        ensure!(out.ok()?.lines().count() == 4, "more than the matrix and the verdict: {out}");
        Ok(())
    })
}

/// Drops the packets that `host` sends on the fast path. They keep the packet type `PACKET_OTHERHOST` that
/// they had on the bridge port, whereas the VXLAN device resets it. A firewall rule cannot cause this fault,
/// because overlayd would then send all outer packets through the firewall.
fn drop_fast_path_packets(host: &Host) -> Result<()> {
    // In classic BPF: load the packet type, and drop if it is `PACKET_OTHERHOST`, or else continue.
    let program = "4,32 0 0 4294963204,21 0 1 3,6 0 0 2,6 0 0 4294967295";
    host.ns.sh(&format!(
        "tc qdisc replace dev eth0 clsact; tc filter add dev eth0 egress bpf bytecode '{program}' da"
    ))
}

#[test]
fn loss_on_the_fast_path_only_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::new(&fabric, &["-datapath=rust"])?;
    pair.nodes[0].stop()?;
    pair.nodes[0].start_with(&["-datapath=kernel"])?;
    drop_fast_path_packets(&fabric.hosts[1])?;
    let wait_for_fault = |pair: &ContainerPair<'_>, hosts: &str| {
        let broken_paths = [(A, B), (B, A)].map(|(from, to)| {
            format!(
                "{from} -> {to}: the first packet of a flow arrives, but packets on the fast path are lost; \
                 to disable the fast path, restart overlayd on {} with -datapath-fast-path=false \
                 (FLANNELD_DATAPATH_FAST_PATH=false)",
                hosts.replace("<both>", &format!("{from} and {to}"))
            )
        });
        pair.wait_mesh_lines(&[&broken_paths[0], &broken_paths[1], "mesh is broken: 2 hosts, 0 of 2 paths"])
    };
    let out = wait_for_fault(&pair, B)?;
    ensure!(out.stdout.matches("fast path broken").count() == 2, "{out}");
    ping_with_long_timeout(&pair.containers[0].ns, pair.containers[1].address, 56)
        .context("a ping must not be affected")?;

    pair.nodes[0].stop()?;
    pair.nodes[0].start_with(&["-datapath=rust"])?;
    wait_for_fault(&pair, "<both>")?;

    pair.nodes[1].stop()?;
    pair.nodes[1].start_with(&["-datapath=rust", "-datapath-fast-path=false"])?;
    pair.wait_complete()?;
    // The other host's working fast path is still tested.
    wait_for("probes on the fast path", SOON, || {
        let taken = || -> Result<[u64; 2]> {
            let status = pair.nodes[0].datapath_status()?;
            Ok(["sent", "received"]
                .map(|direction| status["shortcut"][direction]["shortcut"].as_u64().unwrap_or_default()))
        };
        let before = taken()?;
        pair.cli(&["ping-mesh"])?.ok()?;
        let after = taken()?;
        ensure!(after[0] > before[0] && after[1] > before[1], "{before:?}, then {after:?}");
        Ok(())
    })
}

#[test]
fn fast_path_is_tested_if_the_peer_refuses_full_size_packets() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.hosts[1].ns.ip("link set eth0 mtu 1400")?;
    // The switch's port keeps its MTU, so that the larger packets arrive in fragments.
    fabric.hosts[0].ns.ip(&format!("route add {B} dev eth0 mtu lock 1400"))?;
    let pair = ContainerPair::start(&fabric, CONFIG, &[])?;
    for (node, container) in pair.nodes.iter().zip(&pair.containers) {
        weft_tests::fast_path::wait_listed(node, "ports", &container.port())?;
    }
    pair.wait_mesh_contains(0, "mesh is complete")
}

#[test]
fn source_check_drops_are_reported_when_a_host_sends_from_another_address() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::new(&fabric, &["-datapath=rust"])?;
    let disguise = "add table ip disguise { chain out { type filter hook postrouting priority 300; \
                    udp dport 8472 ip saddr set 192.168.31.99; }; }";
    fabric.hosts[0].ns.run("nft", disguise)?.ok()?;
    wait_for("the diagnosis", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        let line = out
            .stdout
            .lines()
            .find(|line| line.contains("the source check drops tunnel packets from other hosts"));
        ensure!(
            line.is_some_and(|line| line.starts_with(&format!("{B} ")) && line.contains("-public-ip")),
            "{out}"
        );
        Ok(())
    })
}
