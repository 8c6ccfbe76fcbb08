//! Tests overlayd on hosts whose firewall would drop container traffic. Either overlayd's own rules let the
//! traffic through, or it logs the blocking rule with a command that fixes the problem when run verbatim.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use weft_tests::command;
use weft_tests::fabric::{Container, Fabric, HOSTS, Host, ROUTER, ping};
use weft_tests::fast_path::{in_a_second, through, wait_taken, wait_tcp_enabled};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{StampedFlow, wait_for_arrivals};
use weft_tests::flows::{self, numbered::NumberedFlow};
use weft_tests::machine::{Machine, Root};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::testbed::RUST;
use weft_tests::wait::{SILENCE, SOON, TIMEOUT, wait_for};

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
const UNBLOCKED_MESSAGE: &str = "the overlay's packets are no longer blocked";
/// The final arguments of an iptables command that accepts all traffic between containers.
const ACCEPT_OVERLAY: &str = "-s 172.17.0.0/16 -d 172.17.0.0/16 -j ACCEPT";

/// The forward chain of `CentOS`, and of hosts with firewalld's older rules.
const REJECT: &str = "*filter\n-A FORWARD -m state --state RELATED,ESTABLISHED -j ACCEPT\n\
                      -A FORWARD -j REJECT --reject-with icmp-host-prohibited\nCOMMIT\n";

/// Returns the rules that dockerd 28 adds to `filter` at startup, and to `raw` for a container.
pub(crate) fn dockerd_28(container: Ipv4Addr) -> String {
    format!(
        "*filter\n:FORWARD DROP [0:0]\n:DOCKER - [0:0]\n:DOCKER-BRIDGE - [0:0]\n:DOCKER-CT - [0:0]\n\
         :DOCKER-FORWARD - [0:0]\n-A DOCKER ! -i docker0 -o docker0 -j DROP\n\
         -A DOCKER-BRIDGE -o docker0 -j DOCKER\n\
         -A DOCKER-CT -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
         -A DOCKER-FORWARD -j DOCKER-CT\n-A DOCKER-FORWARD -j DOCKER-BRIDGE\n\
         -A DOCKER-FORWARD -i docker0 -j ACCEPT\n\
         -I FORWARD -j DOCKER-FORWARD\n-I FORWARD -j DOCKER-USER\nCOMMIT\n\
         *raw\n-A PREROUTING -d {container}/32 ! -i docker0 -j DROP\nCOMMIT\n"
    )
}

/// Returns the table that dockerd 29 creates for a container with `--firewall-backend=nftables`. `accepting`
/// is an optional extra accept rule.
pub(crate) fn dockerd_29(container: Ipv4Addr, accepting: &str) -> String {
    format!(
        "add table ip docker-bridges\ndelete table ip docker-bridges\ntable ip docker-bridges {{
            map filter-forward-in-jumps {{
                type ifname : verdict
                elements = {{ \"docker0\" : jump filter-forward-in__docker0 }}
            }}
            chain filter-forward-in__docker0 {{
                ct state established,related counter accept
                {accepting}
                iifname \"docker0\" counter accept comment \"ICC\"
                counter drop comment \"UNPUBLISHED PORT DROP\"
            }}
            chain filter-FORWARD {{
                type filter hook forward priority filter; policy accept;
                oifname vmap @filter-forward-in-jumps
            }}
            chain raw-PREROUTING {{
                type filter hook prerouting priority raw; policy accept;
                ip daddr {container} iifname != \"docker0\" counter drop comment \"DROP DIRECT ACCESS\"
            }}
        }}\n"
    )
}

fn iptables(host: &Host, rules: &str) -> Result<()> {
    host.ns.run_with_input("iptables-restore", &["--noflush"], rules)
}

/// Starts overlayd and one container on each of the first two hosts.
fn start<'f>(overlay: &Overlay<'f>, flags: [&[&str]; 2]) -> Result<(Vec<Node<'f>>, Vec<Container>)> {
    let nodes = vec![overlay.node(0, flags[0])?, overlay.node(1, flags[1])?];
    let containers = vec![nodes[0].container("box0")?, nodes[1].container("box1")?];
    Ok((nodes, containers))
}

