//! Runs the etcd and flannel tutorial (`tests/tutorial`) from start to finish, with Weft's binaries in
//! place of cfssl, etcd and flanneld. The guide's unit files, environment files and commands are used
//! unchanged (see `weft_tests::tutorial`).
//!
//! ```text
//!  etcd01 192.168.31.63     etcd02 192.168.31.65     etcd03 192.168.31.66
//!                           flanneld                 flanneld
//!                           docker0 + container      docker0 + container
//! ```

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::fabric::{Container, Fabric};
use weft_tests::fast_path::add_witness;
use weft_tests::flannel;
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::tutorial_hosts::{SubnetEnv, TutorialHosts};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

#[test]
fn every_step_of_the_guide_works() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let setup = TutorialHosts::new(&fabric, Server::Weft)?;

    let _stores = setup.start_stores().context("etcd chapter: systemctl start etcd")?;
    cluster_is_healthy(&setup)?;
    setup.write_network_config().context("flannel chapter: etcdctl set")?;

    let _first = setup.start_overlay(1).context("systemctl start flanneld on the first host")?;
    let _second = setup.start_overlay(2).context("systemctl start flanneld on the second host")?;
    let envs = [flannel::checked_subnet_env(&setup, 1)?, flannel::checked_subnet_env(&setup, 2)?];
    flannel::check_both_hosts(&setup, &fabric, &envs)?;
    flannel::check_rules(&fabric, 1, &envs[0])?;
    flannel::check_rules(&fabric, 2, &envs[1])?;

    docker_options(&setup, &envs)?;
    let containers = flannel::containers_reach_each_other(&fabric, &envs)?;
    packets_take_the_fast_path(&setup, &containers)?;
    operator_commands(&setup)
}

/// Checks that a connection between the containers bypasses the firewall of both hosts, although the guide
/// has no setting for that.
fn packets_take_the_fast_path(setup: &TutorialHosts<'_>, [from, to]: &[Container; 2]) -> Result<()> {
    const ROUND_TRIPS: usize = 500;
    let hosts = &setup.hosts[1..];
    hosts.iter().try_for_each(|host| add_witness(&host.host.ns, ""))?;
    let forwarded =
        || hosts.iter().map(|host| host.host.ns.nft_packet_count("inet witness")).sum::<Result<usize>>();

    let connection = Connection::open(Path { from: &from.ns, to: &to.ns, address: to.address.into() })?;
    wait_for("packets to bypass the firewall", SOON, || {
        let before = forwarded()?;
        (0..ROUND_TRIPS).try_for_each(|_| connection.exchange(100))?;
        let seen = forwarded()? - before;
        ensure!(seen < ROUND_TRIPS / 2, "the hosts' firewalls have seen {seen} packets");
        Ok(())
    })?;

    // overlayd's own check of the firewall adds a second port to the bridge while it runs.
    for host in [1, 2] {
        wait_for("the fast path at the container's port alone", TIMEOUT, || {
            let out = setup.cli(host, &["overlay", "datapath"])?;
            ensure!(out.ok()?.contains("fast path on at 1 port\n"), "{out}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs the guide's health check with Debian's etcdctl. Expects the exact wording, one line per member, and
/// exit status 0.
fn cluster_is_healthy(setup: &TutorialHosts<'_>) -> Result<()> {
    // etcdctl asks each member only once, and a member reports itself as unhealthy after one second without a
    // quorum.
    let out = wait_for("healthy members", TIMEOUT, || {
        let out = setup.etcdctl(0, &["cluster-health"])?;
        ensure!(!out.stdout.contains("unhealthy"), "{out}");
        Ok(out)
    })?;
    let text = out.ok()?;
    let lines: Vec<&str> = text.lines().collect();
    ensure!(lines.last() == Some(&"cluster is healthy"), "{out}");
    // The member IDs depend only on the peer URLs and the cluster token. These SHA-1 values were computed
    // independently.
    for expected in [
        "member b46624837acedac9 is healthy: got healthy result from https://192.168.31.63:2379",
        "member fd9073b56d4868cb is healthy: got healthy result from https://192.168.31.65:2379",
        "member 72130f86e474b7bb is healthy: got healthy result from https://192.168.31.66:2379",
    ] {
        ensure!(lines.contains(&expected), "no line `{expected}` in {out}");
    }
    ensure!(lines.len() == 4, "{out}");
    // Query individual members, through both the TLS and the plaintext listen URL.
    for endpoint in ["https://192.168.31.65:2379", "https://192.168.31.66:2379", "http://127.0.0.1:2379"] {
        let ca = ["--cacert", "/opt/etcd/ssl/ca.pem"];
        let identity = ["--cert", "/opt/etcd/ssl/server.pem", "--key", "/opt/etcd/ssl/server-key.pem"];
        let url = format!("{endpoint}/health");
        let argv = [&["curl", "-sS", "-f"], &ca[..], &identity[..], &[&url]].concat();
        let argv: Vec<String> = argv.into_iter().map(str::to_owned).collect();
        wait_for(&url, TIMEOUT, || {
            let out = weft_tests::command::run(&mut setup.hosts[0].command(&argv)?)?;
            ensure!(out.ok()?.contains("true"), "{out}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs the unit's `ExecStartPost` command, which overwrites its own input file, and checks the Docker
/// options.
fn docker_options(setup: &TutorialHosts<'_>, envs: &[SubnetEnv; 2]) -> Result<()> {
    for (host, env) in [1, 2].into_iter().zip(envs) {
        setup.run_docker_opts(host)?;
        let bip = &env.bip;
        let expected = format!(
            "DOCKER_OPT_BIP=\"--bip={bip}\"\nDOCKER_OPT_IPMASQ=\"--ip-masq=false\"\n\
             DOCKER_OPT_MTU=\"--mtu=1450\"\n\
             DOCKER_NETWORK_OPTIONS=\" --bip={bip} --ip-masq=false --mtu=1450\"\n"
        );
        let text = std::fs::read_to_string(setup.hosts[host].file("/run/flannel/subnet.env"))?;
        ensure!(text == expected, "docker options are\n{text}instead of\n{expected}");
    }
    Ok(())
}

/// Runs `cli health` and `cli ping-mesh` against the same cluster.
fn operator_commands(setup: &TutorialHosts<'_>) -> Result<()> {
    let out = setup.cli(0, &["health"])?;
    ensure!(out.ok()?.lines().last().is_some_and(|line| line.starts_with("cluster is healthy")), "{out}");
    ensure!(out.stdout.contains("fast path: used by 2 of 2 hosts\n"), "{out}");
    let out = wait_for("a complete mesh", TIMEOUT, || {
        let out = setup.cli(0, &["ping-mesh"])?;
        out.ok()?;
        Ok(out)
    })?;
    let text = out.ok()?;
    for host in ["192.168.31.65", "192.168.31.66"] {
        ensure!(text.contains(host), "no {host} in the matrix: {out}");
    }
    let report: serde_json::Value = wait_for("a complete mesh in JSON", TIMEOUT, || {
        let out = setup.cli(0, &["ping-mesh", "-o", "json"])?;
        serde_json::from_str(out.ok()?).context("ping-mesh -o json")
    })?;
    ensure!(report.is_object() || report.is_array(), "{report}");
    Ok(())
}
