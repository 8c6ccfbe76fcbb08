//! Tests `cli cluster` on a booted host whose Docker already has custom settings and running containers.

use anyhow::{Result, ensure};
use weft_tests::command::Output;
use weft_tests::machine::Machine;

use crate::cluster::{Site, on_hosts};

fn expect_exit_and_stdout(output: &Output, code: i32, expected: &str) -> Result<()> {
    ensure!(output.exits(code)?.contains(expected), "no `{expected}` in {output}");
    Ok(())
}

#[test]
fn dockers_own_settings_are_kept() -> Result<()> {
    on_hosts(1, |site, machines| joins_and_leaves(site, &machines[0]))
}

/// The only member cannot listen at its old address, so the store is down until the command has run.
#[test]
fn up_reports_restarted_containers_and_host_keeps_its_subnet_at_a_new_address() -> Result<()> {
    on_hosts(1, |site, machines| {
        let host = &machines[0];
        let start = r#"run() { docker run --detach --stop-timeout 0 "$@" busybox sleep 9999; }
            run --name onfail --restart on-failure; run --name sidecar --network container:onfail; run --name temp --rm
            run --name paused; docker pause paused
            run --name bridgeonly --restart always --publish 172.17.0.1:6379:6379"#;
        host.run(start)?.ok()?;
        let up =
            site.run("cli cluster up root@192.168.31.63 --network 10.77.0.0/16 --yes --restart-docker")?;
        for expected in [
            "with new addresses: paused, sidecar, onfail.",
            "so run them again: temp.",
            "with the new one: bridgeonly",
            "web1: the container bridgeonly was not restored: ",
            "Docker has the network weft",
        ] {
            expect_exit_and_stdout(&up, 1, expected)?;
        }
        expect_exit_and_stdout(
            &host.run("docker exec sidecar busybox ip address show eth0")?,
            0,
            "inet 10.77.",
        )?;
        expect_exit_and_stdout(
            &host.run("docker inspect --format {{.State.Status}} paused && docker rm --force paused")?,
            0,
            "paused\npaused",
        )?;

        let subnet = "grep FLANNEL_SUBNET /run/flannel/subnet.env";
        let before = host.run(subnet)?;
        site.run("cli kv put shop kept")?.ok()?;
        // Simulate a reboot with a new address.
        let change = "systemctl stop store overlayd; ip link delete flannel.1; rm /run/flannel/subnet.env
            ip address del 192.168.31.63/24 dev eth0; ip address add 192.168.31.99/24 dev eth0";
        host.run(change)?.ok()?;
        expect_exit_and_stdout(
            &site.run("cli cluster up root@192.168.31.99 --yes")?,
            0,
            "web1 has the address 192.168.31.99",
        )?;
        expect_exit_and_stdout(&host.run(subnet)?, 0, before.ok()?)?;
        site.run_expecting("cli kv get shop && cli cluster check", &["shop\nkept"]).map(drop)
    })
}

fn joins_and_leaves(site: &Site<'_>, host: &Machine) -> Result<()> {
    let cluster = |args: &str| site.run(&format!("mkdir -p docker; cd docker; cli cluster {args}"));
    let up = || cluster("up root@192.168.31.63 --network 10.77.0.0/16 --yes --restart-docker");
    let shop = "docker exec shop busybox ip address show eth0";

    host.run(r#"mkdir -p /etc/docker; echo '{"bip": "172.26.0.1/16"}' >/etc/docker/daemon.json"#)?.ok()?;
    host.run("systemd-run --quiet --unit=other-dns busybox nc -ll -p 53 -e true")?.ok()?;
    let refused = up()?;
    for args in ["Docker has \"bip\" in /etc/docker/daemon.json", "busybox uses port 53"] {
        expect_exit_and_stdout(&refused, 3, args)?;
    }
    host.run("systemctl stop other-dns")?.ok()?;

    // Give Docker's unit a custom option, and make it fail whenever our drop-in is present.
    let customize = r#"echo '{"mtu": 1300, "live-restore": true, "dns": ["192.168.31.53"]}' >/etc/docker/daemon.json
        mkdir -p /etc/systemd/system/docker.service.d; cd /etc/systemd/system/docker.service.d
        printf '[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd -H fd:// --label=own=yes\n' >override.conf
        printf '[Service]\nExecStartPre=/usr/bin/test ! -e %s/weft.conf\n' $PWD >picky.conf
        systemctl daemon-reload; systemctl reset-failed docker; systemctl restart docker
        docker network create own
        docker run --detach --restart unless-stopped --stop-timeout 0 --name shop busybox sleep 9999"#;
    host.run(customize)?.ok()?;
    let failed = up()?;
    let printed = format!("{}{}", failed.exits(1)?, failed.stderr);
    ensure!(
        printed.contains("is running with its previous settings again")
            && !printed.contains("uses the subnet"),
        "{failed}"
    );
    expect_exit_and_stdout(&host.run(shop)?, 0, "inet 172.17.0.")?;

    host.run("rm /etc/systemd/system/docker.service.d/picky.conf; systemctl daemon-reload")?.ok()?;
    expect_exit_and_stdout(&up()?, 0, "Docker uses the subnet")?;
    for args in ["inet 10.77.", "mtu 1300"] {
        expect_exit_and_stdout(&host.run(shop)?, 0, args)?;
    }
    expect_exit_and_stdout(&host.run("docker info")?, 0, "own=yes")?;
    expect_exit_and_stdout(
        &host.run("docker exec shop busybox cat /etc/resolv.conf")?,
        0,
        "nameserver 192.168.31.53",
    )?;
    expect_exit_and_stdout(
        &host.run("docker run --rm --network weft busybox busybox ip link show eth0")?,
        0,
        "mtu 1300",
    )?;
    let again = up()?;
    for args in ["nothing to do", "Docker keeps its \"dns\" in /etc/docker/daemon.json"] {
        expect_exit_and_stdout(&again, 0, args)?;
    }

    cluster("remove web1 --yes --restart-docker")?.ok()?;
    expect_exit_and_stdout(
        &host.run(&format!("docker network inspect own >/dev/null; {shop}"))?,
        0,
        "inet 172.17.0.",
    )?;
    expect_exit_and_stdout(
        &host.run("ls /etc/systemd/system/docker.service.d; systemctl is-active overlayd")?,
        3,
        "override.conf\ninactive",
    )
}