fn wait_reachable(containers: &[Container]) -> Result<()> {
    for (from, to) in [(0, 1), (1, 0)] {
        wait_for("an echo between containers", SOON, || {
            ping(&containers[from].ns, containers[to].address, 56)
        })?;
    }
    Ok(())
}

/// Checks that a ping gets no reply.
fn check_unreachable(from: &Namespace, to: &Container) -> Result<()> {
    let out = from.run("ping", &format!("-n -c 1 -W {} {}", SILENCE.as_secs_f32(), to.address))?;
    ensure!(out.code == Some(1), "{} must be unreachable: {out}", to.address);
    Ok(())
}

/// Waits until overlayd logs that `firewall` drops container traffic because of `rule`, and returns the
/// suggested fix.
fn wait_for_suggested_fix(node: &mut Node<'_>, firewall: &str, rule: &str) -> Result<String> {
    let line = format!("{firewall} drops packets between containers of different hosts: `{rule}");
    parse_fix(&node.process()?.wait_for_log(&line, SOON)?)
}

fn parse_fix(line: &str) -> Result<String> {
    let (_, fix) = line.split_once("; to fix that").unwrap_or_default();
    let fix = fix.trim_start_matches([',', ' ']);
    ensure!(!fix.is_empty(), "no fix in `{line}`");
    Ok(fix.to_owned())
}

/// Runs the command at the end of a suggested fix, and waits until overlayd logs that traffic passes. Also
/// checks that no fix was logged twice for the same problem.
fn apply_fix(node: &mut Node<'_>, fix: &str) -> Result<()> {
    let (_, line) = fix.split_once("run: ").unwrap_or_default();
    let mut shell = node.host.ns.command("/bin/sh")?;
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    command::run(shell.args(["-ec", line]).env("PATH", path))?.ok()?;
    node.process()?.wait_for_log(UNBLOCKED_MESSAGE, SOON)?;
    let log = node.process()?.log();
    let mut warnings: Vec<&str> = log
        .lines()
        .filter_map(|line| line.split_once(" WARN ")?.1.split_once("; to fix that"))
        .map(|(what, _)| what)
        .collect();
    let times = warnings.len();
    warnings.sort_unstable();
    warnings.dedup();
    ensure!(times == warnings.len(), "a warning is logged more than once: {log}");
    Ok(())
}

#[test]
fn accept_rules_are_inserted_before_a_final_reject() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    for host in &fabric.hosts {
        iptables(host, REJECT)?;
    }
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    wait_reachable(&containers)?;
    let rules = fabric.hosts[0].ns.run("iptables", "-S FORWARD")?;
    let expected = "-P FORWARD ACCEPT\n-A FORWARD -m state --state RELATED,ESTABLISHED -j ACCEPT\n\
                    -A FORWARD -s 172.17.0.0/16 -j ACCEPT\n-A FORWARD -d 172.17.0.0/16 -j ACCEPT\n\
                    -A FORWARD -j REJECT --reject-with icmp-host-prohibited\n";
    ensure!(rules.ok()? == expected, "{rules}");

    // A user's rule that explicitly blocks the overlay is left in place and reported.
    iptables(&fabric.hosts[1], "*filter\n-I FORWARD -i flannel+ -j DROP\nCOMMIT\n")?;
    let fix = wait_for_suggested_fix(&mut nodes[1], "iptables", "FORWARD -i flannel+ -j DROP`")?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    ensure!(fix == format!("until the next boot, run: iptables -I FORWARD 1 {ACCEPT_OVERLAY}"), "{fix}");
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)
}

/// An `iptables` that fails as it does on RHEL 10 without `kernel-modules-extra`, until `$0.modules` exists.
const WITHOUT_MODULES: &str = r#"#!/bin/sh
[ -e "$0.modules" ] || case "$*" in *" -"[AI]" "*" -m "* | *" -"[AI]" "*MASQUERADE*)
    echo "Warning: Extension MASQUERADE revision 0 not supported, missing kernel module?" >&2; exit 4;; esac
exec /usr/sbin/iptables "$@"
"#;

