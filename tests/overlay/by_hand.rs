//! Tests `cli` without any option on hosts that were installed by hand: it asks the local daemons how to
//! reach the store, and the commands that it and the manual advise work on the tutorial's cluster with its v2
//! keys.

mod access;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::cluster::Server;
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::process::Process;
use weft_tests::tutorial::NETWORK_CONFIG;
use weft_tests::tutorial_hosts::{TutorialHosts, Unit};
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{flannel, manual};

const MASTER: usize = 0;
const NODE: usize = 1;
const CA: &str = "--ca-file /opt/etcd/ssl/ca.pem";
/// Runs a command as root of a container in the host's network.
const CONTAINER: &str = "sh -ec 'for d in usr lib lib64 etc opt dev proc run/3100; do \
    [ -e /$d ] || continue; mkdir -p /run/container/$d; mount --rbind /$d /run/container/$d; done; \
    exec chroot /run/container \"$@\"' -";

/// Builds a root shell on a host. It finds `cli`, but no binary with the name `store`.
fn shell(setup: &TutorialHosts<'_>, host: usize, script: &str) -> Result<std::process::Command> {
    let script = format!("PATH=/opt/etcd/bin:/usr/sbin:/usr/bin:/sbin:/bin\n{script}");
    setup.hosts[host].command(&["sh", "-ec", &script].map(str::to_owned))
}

fn run(setup: &TutorialHosts<'_>, host: usize, script: &str) -> Result<Output> {
    command::run(&mut shell(setup, host, script)?)
}

/// Repeats a command until it prints `expected`.
fn wait_prints(setup: &TutorialHosts<'_>, host: usize, script: &str, expected: &str) -> Result<Output> {
    wait_for(expected, TIMEOUT, || {
        let out = run(setup, host, script)?;
        ensure!(out.stdout.contains(expected), "{out}");
        Ok(out)
    })
}

/// Starts the tutorial's cluster. Returns the members, and the overlayd processes of the two nodes.
fn start(setup: &TutorialHosts<'_>) -> Result<(Vec<Unit>, Vec<Unit>)> {
    let stores = setup.start_stores()?;
    setup.write_network_config()?;
    Ok((stores, vec![setup.start_overlay(1)?, setup.start_overlay(2)?]))
}

/// Starts a store with one member. `wrapper` is the command that runs it.
fn start_lone_member(
    setup: &TutorialHosts<'_>,
    wrapper: &str,
    port: u16,
    tls_flags: &str,
) -> Result<Process> {
    let peer = format!("http://127.0.0.1:{}", port + 1);
    let url = if tls_flags.is_empty() {
        format!("http://127.0.0.1:{port}")
    } else {
        format!("https://{}:{port}", HOSTS[MASTER])
    };
    let script = format!(
        "install -d -m 777 /run/{port}; exec {wrapper} /opt/etcd/bin/etcd --data-dir /run/{port}/data \
         --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer} --initial-cluster default={peer} {tls_flags}"
    );
    let mut member = Process::spawn("store", shell(setup, MASTER, &script)?, &setup.log(&port.to_string()))?;
    member.wait_for_log("ready to serve client requests", TIMEOUT)?;
    Ok(member)
}

fn as_user(name: &str) -> String {
    format!("setpriv --reuid {name} --regid nogroup --clear-groups")
}

