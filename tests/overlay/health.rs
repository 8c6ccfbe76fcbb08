//! Tests what `cli health` reports about certificates, clocks, URLs and hosts, and that the commands it
//! suggests work. Also tests overlayd's repair and packet metrics.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use overlay_api::wire::mesh::node_report::request_key;
use weft_tests::cluster::{Cluster, Server, set_clock};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS as ADDRESSES, ROUTER, ping_with_long_timeout, tcp_exchange};
use weft_tests::nodes::{CONFIG_KEY, Overlay, STALL_WARNINGS};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed};
use weft_tests::wait::{LONG, SILENCE, SOON, TIMEOUT, wait_for};
use weft_tests::{flannel, pki, programs};

const HOSTS: &str = "192.168.31.63,192.168.31.65,192.168.31.66";

const WITHOUT_LEASE: &str = "  store members without a subnet lease: ";

/// Runs `cli health ARGS` on the last host, with the certificates in `certs`.
fn health(fabric: &Fabric, certs: &Path, args: &[&str]) -> Result<Output> {
    cli(fabric, certs, &[&["health"], args].concat())
}

fn cli(fabric: &Fabric, certs: &Path, args: &[&str]) -> Result<Output> {
    let mut cli = fabric.hosts[2].ns.command(programs::ours("cli")?)?;
    let file = |name: &str| certs.join(name);
    cli.env("WEFT_ENDPOINTS", "https://192.168.31.66:2379").env("WEFT_CA_FILE", file("ca.pem"));
    cli.env("WEFT_CERT_FILE", file("admin.pem")).env("WEFT_KEY_FILE", file("admin-key.pem"));
    command::run(cli.args(args))
}

/// Returns the lines between the members and the verdict. Omits those that a busy machine causes: slow disks,
/// stall warnings and the warning count. Also omits the fast path, which `fast_path_by_default` tests, and
/// the members without a lease.
fn sections(out: &Output) -> Result<Vec<String>> {
    let out = out.clone().without_codes();
    let (report, _) = out.health_report()?.rsplit_once("\ncluster is ").with_context(|| out.to_string())?;
    let sections = report.lines().skip_while(|line| line.starts_with("member "));
    let lines = sections.take_while(|line| !line.starts_with("disks: "));
    let is_left_out = |line: &str| {
        line.starts_with("logs of overlayd: ")
            || line.starts_with(WITHOUT_LEASE)
            || STALL_WARNINGS.iter().any(|warning| line.contains(warning))
    };
    let is_about_fast_path = |line: &str| line.starts_with("fast path: ") || line.contains("): off: ");
    Ok(lines.filter(|line| !is_left_out(line) && !is_about_fast_path(line)).map(str::to_owned).collect())
}