#[test]
fn nftables_masquerades_while_iptables_lacks_its_modules() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    fs::write(overlay.file("iptables"), WITHOUT_MODULES)?;
    fs::set_permissions(overlay.file("iptables"), fs::metadata("/bin/sh")?.permissions())?;
    let path = format!("PATH={}:/usr/bin:/bin", overlay.file("").display());
    let (mut nodes, containers) = start(&overlay, [&[&path, "-iptables-resync=1"], &[]])?;
    let wait_for_egress =
        || wait_for("an echo from outside", TIMEOUT, || ping(&containers[0].ns, ROUTER, 56));
    nodes[0].process()?.wait_for_log("using nftables, because iptables lacks a kernel module", TIMEOUT)?;
    wait_for_egress()?;
    // The policy of FORWARD is DROP, so this needs the rules that iptables can still install.
    wait_reachable(&containers)?;

    fs::write(overlay.file("iptables.modules"), "")?;
    wait_for("the table to be removed", TIMEOUT, || {
        ensure!(!fabric.hosts[0].ns.run("nft", "list tables")?.ok()?.contains("flannel-ipv4"));
        Ok(())
    })?;
    wait_for_egress()
}

/// Runs `start` in a mount namespace in which the second path of each pair is bind-mounted over the first.
fn with_files<T: Send>(replaced: &[(&Path, &Path)], start: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let mount = |from: Option<&Path>, to: &Path, flags| mount(from, to, None::<&str>, flags, None::<&str>);
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).context("a mount namespace")?;
            mount(None, Path::new("/"), MsFlags::MS_REC | MsFlags::MS_SLAVE)
                .context("changing the mount propagation")?;
            for (path, replacement) in replaced {
                mount(Some(replacement), path, MsFlags::MS_BIND)
                    .with_context(|| path.display().to_string())?;
            }
            start()
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// This happens when a program ships its own `iptables`. The kernel evaluates the rules of both variants.
#[test]
fn iptables_legacy_drop_is_reported_on_an_iptables_nft_host() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    fabric.hosts[1].ns.run("iptables-legacy", "-P FORWARD DROP")?.ok()?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    let fix = wait_for_suggested_fix(&mut nodes[1], "iptables-legacy", "FORWARD policy DROP`")?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    ensure!(fix == format!("until the next boot, run: iptables-legacy -A FORWARD {ACCEPT_OVERLAY}"), "{fix}");
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)
}

/// Simulates a host whose `iptables` was switched to `iptables-legacy` with `update-alternatives`.
#[test]
fn iptables_nft_drop_is_reported_on_an_iptables_legacy_host() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let alternatives = Path::new("/etc/alternatives");
    let links = overlay.file("alternatives");
    command::run(Command::new("cp").arg("-a").args([alternatives, links.as_path()]))?.ok()?;
    for name in ["iptables", "iptables-save", "iptables-restore"] {
        fs::remove_file(links.join(name))?;
        symlink(format!("/usr/sbin/{}", name.replace("iptables", "iptables-legacy")), links.join(name))?;
    }
    fabric.hosts[1].ns.run("iptables-nft", "-P FORWARD DROP")?.ok()?;
    let second = with_files(&[(alternatives, links.as_path())], || overlay.node(1, &[]))?;
    let mut nodes = [overlay.node(0, &[])?, second];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    wait_for("overlayd's rules", SOON, || {
        let ours = fabric.hosts[1].ns.run("iptables-legacy", "-S FORWARD")?;
        ensure!(ours.ok()?.contains("-A FORWARD -s 172.17.0.0/16 -j ACCEPT"), "{ours}");
        Ok(())
    })?;
    let fix = wait_for_suggested_fix(&mut nodes[1], "iptables-nft", "FORWARD policy DROP`")?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    ensure!(fix == format!("until the next boot, run: iptables-nft -A FORWARD {ACCEPT_OVERLAY}"), "{fix}");
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)
}

#[test]
fn iptables_legacy_rules_are_reported_once_if_the_binary_is_missing() -> Result<()> {
    // An empty file simulates a missing binary.
    check_reported_once("/dev/null", "install iptables-legacy (in Debian's package iptables)")
}

#[test]
fn iptables_legacy_rules_are_reported_once_if_the_binary_fails() -> Result<()> {
    check_reported_once("/bin/false", "make iptables-legacy-save work (/")
}