#[test]
fn the_checks_and_the_backup_need_no_option_on_any_host() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let (mut stores, _overlays) = start(&setup)?;

    for host in [MASTER, NODE] {
        let health = wait_prints(&setup, host, "cli health", "hosts: 2 of 2 report, no problems")?;
        ensure!(health.ok()?.matches("got healthy result from https://").count() == 3, "{health}");
        wait_prints(&setup, host, "cli ping-mesh", "mesh is complete: 2 hosts")?;
        let backup = run(&setup, host, "cli backup rotate /var/lib/backups")?;
        ensure!(backup.ok()?.starts_with("Saved "), "{backup}");
    }

    // An option or a variable wins, and a daemon's files are never used for endpoints that the user gives.
    let remote = format!("--endpoints https://{}:2379", HOSTS[2]);
    for (script, lacking) in [
        ("cli health --endpoints http://127.0.0.1:2379".to_owned(), "the CA"),
        ("WEFT_ENDPOINTS=http://127.0.0.1:2379 cli cluster-health".to_owned(), "the CA"),
        (format!("{} cli health", as_user("nobody")), "the CA"),
        (format!("cli health {remote}"), "the CA"),
        (format!("cli health {remote} {CA}"), "a client certificate"),
        (format!("cli health {CA} --endpoints http://127.0.0.1:2379"), "a client certificate"),
    ] {
        let out = run(&setup, MASTER, &script)?;
        // `cluster-health` prints more sections below its verdict.
        let verdict = out.exits(1)?.lines().find(|line| line.starts_with("cluster ")).unwrap_or_default();
        ensure!(verdict.starts_with(&format!("cluster could not be checked: cli lacks {lacking}")), "{out}");
        for claim in ["unreachable", "unhealthy", "majority"] {
            ensure!(!out.stdout.contains(claim), "{out}");
        }
    }
    let out = run(&setup, MASTER, "cli health --ca-file /missing.pem")?;
    ensure!(out.exits(2).is_ok() && out.stderr.contains("/missing.pem"), "{out}");

    // overlayd knows the other members.
    stores[NODE].process.kill9()?;
    wait_prints(&setup, NODE, "cli health", "2 of 3 members are healthy")?;
    wait_prints(&setup, NODE, "cli get /coreos.com/network/config", "vxlan").map(drop)
}

/// Returns the text between the first pair of backticks whose content begins with `start`.
fn advised<'a>(text: &'a str, start: &str) -> Result<&'a str> {
    let mut quoted = text.split('`').skip(1).step_by(2);
    quoted.find(|command| command.starts_with(start)).with_context(|| format!("no `{start}` in {text}"))
}

#[test]
fn advice_works_on_the_tutorials_cluster() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let (_stores, mut overlays) = start(&setup)?;
    let envs = [setup.subnet_env(1)?, setup.subnet_env(2)?];
    let _containers = flannel::containers_reach_each_other(&fabric, &envs)?;

    // A command for a host.
    fabric.hosts[NODE].ns.sysctl("net/ipv4/ip_forward", "0")?;
    let health = wait_prints(&setup, MASTER, "cli health", "[ip-forward]")?;
    run(&setup, NODE, advised(&health.stdout, "sysctl")?)?.ok()?;
    wait_prints(&setup, MASTER, "cli ping-mesh", "mesh is complete")?;

    // A command that changes the network config must change the key that the hosts read.
    let port = &fabric.hosts[NODE].port;
    fabric.outside.ip(&format!("link set {port} mtu 1400"))?;
    let mesh = wait_prints(&setup, MASTER, "cli ping-mesh", "cli overlay config Backend.MTU=")?;
    let (_, rest) = mesh.stdout.split_once("cli overlay config ").context("no command")?;
    let setting = rest.split_whitespace().next().context("no setting")?;
    run(&setup, MASTER, &format!("cli overlay config {setting}"))?.ok()?;
    wait_prints(&setup, MASTER, "cli health", "[config-differs]")?;
    fabric.outside.ip(&format!("link set {port} mtu 1500"))?;

    // The commands of the page about disks.
    let disk = include_str!("../../docs/troubleshooting/disk.md");
    run(&setup, MASTER, "cli kv put a 1")?.ok()?;
    let compact = manual::block("docs/troubleshooting/disk.md#storage-quota-exceeded", 0)?.to_string();
    for script in [&compact, advised(disk, "cli alarm")?, advised(disk, "cli defrag")?] {
        run(&setup, MASTER, script)?.ok()?;
    }

    // A host is removed.
    overlays[1].process.kill9()?;
    let page = include_str!("../../docs/troubleshooting/network.md");
    let row = page.lines().find(|row| row.contains("A removed host is still reported")).context("no row")?;
    let delete = advised(row, "cli rm")?.replace("172.17.9.0", &envs[1].base.to_string());
    run(&setup, MASTER, &delete)?.ok()?;
    wait_prints(&setup, MASTER, "cli health", "hosts: 1 of 1 report")?;

    // The network config is lost. The advised command must write it beside the leases.
    overlays[0].process.kill9()?;
    run(&setup, MASTER, "cli rm /coreos.com/network/config")?.ok()?;
    run(&setup, NODE, "rm -r /run/flannel")?.ok()?;
    let mut overlayd = setup.spawn_overlay(NODE)?;
    let line = overlayd.process.wait_for_log("write the network config there", TIMEOUT)?;
    run(&setup, NODE, advised(&line, "cli ")?)?.ok()?;
    overlayd.wait_ready()?;
    wait_prints(&setup, MASTER, "cli get /coreos.com/network/config", "vxlan").map(drop)
}

