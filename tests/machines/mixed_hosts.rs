//! Tests `cli cluster` on booted hosts that differ from a default Debian installation. All steps share one
//! cluster, because booting is expensive.
//!
//! | Host | Difference |
//! |---|---|
//! | web1 | `/usr` is read-only |
//! | web2 | It has podman instead of Docker, and has never run a container |
//! | web3 | The store's data directory is a mount point, and Docker has another `data-root` |

use anyhow::{Result, ensure};
use weft_tests::command::expect_stdout;
use weft_tests::machine::Machine;
use weft_tests::wait::{SOON, wait_for};

use crate::cluster::{Site, on_disks};

const COMPLETE: &str = "mesh is complete: 3 hosts, 6 of 6 paths";
const SETUP: [&str; 3] = [
    "mount --bind /usr /usr; mount -o remount,bind,ro /usr",
    "echo 0 >/proc/sys/net/ipv4/ip_forward",
    r#"mkdir -p /disk/lost+found /var/lib/weft/store /etc/docker; mount --bind /disk /var/lib/weft/store
    echo '{"data-root": "/var/lib/docker/other"}' >/etc/docker/daemon.json; systemctl restart docker"#,
];

#[test]
fn unusual_hosts_join_restore_rejoin_and_change_their_addresses() -> Result<()> {
    on_disks(&["debian-docker", "debian-podman", "debian-docker"], |site, machines| {
        for (machine, script) in machines.iter().zip(SETUP) {
            machine.run(script)?.ok()?;
        }
        site.run_expecting(
            "cli cluster up --yes root@192.168.31.63 root@192.168.31.65",
            &["podman has the network weft", "Docker has the network weft", "mesh is complete"],
        )?;
        expect_stdout(
            &machines[0].run("bash -lc 'cli kv put shop saved && command -v cli'")?,
            "/opt/weft/bin/cli",
        )?;
        site.run_expecting("cli cluster up --yes --isolate root@192.168.31.66", &[COMPLETE])?;

        // The host that the command names gets the first member of the restored store.
        site.run_expecting(
            "cli cluster backup b.db && cli kv put shop later && cli cluster restore --yes b.db web3",
            &[
                "its data is in /var/lib/weft/store/until-",
                "web3 serves the keys",
                "3 of 3 members are healthy",
            ],
        )?;
        let before = subnets(machines)?;
        leaves_and_rejoins(site, &machines[2])?;
        change_two_addresses(site, machines)?;
        let after = subnets(machines)?;
        ensure!(before == after, "the subnets were {before:?}, and are {after:?}");
        site.run_expecting("cli kv get shop && cli cluster up", &["shop\nsaved", "nothing to do"])?;
        purge_leaves_only_the_disks(site, machines)
    })
}

fn purge_leaves_only_the_disks(site: &Site<'_>, machines: &[Machine]) -> Result<()> {
    // This file of another program is also visible in /var/lib/weft/store, and must stay.
    machines[2].run("touch /disk/other")?.ok()?;
    site.run("cli cluster down --purge --yes --restart-docker")?.ok()?;

    for machine in machines {
        let left = machine
            .run("find /etc /opt /usr/bin /var/lib /var/backups -type f -path '*weft*' ! -name other")?;
        ensure!(left.ok()?.is_empty(), "{left}");
    }
    let left = machines[2].run("find /disk -type f")?;
    ensure!(left.ok()? == "/disk/other\n", "{left}");
    Ok(())
}

fn subnets(machines: &[Machine]) -> Result<Vec<String>> {
    let subnet =
        |machine: &Machine| Ok(machine.run("grep FLANNEL_SUBNET /run/flannel/subnet.env")?.ok()?.to_owned());
    machines.iter().map(subnet).collect()
}

fn leaves_and_rejoins(site: &Site<'_>, web3: &Machine) -> Result<()> {
    site.run("cli cluster remove --yes web3")?.ok()?;
    expect_stdout(&web3.run("test ! -e /disk/member; ip address show docker0")?, "inet 172.17.0.1/16")?;
    site.run_expecting("cli cluster up --yes root@192.168.31.66", &[COMPLETE])?;
    web3.run("test -d /disk/member")?.ok().map(drop)
}

/// Simulates a reboot of web1 and web2 with new addresses, after which the store has no quorum.
fn change_two_addresses(site: &Site<'_>, machines: &[Machine]) -> Result<()> {
    for (machine, (old, new)) in machines.iter().zip([(63, 73), (65, 75)]) {
        let change = format!(
            "systemctl stop store overlayd; ip link delete flannel.1; rm /run/flannel/subnet.env
            ip address del 192.168.31.{old}/24 dev eth0; ip address add 192.168.31.{new}/24 dev eth0
            systemctl start --no-block store overlayd"
        );
        machine.run(&change)?.ok()?;
    }
    site.run_expecting("cli cluster up --yes root@192.168.31.73 root@192.168.31.75", &[COMPLETE]).map(drop)
}

#[test]
fn direct_routing_ends_when_a_host_joins_whose_switch_port_drops_it() -> Result<()> {
    on_disks(&["debian-docker", "debian-podman", "debian-docker"], |site, machines| {
        let is_direct = || anyhow::Ok(machines[0].run("ip route")?.ok()?.contains("via 192.168.31.65"));
        site.run("cli cluster up --yes --network 10.77.0.0/16 root@192.168.31.63 root@192.168.31.65")?
            .ok()?;
        site.run_expecting("cli cluster up --yes --direct-routing", &["mesh is complete"])?;
        ensure!(is_direct()?);
        // overlayd has just restarted, and turns the fast path on only when the firewall rules have
        // stopped changing.
        wait_for("the fast path", SOON, || {
            let report = machines[0].run("cli overlay datapath")?;
            ensure!(!report.ok()?.contains("slow path while"), "{report}");
            ensure!(!report.ok()?.contains("TCP stays on the slow path"), "{report}");
            expect_stdout(&report, "fast path on at")
        })?;

        site.fabric.outside.nft(
            "table bridge cloud { chain c { type filter hook forward priority 0; iifname host66 ip saddr \
             10.77.0.0/16 drop; }; }",
        )?;
        site.run_expecting(
            "cli cluster up --yes root@192.168.31.66",
            &["direct routing is disabled", COMPLETE],
        )?;
        ensure!(!is_direct()?);

        let refused = site.run("cli cluster up --yes --direct-routing 2>&1")?;
        ensure!(refused.code == Some(1), "{refused}");
        expect_stdout(&refused, "connectivity between the hosts is restored")?;
        ensure!(!is_direct()?);
        Ok(())
    })
}