/// Replaces the `iptables-legacy` binary with the file `replacement`, and checks that overlayd reports the
/// unreadable rules exactly once.
fn check_reported_once(replacement: &str, fix: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let missing = [(Path::new("/usr/sbin/xtables-legacy-multi"), Path::new(replacement))];
    let _other = overlay.node(0, &[])?;
    let mut node = with_files(&missing, || overlay.node(1, &[]))?;
    let ns = &fabric.hosts[1].ns;
    let line = format!(
        "this host has rules of iptables-legacy, which overlayd cannot read, and they may drop the overlay's \
         packets; to fix that, {fix}"
    );
    ensure!(!node.process()?.log().contains("iptables-legacy"), "{}", node.process()?.log());
    ns.run("iptables-legacy", "-P FORWARD DROP")?.ok()?;
    // overlayd probes again when the rules of nftables change.
    ns.run("iptables", "-A INPUT -j ACCEPT")?.ok()?;
    node.process()?.wait_for_log(&line, SOON)?;
    ns.run("iptables-legacy", "-P FORWARD ACCEPT")?.ok()?;
    // The kernel does not announce this change. overlayd probes again by itself.
    node.process()?.wait_for_log(UNBLOCKED_MESSAGE, TIMEOUT)?;
    let times = node.process()?.log().matches(&line).count();
    ensure!(times == 1, "logged {times} times: {}", node.process()?.log());
    Ok(())
}

#[test]
fn dropping_nftables_table_is_reported_with_a_fix() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let guard = "table inet guard {
        chain forward {
            type filter hook forward priority 10; policy drop;
            ct state established,related accept
            tcp dport 22 accept
        }
    }\n";
    fabric.hosts[1].ns.nft(guard)?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    let fix =
        wait_for_suggested_fix(&mut nodes[1], "nftables", "policy drop` in table inet guard, chain forward")?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)
}

/// The kernel sends a trace event for each rule that matches a probe, in one burst, with the drop last.
#[test]
fn drop_after_many_rules_is_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let rules = "counter\n".repeat(1000);
    let chain = format!("type filter hook forward priority 10; policy drop;\n{rules}");
    fabric.hosts[1].ns.nft(&format!("table inet guard {{\nchain forward {{\n{chain}}}\n}}\n"))?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    let fix =
        wait_for_suggested_fix(&mut nodes[1], "nftables", "policy drop` in table inet guard, chain forward")?;
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)
}

/// Hosts have such tables for their virtual machines, or to prevent address spoofing.
#[test]
fn dropping_bridge_and_netdev_chains_are_reported_with_a_fix() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    wait_reachable(&containers)?;
    let host = &fabric.hosts[1];
    let guard = "table bridge guard {
        chain input {
            type filter hook input priority 0; policy drop;
        }
    }\n";
    host.ns.nft(guard)?;
    let fix =
        wait_for_suggested_fix(&mut nodes[1], "nftables", "policy drop` in table bridge guard, chain input")?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    apply_fix(&mut nodes[1], &fix)?;
    wait_reachable(&containers)?;

    // Anti-spoofing rules do not block the container and must not be reported. `apply_fix` counts the
    // warnings.
    let link = containers[1].ns.run("ip", "-o link show eth0")?;
    let mac =
        link.ok()?.split_once("link/ether ").and_then(|(_, rest)| rest.split(' ').next()).context("eth0")?;
    let anti_spoofing = format!(
        "table bridge own {{
        chain prerouting {{
            type filter hook prerouting priority 0; policy drop;
            ether saddr {mac} ip saddr {0} accept
            ether saddr {mac} arp saddr ip {0} accept
        }}
    }}\n",
        containers[1].address
    );
    host.ns.nft(&anti_spoofing)?;
    wait_reachable(&containers)?;

    let guard = "table netdev guard {
        chain uplink {
            type filter hook ingress device eth0 priority 0; policy drop;
            ether type arp accept
            ip protocol { tcp, icmp } accept
        }
    }\n";
    host.ns.nft(guard)?;
    let what =
        "nftables drops tunnel packets from other hosts: `policy drop` in table netdev guard, chain uplink";
    let line = nodes[1].process()?.wait_for_log(what, SOON)?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    apply_fix(&mut nodes[1], &parse_fix(&line)?)?;
    wait_reachable(&containers)
}