#[test]
fn certificate_clock_and_url_problems_are_reported_with_fixes() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    pki::init(certs, &format!("--hosts {HOSTS} --out . --key-algo ecdsa"))?;
    pki::init(certs, &format!("--hosts {HOSTS} --out . --key-algo ecdsa --reuse-ca --force --expiry 243h"))?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs)?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--client-cert-auth"));
    // One member uses a separate certificate on its peer port.
    let peer = certs.join("peer");
    std::fs::create_dir(&peer)?;
    for name in ["ca.pem", "ca-key.pem"] {
        std::fs::copy(certs.join(name), peer.join(name))?;
    }
    pki::init(&peer, &format!("--hosts {HOSTS} --out . --key-algo ecdsa --reuse-ca --expiry 243h"))?;
    for (flag, name) in [("peer-cert-file", "server.pem"), ("peer-key-file", "server-key.pem")] {
        cluster.members[2].set_flag(flag, &peer.join(name).display().to_string())?;
    }
    cluster.start()?;

    // The four certificates are the members' two, the client's and the CA's. All but the CA's expire in 10
    // days.
    let output = sections(&health(&fabric, certs, &[])?)?;
    ensure!(
        output.len() == 4 && output[0] == "certificates: 4 in use, the first expires in 10 days, 3 problems",
        "{output:#?}"
    );
    let renew = format!("--hosts {HOSTS} --out . --reuse-ca --force");
    // Once the certificates have expired, no connection succeeds, but the fix must still be shown.
    let mut future_cli = fabric.hosts[2].ns.command(programs::ours("cli")?)?;
    future_cli.arg("health").env("WEFT_ENDPOINTS", "https://192.168.31.66:2379");
    for (name, file) in [("CA", "ca.pem"), ("CERT", "admin.pem"), ("KEY", "admin-key.pem")] {
        future_cli.env(format!("WEFT_{name}_FILE"), certs.join(file));
    }
    set_clock(&mut future_cli, 300 * 3600)?;
    // The member has 2 s to show its certificate, and no option changes that.
    let out = wait_for("the expired certificates", SOON, || {
        let out = command::run(&mut future_cli)?;
        ensure!(out.exits(1)?.contains("certificates: 3 in use, one has expired, 2 problems\n"), "{out}");
        Ok(out)
    })?;
    let text = &out.stdout;
    for owner in ["the member at https://192.168.31.66:2379", "admin.pem"] {
        ensure!(text.contains(&format!("{owner} has expired (")), "{owner}: {out}");
    }
    ensure!(text.matches(&format!("run `cli pki init {renew}`")).count() == 2, "{out}");
    let begin =
        "  the certificate CN=server of member etcd01, member etcd02 and member etcd03 expires in 10 days (";
    let end = format!(
        "): in the directory of ca-key.pem, run `cli pki init {renew}`, and replace the old files with the \
         new ones"
    );
    ensure!(output.iter().any(|line| line.starts_with(begin) && line.ends_with(&end)), "{output:#?}");
    let begin = "  the certificate CN=server of member etcd03 (peer port) expires in 10 days (";
    ensure!(output.iter().any(|line| line.starts_with(begin) && line.ends_with(&end)), "{output:#?}");
    // The suggested command fixes the problem without a restart.
    pki::init(certs, &renew)?;
    pki::init(&peer, &renew)?;
    let output = sections(&health(&fabric, certs, &[])?)?;
    ensure!(output == ["certificates: 4 in use, the first expires in 3649 days, no problems"], "{output:#?}");

    let second = &mut cluster.members[1];
    second.kill9()?;
    second.set_clock(-125);
    second.start()?;
    second.wait_healthy(TIMEOUT)?;
    let output = sections(&health(&fabric, certs, &[])?)?;
    ensure!(output.len() == 3 && output[1] == "clocks: 3 compared, 1 problem", "{output:#?}");
    let expected = [
        "  the clock of member etcd02 is 2m",
        " behind this machine's: run `timedatectl set-ntp true` there",
    ];
    ensure!(output[2].starts_with(expected[0]) && output[2].ends_with(expected[1]), "{output:#?}");

    // Simulate a copied unit file: the third member advertises the first member's URL.
    let third = &mut cluster.members[2];
    third.kill9()?;
    third.set_flag("advertise-client-urls", "https://192.168.31.63:2379")?;
    third.start()?;
    third.wait_healthy(TIMEOUT)?;
    let out = health(&fabric, certs, &[])?;
    let text = out.exits(1)?;
    let expected = " answers there: correct --advertise-client-urls of member etcd03, ";
    let fix = "or the proxy or DNS name in between\n";
    ensure!(text.contains(expected) && text.contains(fix), "{out}");
    ensure!(
        text.contains(" is unreachable: [https://192.168.31.63:2379] are all unreachable (etcd03)\n"),
        "{out}"
    );
    ensure!(text.contains("2 of 3 members are healthy\n"), "{out}");
    ensure!(text.contains("\ncluster is degraded: "), "{out}");
    ensure!(text.matches("cluster is ").count() == 1, "{out}");

    // A readiness loop, and a script written for etcdctl, ask only for a quorum.
    let out = health(&fabric, certs, &["--store-only"])?;
    ensure!(out.ok()?.ends_with("2 of 3 members are healthy\nstore is healthy\n"), "{out}");
    cli(&fabric, certs, &["cluster-health"])?.ok()?;

    let json: serde_json::Value = serde_json::from_str(health(&fabric, certs, &["-o", "json"])?.exits(1)?)?;
    ensure!(json["verdict"] == "degraded", "{json}");
    ensure!(json["healthy"] == true && json["members_healthy"] == 2, "{json}");
    ensure!(json["certificates"]["in_use"].as_array().is_some_and(|all| all.len() == 3), "{json}");
    ensure!(json["clocks"]["problems"].as_array().is_some_and(|all| all.len() == 1), "{json}");
    Ok(())
}