#[test]
fn the_commands_for_the_network_use_the_prefix_of_overlayd() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let _member = start_lone_member(&setup, "", 2379, "")?;
    run(&setup, MASTER, "cli health")?.ok()?;

    // While overlayd waits for its config, the network is not healthy.
    let script =
        "exec /opt/kubernetes/bin/flanneld -etcd-endpoints http://127.0.0.1:2379 -etcd-prefix /own/net/";
    let mut overlayd = Process::spawn("overlayd", shell(&setup, MASTER, script)?, &setup.log("overlayd"))?;
    wait_prints(&setup, MASTER, "cli health", "write it to the key /own/net/config")?.exits(1)?;

    run(&setup, MASTER, &format!("cli set /own/net/config '{NETWORK_CONFIG}'"))?.ok()?;
    for (script, expected) in [
        ("cli health", "hosts: 1 of 1 report"),
        ("WEFT_ENDPOINTS=http://127.0.0.1:2379 cli health", "hosts: 1 of 1 report"),
        ("cli ping-mesh", "/own/net/subnets"),
        ("cli overlay config", "vxlan"),
    ] {
        wait_prints(&setup, MASTER, script, expected)?;
    }

    // The option wins, and only root learns the prefix. Neither command passes without a network.
    let without_root = format!("{} cli health", as_user("nobody"));
    for script in ["cli health --prefix /coreos.com/network", without_root.as_str()] {
        let out = run(&setup, MASTER, script)?;
        ensure!(out.exits(1)?.contains("[config-invalid] there is no network config"), "{out}");
    }

    // The same holds for an overlayd that does not respond.
    overlayd.signal(Signal::SIGSTOP)?;
    let out = run(&setup, MASTER, "cli health")?;
    ensure!(out.exits(1)?.contains("[config-invalid] there is no network config"), "{out}");
    overlayd.kill9()?;
    Ok(())
}

#[test]
fn health_finds_real_etcd_and_the_network_of_a_container() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let url = format!("https://{}:2379", HOSTS[MASTER]);
    let script = format!(
        "cd /opt/etcd/ssl; exec /usr/bin/etcd --name real --data-dir /run/real --listen-client-urls {url} \
         --advertise-client-urls {url} --cert-file server.pem --key-file server-key.pem --client-cert-auth \
         --trusted-ca-file ca.pem"
    );
    let _etcd = Process::spawn("etcd", shell(&setup, MASTER, &script)?, &setup.log("etcd"))?;
    wait_prints(&setup, MASTER, "cli health", "real")?;

    // The container's overlayd cannot reach its store, and so only supplies the prefix.
    let put = |prefix: &str, config: &str| -> Result<()> {
        let files = "--ca-file ca.pem --cert-file server.pem --key-file server-key.pem";
        let script =
            format!("cd /opt/etcd/ssl; cli --endpoints {url} {files} kv put {prefix}/config '{config}'");
        run(&setup, MASTER, &script)?.ok().map(drop)
    };
    put("/own/net", r#"{"Network": "10.99.0.0/16"}"#)?;
    let script = format!(
        "exec {CONTAINER} /opt/kubernetes/bin/flanneld -etcd-endpoints http://127.0.0.1:9 \
         -etcd-prefix /own/net"
    );
    let _overlayd = Process::spawn("overlayd", shell(&setup, MASTER, &script)?, &setup.log("overlayd"))?;
    for script in ["cli health", "cli overlay config"] {
        wait_prints(&setup, MASTER, script, "10.99.0.0/16")?;
    }

    // A container cannot draw the commands away from the usual network.
    put("/coreos.com/network", NETWORK_CONFIG)?;
    for script in ["cli health", "cli overlay config"] {
        wait_prints(&setup, MASTER, script, "172.17.0.0/16")?;
    }
    Ok(())
}