/// Checks that, with `-datapath=rust`, flows take the fast path and still obey the second host's firewall.
/// `block_command` must block an incoming flow until `unblock_command` is run.
fn check_firewall_applies_to_fast_path(
    machine: &Machine,
    nodes: &mut [Node<'_>],
    containers: &[Container],
    block_command: &str,
    unblock_command: &str,
) -> Result<()> {
    for node in &mut *nodes {
        node.stop()?;
        node.start_with(RUST)?;
    }
    wait_reachable(containers)?;
    wait_tcp_enabled(&nodes[1])?;
    let [forward, reverse] = [(&containers[0], &containers[1]), (&containers[1], &containers[0])]
        .map(|(from, to)| flows::Path { from: &from.ns, to: &to.ns, address: to.address.into() });
    // These firewalls reject packets that conntrack considers invalid, and conntrack sees few packets of this
    // connection.
    let connection = Connection::open(forward)?;
    for _ in 0..2 {
        wait_taken(&through(nodes), || connection.exchange_until(in_a_second()))?;
    }
    let flows = [StampedFlow::start(forward)?, StampedFlow::start(reverse)?];
    wait_taken(&through(nodes), || wait_for_arrivals(&flows))?;
    machine.run(block_command)?.ok()?;
    flows[0].check_blocked_after(in_a_second()).context(block_command.to_owned())?;
    machine.run(unblock_command)?.ok()?;
    wait_taken(&through(nodes), || wait_for_arrivals(&flows))?;
    connection.exchange(1 << 20)?;
    connection.close()
}

/// With firewalld's default configuration, the tunnel port is closed and forwarded packets are rejected.
#[test]
fn suggested_commands_unblock_the_overlay_in_firewalld() -> Result<()> {
    const TUNNEL: &str =
        "rule family=ipv4 source address=192.168.31.63/32 port port=8472 protocol=udp accept";
    let fabric = Fabric::new(&HOSTS[..2])?;
    let root = Root::prepared("debian-firewalld")?;
    let machine = root.boot(&fabric.hosts[1].ns)?;
    machine.run("systemctl start firewalld && firewall-cmd --state")?.ok()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    // The blocking rules are reported one at a time, in the order in which packets hit them.
    for (what, fix) in [
        (
            "nftables drops tunnel packets from other hosts: `",
            &format!("firewall-cmd --permanent --add-rich-rule='{TUNNEL}' && firewall-cmd --reload")[..],
        ),
        (
            "nftables drops packets between containers of different hosts: `",
            "firewall-cmd --permanent --zone=trusted --add-source=172.17.0.0/16 && firewall-cmd --reload",
        ),
    ] {
        let line = nodes[1].process()?.wait_for_log(what, SOON)?;
        ensure!(line.contains("in table inet firewalld") && line.ends_with(&format!("run: {fix}")), "{line}");
        machine.run(fix)?.ok()?;
    }
    wait_reachable(&containers)?;
    nodes[1].process()?.wait_for_log(UNBLOCKED_MESSAGE, SOON)?;
    let [shut, open] = [&format!("firewall-cmd --remove-rich-rule='{TUNNEL}'"), "firewall-cmd --reload"];
    check_firewall_applies_to_fast_path(&machine, &mut nodes, &containers, shut, open)?;
    machine.power_off()
}

/// After `ufw enable`, the tunnel port is closed. Forwarded packets pass, because overlayd's rules come
/// before ufw's final verdict.
#[test]
fn suggested_commands_unblock_the_overlay_in_ufw() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let root = Root::prepared("debian-ufw")?;
    let machine = root.boot(&fabric.hosts[1].ns)?;
    machine.run("ufw --force enable")?.ok()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (mut nodes, containers) = start(&overlay, [&[], &[]])?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    let shut = "iptables drops tunnel packets from other hosts: `INPUT policy DROP`";
    let shut = nodes[1].process()?.wait_for_log(shut, SOON)?;
    let tunnel = "in proto udp from 192.168.31.63/32 to any port 8472";
    let fix = &format!("ufw prepend allow {tunnel}");
    ensure!(shut.ends_with(&format!("; to fix that, run: {fix}")), "{shut}");
    machine.run(fix)?.ok()?;
    wait_reachable(&containers)?;
    nodes[1].process()?.wait_for_log(UNBLOCKED_MESSAGE, SOON)?;
    // Simulate a user who denies forwarded traffic.
    machine.run("ufw route prepend deny in on flannel.1")?.ok()?;
    let fix = wait_for_suggested_fix(&mut nodes[1], "iptables", "ufw-user-forward -i flannel.1 -j DROP`")?;
    ensure!(fix.starts_with("run: ufw route "), "{fix}");
    machine.run(&fix["run: ".len()..])?.ok()?;
    wait_reachable(&containers)?;
    // The fixes survive a reload.
    machine.run("ufw reload")?.ok()?;
    wait_reachable(&containers)?;
    // This deny rule has the same match as the suggested allow rule, so ufw treats them as one rule.
    machine.run(&format!("ufw delete allow {tunnel} && ufw deny {tunnel}"))?.ok()?;
    check_unreachable(&containers[0].ns, &containers[1])?;
    let fix =
        parse_fix(&nodes[1].process()?.wait_for_log("`ufw-user-input -s 192.168.31.63/32 -p udp", SOON)?)?;
    machine.run(&fix["run: ".len()..])?.ok()?;
    wait_reachable(&containers)?;
    // ufw's log rules need every packet of a UDP flow.
    machine.run("ufw logging off")?.ok()?;
    let rule = format!("deny proto udp from {}", containers[0].address);
    let [shut, open] = ["prepend", "delete"].map(|verb| format!("ufw route {verb} {rule}"));
    check_firewall_applies_to_fast_path(&machine, &mut nodes, &containers, &shut, &open)?;
    machine.power_off()
}