#[test]
fn certificate_and_clock_problems_of_an_overlay_host_are_reported() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    pki::init(certs, &format!("--hosts {HOSTS} --out . --key-algo ecdsa"))?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs)?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--client-cert-auth"));
    cluster.start()?;
    let node = certs.join("node");
    std::fs::create_dir(&node)?;
    for name in ["ca.pem", "ca-key.pem"] {
        std::fs::copy(certs.join(name), node.join(name))?;
    }
    pki::init(&node, &format!("--hosts {HOSTS} --out . --key-algo ecdsa --reuse-ca --expiry 243h"))?;
    let config = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
    cli(&fabric, certs, &["set", CONFIG_KEY, config])?.ok()?;

    fabric.hosts[0].ns.sysctl("net/ipv4/ip_forward", "1")?;
    let mut overlayd = fabric.hosts[0].ns.command(programs::ours("overlayd")?)?;
    for (flag, file) in [
        ("etcd-cafile", "ca.pem"),
        ("etcd-certfile", "overlay.pem"),
        ("etcd-keyfile", "overlay-key.pem"),
        ("subnet-file", "subnet.env"),
    ] {
        overlayd.arg(format!("-{flag}={}", node.join(file).display()));
    }
    overlayd.args(["-etcd-endpoints=https://192.168.31.63:2379", "-iface=eth0"]);
    set_clock(&mut overlayd, 310)?;
    // An invalid subnet file makes overlayd log a warning.
    std::fs::write(node.join("subnet.env"), "spoilt\n")?;
    let _overlayd = Process::spawn("overlayd", overlayd, &node.join("log"))?;
    let output = wait_for("a report", SOON, || {
        let output = sections(&health(&fabric, certs, &[])?)?;
        ensure!(output.iter().any(|line| line == "hosts: 1 of 1 report, no problems"), "{output:#?}");
        Ok(output)
    })?;
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    let name = format!("of host {} (192.168.31.63)", name.trim());
    let has_line = |parts: [&str; 3]| {
        let mut lines = output.iter();
        lines.any(|line| line.starts_with(parts[0]) && line.contains(parts[1]) && line.ends_with(parts[2]))
    };
    let fix = "and replace the old files with the new ones; then restart overlayd on the hosts";
    ensure!(has_line(["  the certificate ", &format!("{name} expires in 10 days ("), fix]), "{output:#?}");
    let fix = " ahead of this machine's: run `timedatectl set-ntp true` there";
    ensure!(has_line(["  the clock ", &format!("{name} is 5m"), fix]), "{output:#?}");
    ensure!(
        has_line(["  ", " s ago: \"", "contains no subnet, so this host may get a different one\""]),
        "{output:#?}"
    );
    ensure!(output.iter().filter(|line| line.starts_with("  ")).count() == 3, "{output:#?}");
    Ok(())
}

#[test]
fn member_without_a_lease_is_a_problem_only_if_its_overlayd_should_run() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let _overlay = Overlay::new(&fabric, r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#)?;

    let path = tempfile::tempdir()?;
    let health_with = |state: &str| {
        let systemctl = path.path().join("systemctl");
        std::fs::write(&systemctl, format!("#!/bin/sh\necho ActiveState={state}\n"))?;
        std::fs::set_permissions(&systemctl, std::fs::Permissions::from_mode(0o755))?;

        let mut cli = fabric.outside.command(programs::ours("cli")?)?;
        cli.env("PATH", path.path()).env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379"));
        command::run(cli.arg("health"))
    };

    let out = health_with("inactive")?;
    ensure!(out.ok()?.contains(&format!("{WITHOUT_LEASE}{ROUTER} ")), "{out}");
    let out = health_with("failed")?;
    ensure!(out.exits(1)?.contains(&format!("[no-lease] this host ({ROUTER}, ")), "{out}");
    Ok(())
}

