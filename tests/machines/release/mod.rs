//! Tests that are run manually before a release. They upgrade a cluster of the previous release under load,
//! roll it back, and install a cluster from the tarball.
#![allow(clippy::print_stdout, reason = "the person who runs these tests reads the counts")]

mod lookups;
mod projects;
mod rollback;
mod traffic;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use weft_tests::application::{Application, Balancing, Variant};
use weft_tests::command::Output;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::machine::Machine;
use weft_tests::manual::block;
use weft_tests::operator::{Operator, boot, host_disks};
use weft_tests::tcpdump::PacketCapture;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};
use weft_tests::{prepared, programs};

use self::traffic::{no_intruder_was_answered, nothing_is_lost, pauses, start_intruders, start_traffic};

/// The address of a worker host, which has no store member.
const FOURTH: Ipv4Addr = Ipv4Addr::new(192, 168, 31, 67);
const UP: &str = "cluster up --yes root@192.168.31.63 root@192.168.31.65 root@192.168.31.66";
/// Commands that turn on further features in the upgraded cluster.
const MORE_FEATURES: [&str; 2] = ["cli service add shop", "cli cluster up --yes --discovery traefik."];
/// A capture filter for overlay packets on the underlay, with or without a VXLAN header. WireGuard uses the
/// same port.
const UNENCRYPTED: &str = "ip and ((udp port 8472 and udp[8] = 8) or net 172.17.0.0/16)";

/// Creates the users of docs/guides/authentication.md in both APIs, and `shop`, who logs in with a password.
const USERS: &str = "
    for user in root shop; do echo secret | cli user add $user; done
    for user in admin overlay; do cli user add $user --no-password; done
    cli user grant-role admin root
    cli role add overlay; cli role grant-permission overlay readwrite /coreos.com/network/ --prefix; cli \
        user grant-role overlay overlay
    cli role add shop; cli role grant-permission shop readwrite /shop/ --prefix; cli user grant-role shop shop
    cli auth enable
    export ETCDCTL_API=2
    for user in root admin overlay; do cli user add $user:secret; done
    cli user grant admin --roles root
    cli role add overlay; cli role grant overlay --path '/coreos.com/*' --readwrite; cli user grant overlay \
        --roles overlay
    cli auth enable
    cli role revoke guest -u root:secret --path '/*' --readwrite";

/// Sets up a client that is not upgraded: the previous `cli`, with the first host's settings.
const CLIENT: &str = r#"
    scp -qr root@192.168.31.63:/etc/weft/ssl .
    { echo '#!/bin/sh'; ssh -n root@192.168.31.63 cat /etc/profile.d/weft-cli.sh | sed s,/etc/weft/,,; echo "exec $old/cli \"\$@\""; } >client
    chmod +x client"#;

/// Writes keys through both APIs until the shell exits, and lists the acknowledged ones in the files `v2` and
/// `v3`.
const WRITER: &str = "
    rm -f stop; touch v2 v3 failed
    while [ ! -e stop ]; do
        key=/shop/$(date +%s%N)
        if ./client kv put --user shop:secret $key $key >/dev/null 2>>errors; then echo $key >>v3; else echo \
            $key >>failed; fi
        if ./client set $key $key >/dev/null 2>>errors; then echo $key >>v2; else echo $key >>failed; fi
        sleep 0.1
    done </dev/null &
    trap 'touch stop; wait' EXIT";

pub(crate) fn old_binaries() -> Result<String> {
    std::env::var("WEFT_OLD_BIN_DIR").context("WEFT_OLD_BIN_DIR: the binaries of the previous release")
}

#[test]
#[ignore = "needs the binaries of the previous release in WEFT_OLD_BIN_DIR"]
fn an_upgrade_loses_no_key_and_no_packet() -> Result<()> {
    let old = old_binaries()?;
    let fabric = Fabric::new(&[&HOSTS[..], &[FOURTH]].concat())?;
    let operator = Operator::new(&fabric)?;
    let disks = host_disks(&operator, &["debian-docker"; 4])?;
    for disk in &disks {
        std::fs::copy(programs::tool("wireguard-go")?, disk.file("/usr/bin/wireguard-go"))?;
    }
    let machines = boot(&fabric, &disks)?;
    let new = programs::directory()?.display();
    let run = |script: &str| operator.run(&format!("set -e; old={old} new={new}\n{script}"), LONG);
    let journal = |machine: &Machine| machine.run("journalctl -u store -u overlayd -u 'weft-*' -n 60").ok();
    upgrade(&machines, &run)
        .with_context(|| machines.iter().filter_map(journal).map(|output| output.stdout).collect::<String>())
}