#[test]
fn only_overlay_traffic_bypasses_dockerds_drop_rules() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (nodes, containers) = start(&overlay, [&[], &[]])?;
    let external_host = &fabric.hosts[2];
    for (node, container) in nodes.iter().zip(&containers) {
        node.host.ns.run("iptables", "-N DOCKER-USER")?.ok()?;
        iptables(node.host, &dockerd_28(container.address))?;
        external_host.ns.ip(&format!("route add {} via {}", container.address, node.host.address))?;
    }
    wait_reachable(&containers)?;
    check_unreachable(&external_host.ns, &containers[0])?;

    // Simulate a restart of dockerd, which recreates its chains and leaves DOCKER-USER unchanged.
    for (node, container) in nodes.iter().zip(&containers) {
        node.host.ns.run("iptables", "-F FORWARD")?.ok()?;
        node.host.ns.run("iptables", "-t raw -F PREROUTING")?.ok()?;
        iptables(node.host, &dockerd_28(container.address))?;
    }
    wait_reachable(&containers)?;
    check_unreachable(&external_host.ns, &containers[0])?;
    Ok(())
}

#[test]
fn dockerds_drop_rules_apply_if_docker_forward_rules_is_off() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (mut nodes, containers) = start(&overlay, [&[], &["-docker-forward-rules=false"]])?;
    nodes[1].host.ns.run("iptables", "-N DOCKER-USER")?.ok()?;
    iptables(nodes[1].host, &dockerd_28(containers[1].address))?;
    let fix = wait_for_suggested_fix(&mut nodes[1], "iptables", "DOCKER ! -i docker0 -o docker0 -j DROP`")?;
    ensure!(fix == "leave out -docker-forward-rules=false and -iptables-forward-rules=false", "{fix}");
    check_unreachable(&containers[0].ns, &containers[1])?;
    Ok(())
}