/// Runs `cli health ARGS` on the test network's router.
fn health_outside(fabric: &Fabric, args: &[&str]) -> Result<Output> {
    let mut cli = fabric.outside.command(programs::ours("cli")?)?;
    command::run(cli.arg("health").args(args).env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379")))
}

fn json_report(fabric: &Fabric) -> Result<serde_json::Value> {
    Ok(serde_json::from_str(health_outside(fabric, &["-o", "json"])?.health_report()?)?)
}

/// Returns the output of `cli health` from the `hosts:` line onwards.
fn hosts_section(fabric: &Fabric) -> Result<Vec<String>> {
    let output = sections(&health_outside(fabric, &[])?)?;
    Ok(output.into_iter().skip_while(|line| !line.starts_with("hosts: ")).collect())
}

/// Waits until the `hosts:` section of `cli health` equals `expected`.
fn wait_hosts_section(fabric: &Fabric, expected: &[&str]) -> Result<()> {
    wait_for("the expected hosts section", SOON, || {
        let output = hosts_section(fabric)?;
        ensure!(output == expected, "{output:#?}\ninstead of {expected:#?}");
        Ok(())
    })
}

#[test]
fn host_misconfiguration_is_reported_with_a_fix() -> Result<()> {
    let fabric = Fabric::new(&ADDRESSES[..2])?;
    let mut testbed = Testbed::new(&fabric, &[KERNEL, KERNEL])?;
    let healthy = ["hosts: 2 of 2 report, no problems"];
    wait_hosts_section(&fabric, &healthy)?;
    let json = json_report(&fabric)?;
    let node = &json["nodes"]["by_subnet"][format!("{}/24", testbed.nodes[B].env.base)];
    let report = &node["report"];
    ensure!(node["lease_age_s"].as_u64().is_some_and(|age| age < LONG.as_secs()), "{json}");
    ensure!(report["interface"] == "eth0" && report["address"] == "192.168.31.65", "{json}");
    ensure!(report["mtu"] == 1450 && report["ip_forward"] == true, "{json}");
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    let node = format!("  {} (192.168.31.65): ", name.trim());
    let ns = &fabric.hosts[B].ns;
    let bip = testbed.nodes[B].env.bip.clone();

    ns.sysctl("net/ipv4/ip_forward", "0")?;
    let fix = "sysctl -w net.ipv4.ip_forward=1";
    let line = format!(
        "{node}ip_forward is 0, so containers cannot reach other hosts: run `{fix}` there, which lasts until \
         the next boot"
    );
    wait_hosts_section(&fabric, &["hosts: 2 of 2 report, 1 problem", &line])?;
    let strict = health_outside(&fabric, &["--strict", "-o", "json"])?;
    let json: serde_json::Value = serde_json::from_str(strict.exits(1)?)?;
    let findings = json["findings"].as_array().context("findings")?;
    ensure!(
        findings.iter().any(|finding| finding["code"] == "ip-forward" && finding["severity"] == "error"),
        "{json}"
    );
    ns.run("sysctl", "-w net.ipv4.ip_forward=1")?.ok()?;

    // Simulate a dockerd that was started without subnet.env.
    ns.ip(&format!("address del {bip} dev docker0"))?;
    ns.ip("address add 172.18.0.1/16 dev docker0")?;
    let line = format!(
        "{node}docker0 has 172.18.0.1/16 instead of {bip}, so other hosts cannot reach the containers: run \
         `systemctl restart docker` there; if that does not help, give dockerd the options of `cli \
         docker-opts`, as Weft's drop-in docker.conf does"
    );
    wait_hosts_section(&fabric, &["hosts: 2 of 2 report, 1 problem", &line])?;
    ns.ip("address del 172.18.0.1/16 dev docker0")?;
    ns.ip(&format!("address add {bip} dev docker0"))?;

    // A wrong address on docker0 is not a problem if the containers are on another runtime's bridge.
    let rename = |from: &str, to: &str| {
        ns.ip(&format!("link set {from} down"))?;
        ns.ip(&format!("link set {from} name {to}"))?;
        ns.ip(&format!("link set {to} up"))
    };
    rename("docker0", "cni0")?;
    ns.ip("link add docker0 type bridge")?;
    ns.ip("address add 172.18.0.1/16 dev docker0")?;
    wait_hosts_section(&fabric, &healthy)?;
    ns.ip("link del docker0")?;
    rename("cni0", "docker0")?;

    // Simulate a container that was created before Docker was configured for the overlay.
    let ports = ns.ip("-o link show master docker0")?;
    let port =
        ports.split(": ").nth(1).and_then(|name| name.split('@').next()).context("a container's port")?;
    ns.ip(&format!("link set {port} mtu 1500"))?;
    let line = format!(
        "{node}containers have an MTU of 1500 and the overlay has 1450, so large datagrams can be lost: \
         start dockerd with --mtu=1450, as `cli docker-opts` writes it, and recreate the containers"
    );
    wait_hosts_section(&fabric, &["hosts: 2 of 2 report, 1 problem", &line])?;
    ns.ip(&format!("link set {port} mtu 1450"))?;

    // overlayd does not remove a rule that it did not create.
    ns.run("iptables", "-I FORWARD -i flannel.1 -j DROP")?.ok()?;
    let prefix = "\"iptables drops packets between containers of different hosts: `FORWARD -i flannel.1 -j \
                 DROP`\"; to fix that until the next boot, run on that host: ";
    let fix = wait_for("the rule to be reported", SOON, || {
        let output = hosts_section(&fabric)?;
        let line = output.get(1).and_then(|line| line.strip_prefix(&node)?.strip_prefix(prefix));
        Ok(line.with_context(|| format!("{output:#?}"))?.to_owned())
    })?;
    command::run(ns.command(programs::tool("sh")?)?.args(["-c", &fix]))?.ok()?;

    // overlayd repairs what it can before it reports.
    let peer = testbed.nodes[A].env.base;
    ns.ip(&format!("route del {peer}/24"))?;
    wait_for("healthy hosts", SOON, || {
        let output = hosts_section(&fabric)?;
        ensure!(ns.ip("route")?.contains(&format!("{peer}/24 via {peer} dev flannel.1")), "no route");
        ensure!(output == healthy, "{output:#?}");
        Ok(())
    })?;

    check_health_waits_for_slow_host(&fabric, &mut testbed)?;

    testbed.nodes[B].kill9()?;
    let line = format!(
        "  no report from 192.168.31.65 ({}/24): overlayd has stopped there, cannot reach the store, or \
         needs longer than --total-timeout; run `systemctl status overlayd` there; its lease expires in 23 h",
        testbed.nodes[B].env.base
    );
    wait_hosts_section(&fabric, &["hosts: 1 of 2 report, 1 problem", &line])?;

    check_listed_host_without_lease_is_reported(&fabric)?;

    // Add many leases whose hosts never report.
    let store = testbed.overlay.store();
    for n in 0..300 {
        let high = 191 + n / 64;
        let low = n % 64 * 4;
        let value = format!(
            r#"{{"PublicIP":"10.1.{high}.{low}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:00:{high:02x}:{low:02x}"}}}}"#
        );
        store.set(&format!("/coreos.com/network/subnets/172.17.{high}.{low}-30"), &value)?;
    }
    wait_for("the report of the only live host", SOON, || {
        let output = hosts_section(&fabric)?;
        ensure!(output[0].starts_with("hosts: 1 of "), "{output:#?}");
        Ok(())
    })
}

fn check_listed_host_without_lease_is_reported(fabric: &Fabric) -> Result<()> {
    let cli = |args: &[&str]| {
        let mut cli = fabric.outside.command(programs::ours("cli")?)?;
        command::run(cli.args(args).env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379")))
    };
    let host =
        serde_json::json!({"name": "web9", "address": "192.168.31.99", "is_store": true, "ssh": "web9"});
    let entry =
        serde_json::json!({"id": "09".repeat(16), "host": host, "keys": [], "has_unknown_keys": false});
    let roster = serde_json::json!({"format": 1, "hosts": [entry], "leaving": [], "unrevoked": []});
    cli(&["kv", "put", "/weft/hosts", &roster.to_string()])?.ok()?;
    let output = health_outside(fabric, &[])?;
    ensure!(output.stdout.contains("[no-lease] web9 at 192.168.31.99 has no lease"), "{output}");
    cli(&["kv", "del", "/weft/hosts"])?.ok().map(drop)
}

fn check_health_waits_for_slow_host(fabric: &Fabric, testbed: &mut Testbed<'_>) -> Result<()> {
    /// How long the host stays paused after the request. It exceeds the one second that `cli` waits for a
    /// host without overlayd.
    const LATE: Duration = Duration::from_millis(1500);
    let store = testbed.overlay.store();
    let target = format!("/v2/keys{}", request_key("/coreos.com/network"));
    let last_request = || anyhow::Ok(store.get(&target)?.json()?["node"]["modifiedIndex"].as_u64());
    let before = last_request()?;
    let slow = testbed.nodes[B].process()?;
    slow.signal(Signal::SIGSTOP)?;
    let out = std::thread::scope(|scope| {
        let health_check = scope.spawn(|| health_outside(fabric, &[]));
        wait_for("the request", SOON, || (last_request()? > before).then_some(()).context("no new one"))?;
        std::thread::sleep(LATE);
        slow.signal(Signal::SIGCONT)?;
        health_check.join().ok().context("cli health")?
    })?;
    ensure!(out.health_report()?.contains("hosts: 2 of 2 report"), "{out}");
    Ok(())
}

#[test]
fn missing_container_list_shows_in_the_log_the_metrics_and_the_exit_code() -> Result<()> {
    let fabric = Fabric::new(&ADDRESSES[..1])?;
    let overlay = Overlay::new(&fabric, crate::mesh_pair::CONFIG)?;
    wait_for("no problem", SOON, || {
        // Other tests may keep the disk busy.
        let out = health_outside(&fabric, &["--strict"])?;
        ensure!(out.code == Some(0) || out.stdout.contains("[slow-disk]"), "{out}");
        Ok(())
    })?;
    let out = health_outside(&fabric, &["--strict", "--prefix", "/typo"])?;
    ensure!(out.exits(1)?.contains("[config-invalid] there is no network config"), "{out}");
    let list = format!("-containers-file={}", overlay.file("missing.json").display());
    let mut node = overlay.node(0, &["-dns", &list, "-healthz-ip=127.0.0.1", "-healthz-port=8089"])?;
    node.process()?.wait_for_log("[names-no-list] ", TIMEOUT)?;
    wait_for("the problem", SOON, || {
        ensure!(metric(&node.host.ns, r#"overlayd_problems{code="names-no-list",severity="error"}"#)? == 1);
        health_outside(&fabric, &["--store-only"])?.ok()?;
        let out = health_outside(&fabric, &[])?;
        ensure!(out.exits(1)?.contains("\n  [names-no-list] "), "{out}");
        Ok(())
    })
}

#[test]
fn replaced_binary_fails_the_strict_check_until_overlayd_restarts() -> Result<()> {
    const FINDING: &str = "[upgrade-unfinished]";
    let fabric = Fabric::new(&ADDRESSES[..1])?;
    let overlay = Overlay::new(&fabric, crate::mesh_pair::CONFIG)?;
    let [binary, staged] = ["overlayd", "staged"].map(|name| overlay.file(name));
    let install = || {
        std::fs::copy(programs::ours("overlayd")?, &staged)?;
        anyhow::Ok(std::fs::rename(&staged, &binary)?)
    };

    install()?;
    for _ in 0..2 {
        let mut command = fabric.hosts[0].ns.command(&binary)?;
        command.arg(format!("-etcd-endpoints=http://{ROUTER}:2379"));
        command.args(["-iface=eth0", "-subnet-file"]).arg(overlay.file("subnet.env"));
        let _overlayd = Process::spawn("overlayd", command, &overlay.file("overlayd.log"))?;
        wait_for("a report without the finding", TIMEOUT, || {
            let out = health_outside(&fabric, &[])?;
            ensure!(
                out.health_report()?.contains("hosts: 1 of 1 report") && !out.stdout.contains(FINDING),
                "{out}"
            );
            Ok(())
        })?;

        install()?;
        let out = health_outside(&fabric, &["--strict"])?;
        ensure!(out.exits(1)?.contains(FINDING), "{out}");
    }
    Ok(())
}

/// Fetches `/metrics` from the overlayd in `ns`.
fn metrics(ns: &Namespace) -> Result<String> {
    let out = ns.run("curl", "-s http://127.0.0.1:8089/metrics")?;
    Ok(out.ok()?.to_owned())
}

/// Returns the value of one metric.
fn metric(ns: &Namespace, name: &str) -> Result<u64> {
    let text = metrics(ns)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name} in\n{text}"))?.parse()?)
}

#[test]
fn repairs_are_logged_once_and_counted() -> Result<()> {
    let fabric = Fabric::new(&ADDRESSES[..2])?;
    let port = ["-healthz-ip=127.0.0.1", "-healthz-port=8089"];
    let rust = [RUST, &port].concat();
    let kernel = [KERNEL, &port].concat();
    let mut testbed = Testbed::new(&fabric, &[&rust, &kernel])?;
    let a = testbed.nodes[A].env.base;
    let b = testbed.nodes[B].env.base;
    let ns = &fabric.hosts[B].ns;
    let mac = flannel::mac(&fabric.hosts[A].ns)?;
    let own = flannel::mac(ns)?;

    let repaired = |what: &str, times: u32| {
        wait_for(&format!("{times} repairs of {what}"), SOON, || {
            let text = metrics(ns)?;
            let line = format!("overlayd_repairs_total{{what=\"{what}\"}} {times}");
            ensure!(text.lines().any(|found| found == line), "no {line} in\n{text}");
            Ok(())
        })
    };
    for what in ["route", "neighbour", "fdb", "mac", "mtu", "rule"] {
        repaired(what, 0).with_context(|| format!("no repair must be counted before any change: {what}"))?;
    }
    for (what, times, tool, args, line) in [
        ("route", 1, "ip", format!("route del {a}/24"), format!("set the route to {a}/24")),
        // A repeated repair is counted, but not logged again for 30 s. So these two cases must be adjacent.
        ("route", 2, "ip", format!("route del {a}/24"), format!("set the route to {a}/24")),
        (
            "neighbour",
            1,
            "ip",
            format!("neigh del {a} dev flannel.1"),
            format!("set the neighbour {a} at {mac}"),
        ),
        (
            "fdb",
            1,
            "bridge",
            format!("fdb del {mac} dev flannel.1"),
            format!("set the FDB entry {mac} at 192.168.31.63"),
        ),
        ("mtu", 1, "ip", "link set flannel.1 mtu 1400".to_owned(), "set the MTU 1450".to_owned()),
        (
            "mac",
            1,
            "ip",
            "link set flannel.1 address 02:00:00:00:00:77".to_owned(),
            format!("set the MAC address {own}"),
        ),
    ] {
        ns.run(tool, &args)?.ok()?;
        // A health request makes overlayd reconcile before it responds.
        health_outside(&fabric, &[])?.health_report()?;
        repaired(what, times)?;
        // A repair may be counted before it is logged.
        let line = format!("repairing flannel.1: {line}");
        testbed.nodes[B].process()?.wait_for_log(&line, SOON)?;
        let log = testbed.nodes[B].process()?.log();
        ensure!(log.matches(&line).count() == 1, "{line:?} must occur exactly once in\n{log}");
    }
    // Repeat the change, which must be counted at whatever point of a reconciliation it happens.
    for times in 2..=12 {
        ns.ip(&format!("link set flannel.1 address 02:00:00:00:00:{times:02x}"))?;
        repaired("mac", times)?;
    }
    ns.run("iptables", "-D FORWARD -s 172.17.0.0/16 -j ACCEPT")?.ok()?;
    repaired("rule", 1)?;
    testbed.nodes[B].process()?.wait_for_log("repairing the firewall rules", SOON)?;
    let log = testbed.nodes[B].process()?.log();
    ensure!(log.matches("repairing the firewall rules").count() == 1, "{log}");
    // None of these changes has removed the route.
    repaired("route", 2)?;
    let log = testbed.nodes[B].process()?.log();
    ensure!(log.matches("repairing flannel.1: set the route").count() == 1, "{log}");

    // Check the packet counters of the kernel data path on one host, and of the Rust data path on the other.
    let traffic_counters = || -> Result<Vec<u64>> {
        let names = ["packets_total", "bytes_total"].into_iter().flat_map(|what| {
            ["sent", "received"].map(|direction| {
                let per_peer = format!("overlayd_peer_{direction}_{what}{{peer=\"{a}/24\"}}");
                [format!("overlayd_{what}{{direction=\"{direction}\"}}"), per_peer]
            })
        });
        names.flatten().map(|name| metric(ns, &name)).collect()
    };
    let before = traffic_counters()?;
    ping_with_long_timeout(&testbed.containers[A].ns, testbed.containers[B].address, 56)?;
    let increase: Vec<u64> =
        traffic_counters()?.iter().zip(before).map(|(now, before)| now - before).collect();
    // Expect at least three echoes of 98 bytes. Other traffic may add to the counts.
    let (packets, bytes) = increase.split_at(4);
    ensure!(
        packets.iter().all(|increase| *increase >= 3) && bytes.iter().all(|increase| *increase >= 3 * 98),
        "{increase:?}"
    );
    metric(ns, "overlayd_dropped_packets_total{reason=\"rx_errors\"}")?;
    let text = metrics(&fabric.hosts[A].ns)?;
    for begin in [
        "overlayd_ready 1\n".to_owned(),
        "overlayd_leases 2\n".to_owned(),
        "overlayd_peers 1\n".to_owned(),
        "overlayd_store_answers_total ".to_owned(),
        "overlayd_watch_age_seconds ".to_owned(),
        "overlayd_dropped_packets_total{reason=\"spoofed_source\"} 0\n".to_owned(),
        format!("overlayd_peer_sent_packets_total{{peer=\"{b}/24\"}} "),
    ] {
        ensure!(text.contains(&begin), "no {begin} in\n{text}");
    }
    ensure!(!text.contains("overlayd_packets_total{direction=\"sent\"} 0\n"), "{text}");
    Ok(())
}

#[test]
fn per_peer_counters_reveal_packet_loss_between_two_hosts() -> Result<()> {
    let flags = [KERNEL, &["-healthz-ip=127.0.0.1", "-healthz-port=8089"]].concat();
    let fabric = Fabric::new(&ADDRESSES[..2])?;
    check_loss_counters(&fabric, &Testbed::new(&fabric, &[&flags, &flags])?)
}

fn check_loss_counters(fabric: &Fabric, testbed: &Testbed<'_>) -> Result<()> {
    let [from, to] = [&fabric.hosts[A].ns, &fabric.hosts[B].ns];
    let a = testbed.nodes[A].env.base;
    let b = testbed.nodes[B].env.base;
    let lost = || -> Result<i128> {
        // Read the sender's counter last, so that it never lags behind the receiver's.
        let received = metric(to, &format!("overlayd_peer_received_packets_total{{peer=\"{a}/24\"}}"))?;
        let sent = metric(from, &format!("overlayd_peer_sent_packets_total{{peer=\"{b}/24\"}}"))?;
        Ok(i128::from(sent) - i128::from(received))
    };
    let client = &testbed.containers[A];
    let server = &testbed.containers[B];
    // The counters include packets that were really lost while the hosts started, so compare only their
    // increase during an exchange.
    let before = wait_for("an exchange that adds the same to both counts", TIMEOUT, || {
        let before = lost()?;
        // TCP uses GSO super-frames, each of which must be counted as the packets that it contains.
        tcp_exchange(&client.ns, &server.ns, server.address)?;
        let after = lost()?;
        ensure!(after == before, "{before} packets were lost before it, and {after} after it");
        Ok(after)
    })?;
    to.run("iptables", "-I INPUT -p udp --dport 8472 -j DROP")?.ok()?;
    client.ns.run("ping", &format!("-n -c 5 -i 0.05 -W {} {}", SILENCE.as_secs_f32(), server.address))?;
    ensure!(lost()? >= before + 5, "{} packets are lost, and {before} were before", lost()?);
    Ok(())
}