#[test]
fn only_a_trusted_daemon_directs_cli() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let endpoint = || run(&setup, MASTER, "cli member list --no-sync");

    // The real binary is not trusted as another user, or as root of a container in the host's network.
    let _of_user = start_lone_member(&setup, &as_user("nobody"), 3000, "")?;
    let _in_container = start_lone_member(&setup, CONTAINER, 3100, "")?;
    let out = endpoint()?;
    ensure!(out.ok().is_err() && out.stderr.contains("dial tcp 127.0.0.1:2379"), "{out}");

    // Taking the default endpoint does not help another user either.
    let mut squatter = start_lone_member(&setup, &as_user("nobody"), 2379, "")?;
    let out = endpoint()?;
    ensure!(out.ok().is_err() && out.stderr.contains("belongs to the user 65534"), "{out}");
    let _trusted = start_lone_member(&setup, &as_user("etcd"), 3200, "")?;
    let out = endpoint()?;
    ensure!(out.ok()?.contains("127.0.0.1:3200"), "{out}");
    squatter.kill9()?;

    // With two stores, or with a member that does not say which one it belongs to, `cli` does not guess.
    let mut second = start_lone_member(&setup, "", 3300, "")?;
    let out = endpoint()?;
    ensure!(out.ok().is_err(), "{out}");
    ensure!(out.stderr.contains("stores (http://127.0.0.1:3200 and http://127.0.0.1:3300)"), "{out}");
    second.signal(Signal::SIGSTOP)?;
    let out = endpoint()?;
    ensure!(out.ok().is_err() && out.stderr.contains("does not say which store"), "{out}");
    second.kill9()?;

    // Scripts keep reaching the etcd on the default endpoint.
    let etcd = shell(&setup, MASTER, "exec /usr/bin/etcd --enable-v2 --name real --data-dir /run/real")?;
    let _etcd = Process::spawn("etcd", etcd, &setup.log("etcd"))?;
    wait_prints(&setup, MASTER, "cli member list --no-sync", "name=real").map(drop)
}

#[test]
fn a_renewed_key_that_a_daemon_cannot_read_is_an_error() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;
    let key = "/opt/etcd/ssl/server-key.pem";
    run(&setup, MASTER, &format!("chown etcd {key}"))?.ok()?;
    let flags = format!("--cert-file /opt/etcd/ssl/server.pem --key-file {key} --trusted-{}", &CA[2..]);
    let _member = start_lone_member(&setup, &as_user("etcd"), 2379, &flags)?;
    run(&setup, MASTER, &format!("cli set /coreos.com/network/config '{NETWORK_CONFIG}'"))?.ok()?;
    // Without these capabilities, root reads only its own files.
    let overlayd = format!(
        "cp {key} /run/overlay-key.pem; exec setpriv --bounding-set -dac_override,-dac_read_search \
         /opt/kubernetes/bin/flanneld -etcd-endpoints https://{}:2379 -etcd-cafile /opt/etcd/ssl/ca.pem \
         -etcd-certfile /opt/etcd/ssl/server.pem -etcd-keyfile /run/overlay-key.pem",
        HOSTS[MASTER]
    );
    let _overlayd = Process::spawn("overlayd", shell(&setup, MASTER, &overlayd)?, &setup.log("overlayd"))?;
    wait_prints(&setup, MASTER, "cli health", "hosts: 1 of 1 report")?;
    let errors = || -> Result<Vec<String>> {
        let out = run(&setup, MASTER, "cli health -o json")?;
        let report: serde_json::Value = serde_json::from_str(&out.stdout).with_context(|| out.to_string())?;
        ensure!(report["members_healthy"] == 1, "{out}");
        let findings = report["findings"].as_array().context("no findings")?.iter();
        let errors = findings.filter(|found| found["code"] == "certificate" && found["severity"] == "error");
        Ok(errors.map(|found| found["text"].to_string()).collect())
    };
    ensure!(errors()?.is_empty());

    // root installs a new file, as `scp` and `mv` do.
    let file = setup.hosts[MASTER].file(key);
    fs::remove_file(&file)?;
    fs::copy(setup.certs().join("server-key.pem"), &file)?;
    let found = errors()?;
    ensure!(found.len() == 1, "{found:#?}");
    ensure!(found[0].contains(&format!("{key}: cannot be read: Permission denied")), "{found:#?}");

    run(&setup, MASTER, &format!("chown etcd {key}"))?.ok()?;
    ensure!(errors()?.is_empty());

    run(&setup, MASTER, "chown nobody /run/overlay-key.pem")?.ok()?;
    let found = errors()?;
    ensure!(found.len() == 1, "{found:#?}");
    ensure!(found[0].contains("/run/overlay-key.pem: cannot be read: Permission denied"), "{found:#?}");

    run(&setup, MASTER, "chown root /run/overlay-key.pem")?.ok()?;
    ensure!(errors()?.is_empty());
    Ok(())
}