#[test]
fn overlay_traffic_passes_dockerds_nftables_table() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let (nodes, containers) = start(&overlay, [&[], &[]])?;
    let external_host = &fabric.hosts[2];
    external_host.ns.ip(&format!("route add {} via {}", containers[1].address, nodes[1].host.address))?;
    // The second iteration simulates a restart of dockerd with `--bridge-accept-fwmark=0x1/0x3`.
    for accepting in ["", "meta mark and 3 == 1 counter accept comment \"ALLOW FW MARK\""] {
        nodes[1].host.ns.nft(&dockerd_29(containers[1].address, accepting))?;
        wait_reachable(&containers)?;
        check_unreachable(&external_host.ns, &containers[1])?;
    }
    wait_for("dockerd's table without a rule of ours", SOON, || {
        let table = nodes[1].host.ns.run("nft", "list table ip docker-bridges")?;
        ensure!(!table.ok()?.contains("flannel.1"), "{table}");
        Ok(())
    })?;
    // dockerd rewrites this chain whenever a container starts. Other containers must not lose packets.
    let rewrite =
        "flush chain ip docker-bridges raw-PREROUTING\nadd rule ip docker-bridges raw-PREROUTING ip daddr ";
    let rewrite = format!("{rewrite}{} iifname != \"docker0\" counter drop\n", containers[1].address);
    let path =
        flows::Path { from: &containers[0].ns, to: &containers[1].ns, address: containers[1].address.into() };
    let outcome = NumberedFlow::during(&[path], |sent| {
        for _ in 0..5 {
            sent[0].wait_more(100)?;
            nodes[1].host.ns.nft(&rewrite)?;
        }
        sent[0].wait_more(100)
    })?;
    ensure!(outcome[0].lost == 0, "{outcome:?}");
    Ok(())
}

/// An `nft` that is older than dockerd's can crash on its table.
#[test]
fn table_that_nft_cannot_list_is_not_treated_as_deleted() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let dir = tempfile::tempdir()?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let [real, script, broken] = ["real", "script", "broken"].map(|name| dir.path().join(name));
    let nft = Path::new("/usr/sbin/nft");
    fs::copy(nft, &real)?;
    let crash =
        format!("case \"$*\" in *'list table ip docker-bridges') [ -e {broken:?} ] && kill -KILL $$;; esac");
    fs::write(&script, format!("#!/bin/sh\n{crash}\nexec {real:?} \"$@\"\n"))?;
    fs::set_permissions(&script, fs::metadata(nft)?.permissions())?;
    let mut nodes = [overlay.node(0, &[])?, with_files(&[(nft, &script)], || overlay.node(1, &[]))?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    let host = &fabric.hosts[1].ns;
    let has_our_table = || anyhow::Ok(host.run("nft", "list tables ip")?.ok()?.contains("overlayd-docker-1"));
    host.nft(&dockerd_29(containers[1].address, ""))?;
    wait_for("our table", SOON, || has_our_table()?.then_some(()).context("it is missing"))?;

    fs::write(&broken, "")?;
    host.nft("add table ip another\n")?;
    let logged = nodes[1].process()?.wait_for_log("list table ip docker-bridges failed", SOON);
    ensure!(has_our_table()?, "overlayd's table was removed");
    logged?;
    wait_reachable(&containers)?;

    // overlayd gets no notification of this change, so it must retry by itself.
    fs::remove_file(&broken)?;
    nodes[1].process()?.wait_for_log("firewall rules are in place again", SOON)?;
    host.nft("delete table ip docker-bridges\n")?;
    wait_for("our table to be removed with dockerd's", SOON, || {
        (!has_our_table()?).then_some(()).context("it is there")
    })
}

#[test]
fn overlay_traffic_passes_dockerds_ipv6_table() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let host = &fabric.hosts[0].ns;
    host.ip("address add fd00:31::63/64 dev eth0 nodad")?;
    let network = r#"{"Network": "172.17.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:17::/48", "Backend": {"Type": "vxlan"}}"#;
    let overlay = Overlay::new(&fabric, network)?;
    let _node = overlay.node(0, &[])?;
    host.nft(&dockerd_29(Ipv4Addr::UNSPECIFIED, "").replace("ip ", "ip6 ").replace("0.0.0.0", "fd00:17::2"))?;
    wait_for("our table, and our rule in dockerd's", SOON, || {
        let ours = host.run("nft", "list table ip6 overlayd-docker-1")?;
        ensure!(ours.ok()?.contains("ip6 daddr 100::/64"), "{ours}");
        let dockers = host.run("nft", "list table ip6 docker-bridges")?;
        ensure!(
            dockers.ok()?.matches("iifname \"flannel-v6.1\" ip6 saddr fd00:17::/48").count() == 1,
            "{dockers}"
        );
        Ok(())
    })
}