fn upgrade(machines: &[Machine], run: &impl Fn(&str) -> Result<Output>) -> Result<()> {
    expect_success_with(
        &run(&format!("$old/cli {UP} root@{FOURTH} --encrypt"))?,
        "mesh is complete: 4 hosts",
    )?;
    machines[0].run(&format!(". /etc/profile.d/weft-cli.sh\n{USERS}"))?.ok()?;
    run(CLIENT)?.ok()?;
    start_traffic(&machines.iter().collect::<Vec<_>>())?;
    nothing_is_lost(machines, "before")?;

    // The previous release has installed every setting that a new cluster would have.
    for (command, expected) in
        [("upgrade", "mesh is complete: 4 hosts, 12 of 12 paths"), ("up", "nothing to do")]
    {
        let done = run(&format!("{WRITER}\n$new/cli cluster {command} --yes"))?;
        println!("{done}");
        expect_success_with(&done, expected)?;
        ensure!(!done.stdout.contains("run `cli cluster upgrade`"), "{done}");
        nothing_is_lost(machines, command)?;
        no_key_is_lost(run)?;
    }

    let version = run("$new/cli --version | cut -d ' ' -f 2,3")?.ok()?.trim().to_owned();
    for (at, machine) in machines.iter().enumerate() {
        for service in if at < HOSTS.len() { &["store", "overlayd"][..] } else { &["overlayd"] } {
            expect_success_with(
                &machine.run(&format!("/proc/$(pgrep -x {service})/exe --version 2>&1"))?,
                &version,
            )?;
        }
    }
    wait_for("a cluster that works", TIMEOUT, || {
        expect_success_with(&run("$new/cli cluster check")?, "cluster is healthy")?;
        expect_success_with(&run("$new/cli ping-mesh")?, "packets were seen encrypted on 12 of 12 paths")
    })?;
    let refused = run("./client kv put --user shop:secret /other 1")?;
    ensure!(refused.stderr.contains("permission denied"), "{refused}");
    // The previous release may not be able to read the data any more.
    let downgrade = run("$old/cli cluster upgrade --yes")?;
    ensure!(
        downgrade.code == Some(3) && downgrade.stdout.contains("run the `cli` of that release"),
        "{downgrade}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the binaries of the previous release in WEFT_OLD_BIN_DIR"]
fn application_survives_an_upgrade_with_encryption() -> Result<()> {
    upgrade_under_the_application("--encrypt --isolate")
}

#[test]
#[ignore = "needs the binaries of the previous release in WEFT_OLD_BIN_DIR"]
fn application_survives_an_upgrade_with_the_rust_data_path() -> Result<()> {
    // `cli cluster up` chooses the Rust data path by default.
    upgrade_under_the_application("")
}

/// Upgrades the cluster while the application is under load. Checks that encryption and isolation never
/// lapse. Prints how many requests failed, and how long traffic paused.
fn upgrade_under_the_application(options: &str) -> Result<()> {
    let old = old_binaries()?;
    let fabric = Fabric::new(&HOSTS)?;
    let app = &mut Application::new(&fabric, Variant::Documented, Balancing::Dns)?;
    let run = |app: &Application<'_>, script: &str| app.run(&format!("old={old}\n{script}"));
    expect_success_with(&run(app, &format!("$old/cli {UP} {options}"))?, "mesh is complete: 3 hosts")?;
    app.machine(0)?.run(&format!(". /etc/profile.d/weft-cli.sh\n{USERS}"))?.ok()?;
    run(app, CLIENT)?.ok()?;
    // The hosts' `cli` may have no `network compose` yet.
    let blog = "cd blog; cli network compose >compose.override.yaml; scp -r ../blog root@web2:
        ssh root@web2 'cd blog && docker compose up -d'";
    app.run(blog)?.ok()?;
    app.start_shop()?;
    start_traffic(&[app.machine(0)?, app.machine(1)?, app.machine(2)?])?;
    let targets = start_intruders(app, options.contains("--isolate"))?;
    let unencrypted = PacketCapture::start(&fabric.outside, "br0", UNENCRYPTED, 10)?;

    for command in block("docs/guides/upgrading.md#upgrading", 0)?.commands::<2>()? {
        let (outcome, dns_pause) = lookups::longest_pause_during(&fabric, || {
            app.under_load(|app| {
                let done = run(app, &format!("{WRITER}\n{command} --yes"))?;
                println!("{done}");
                done.ok().map(drop)
            })
        })?;
        println!("{command}: {outcome:?}; DNS paused for {dns_pause:.2?}");
        ensure!(outcome.misrouted == 0, "{command}: {outcome:?}");
        no_key_is_lost(&|script| run(app, script))?;
        for at in 0..HOSTS.len() {
            println!("{command}: web{}: {}", at + 1, pauses(app.machine(at)?)?);
        }
    }
    app.wait_for_both_replicas()?;
    let outcome =
        app.under_load(|app| MORE_FEATURES.iter().try_for_each(|command| app.run(command)?.ok().map(drop)))?;
    println!("more features: {outcome:?}");
    ensure!(outcome.misrouted == 0, "{outcome:?}");
    no_intruder_was_answered(app, targets)?;
    if options.contains("--encrypt") {
        unencrypted.expect_nothing()?;
    } else {
        unencrypted.wait_for_packets()?;
    }
    wait_for("a cluster without problems", TIMEOUT, || {
        expect_success_with(&app.run("cli cluster check")?, "cluster is healthy")?;
        expect_success_with(&app.run("cli health --strict")?, "no problems")
    })
}

/// Checks that every acknowledged write is in the store. Other writes may have failed during a leader change.
fn no_key_is_lost(run: &impl Fn(&str) -> Result<Output>) -> Result<()> {
    for (api, list) in [("v3", "kv get --user shop:secret /shop/ --prefix --keys-only"), ("v2", "ls /shop")] {
        let confirmed = run(&format!("cat {api}"))?;
        let stored = run(&format!("./client {list}"))?;
        let confirmed: BTreeSet<&str> = confirmed.ok()?.lines().collect();
        let lost = &confirmed - &stored.ok()?.lines().collect::<BTreeSet<_>>();
        ensure!(
            confirmed.len() >= 10 && lost.is_empty(),
            "{api}: {} keys were acknowledged, and these are lost: {lost:?}",
            confirmed.len()
        );
        println!("{api}: the store has all {} confirmed keys", confirmed.len());
    }
    println!("failed writes: {}", run("wc -l <failed; cat errors")?.ok()?);
    Ok(())
}

/// The operator has only the tarball. One host has the package already, one the tarball, and one nothing.
#[test]
#[ignore = "boots three more machines"]
fn the_tarball_makes_a_cluster() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    let disks = host_disks(&operator, &["debian-docker"; 3])?;
    let package = prepared::package()?;
    std::fs::copy(&package.deb, disks[0].file("/root/weft.deb"))?;
    std::fs::copy(&package.tarball, disks[1].file("/root/weft-0.tar.xz"))?;
    let machines = boot(&fabric, &disks)?;
    machines[0].run("dpkg -i /root/weft.deb")?.ok()?;
    machines[1]
        .run(&format!("cd /root\n{}", block("docs/install/manual.md#other-linux-distributions", 0)?))?
        .ok()?;

    let up = format!("tar -xf {} && usr/bin/cli {UP}", package.tarball.display());
    expect_success_with(&operator.run(&up, LONG)?, "mesh is complete: 3 hosts, 6 of 6 paths")?;
    machines[0].run("docker run --detach --name hello busybox sleep 9999")?.ok()?;
    for machine in &machines[1..] {
        expect_success_with(&machine.run("bash -lc 'cli health'")?, "cluster is healthy")?;
        wait_for("an echo from hello", TIMEOUT, || {
            expect_success_with(
                &machine.run("docker run --rm busybox ping -c 1 hello")?,
                "1 packets received",
            )
        })?;
    }
    Ok(())
}

fn expect_success_with(output: &Output, expected: &str) -> Result<()> {
    ensure!(output.ok()?.contains(expected), "no `{expected}` in {output}");
    Ok(())
}
