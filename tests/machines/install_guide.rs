//! Runs the documented commands for manual installation, maintenance and migration from etcd on three booted
//! Debian machines. The commands are extracted from the manual's pages.

mod adoption;

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::command::{Output, expect_stdout};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::machine::{Machine, Root};
use weft_tests::manual::{Block, block};
use weft_tests::operator::{Operator, boot, host_disks};
use weft_tests::tutorial::{self, Installation};
use weft_tests::wait::{LONG, ONE_TRY, TIMEOUT, wait_for};
use weft_tests::{prepared, programs};

use super::package::{PLUGINS, start_pod};

const HELLO: &str = "docker run --detach --restart always --stop-timeout 0 --name hello busybox sleep 9999";
/// The package in the operator's source directory.
const PACKAGE: &str = "target/packages/weft_0_all.deb";
const ENCRYPTED: &str = "packets were seen encrypted on 2 of 2 paths";

/// The operator's workstation, and three hosts. The last two hosts run containers.
struct Site<'f> {
    operator: Operator<'f>,
    machines: Vec<Machine>,
}

impl Site<'_> {
    /// Runs commands on the operator's machine. All must succeed.
    fn run(&self, lines: impl Display) -> Result<Output> {
        let path = programs::directory()?.display();
        let done = self.operator.run(&format!("set -e; PATH={path}:$PATH\n{lines}"), LONG)?;
        done.ok()?;
        Ok(done)
    }

    /// Runs commands on the first host, where `cli` is set up.
    fn on_first(&self, lines: impl Display) -> Result<Output> {
        let done = self.machines[0].run(&format!("cd /root\n{lines}"))?;
        done.ok()?;
        Ok(done)
    }

    /// Runs commands on each host with containers.
    fn on_container_hosts(&self, lines: impl Display) -> Result<()> {
        // systemd starts Docker only three times a minute.
        let script = format!("systemctl reset-failed docker\n{lines}");
        self.machines[1..].iter().try_for_each(|machine| machine.run(&script)?.ok().map(drop))
    }

    /// Waits until a container on the third host reaches `hello` on the second. `target` is expanded by a
    /// shell on the second host.
    fn reaches(&self, target: &str) -> Result<()> {
        wait_for("an echo from hello", TIMEOUT, || {
            let target = self.machines[1].run(&format!("echo {target}"))?;
            let ping = format!("docker run --rm busybox ping -c 1 -w {} {}", ONE_TRY.as_secs(), target.ok()?);
            self.machines[2].run(&ping)?.ok().map(drop)
        })
    }

    fn reaches_address(&self, field: &str) -> Result<()> {
        self.reaches(&format!("$(docker inspect --format '{{{{.NetworkSettings.{field}}}}}' hello)"))
    }

    /// Waits until all members are healthy, and the hosts' containers reach each other through an encrypted
    /// tunnel.
    fn wait_healthy(&self) -> Result<()> {
        wait_for("a cluster that works", TIMEOUT, || {
            let health = self.on_first("cli health")?;
            ensure!(health.stdout.matches("got healthy result").count() == 3, "{health}");
            expect_stdout(&self.on_first("cli ping-mesh")?, ENCRYPTED)
        })?;
        self.reaches_address("IPAddress")
    }

    /// Adds the end of the services' journals to an error.
    fn with_journals(&self, result: Result<()>) -> Result<()> {
        let command = "journalctl -u store -u overlayd -u etcd -u flanneld -u docker -u 'weft-*' -n 20";
        let journals = self.machines.iter().filter_map(|machine| machine.run(command).ok());
        result.with_context(|| journals.map(|output| output.stdout).collect::<String>())
    }
}

/// Creates the operator's source directory, with a prebuilt package.
fn create_source_tree(operator: &Operator<'_>) -> Result<()> {
    create_source_tree_with(operator, &prepared::package()?.deb, programs::directory()?)
}

fn create_source_tree_with(operator: &Operator<'_>, deb: &Path, binaries: &Path) -> Result<()> {
    let file = |path: &str| operator.directory().join(path);
    fs::create_dir_all(file("packaging"))?;
    fs::create_dir_all(file("target/packages"))?;
    fs::copy(deb, file(PACKAGE))?;
    symlink(binaries, file("target/packages/bin"))?;
    symlink("/bin/true", file("packaging/package"))?;
    Ok(())
}

/// Creates the hosts' disks, and copies in the files that the hosts cannot download.
fn disks(operator: &Operator<'_>) -> Result<Vec<Root>> {
    let disks = host_disks(operator, &["debian-docker"; 3])?;
    fs::copy(prepared::package()?.tarball, disks[1].file("/root/weft-0.tar.xz"))?;
    fs::create_dir(disks[2].file("/root/cni"))?;
    for plugin in ["bridge", "host-local", "portmap"] {
        let installed = prepared::directory("debian-cni")?.join(&PLUGINS[1..]).join(plugin);
        fs::copy(installed, disks[2].file("/root/cni").join(plugin))?;
    }
    Ok(disks)
}

#[test]
fn manual_installation_commands_produce_a_working_cluster() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    create_source_tree(&operator)?;
    let disks = disks(&operator)?;
    let site = Site { machines: boot(&fabric, &disks)?, operator };
    let steps = || {
        installs(&site)?;
        site.machines[1].run(HELLO)?.ok()?;
        encrypts(&site).context("encryption")?;
        unrelated_changes_keep_the_network(&site).context("small changes")?;
        adds_ipv6_and_dns(&site, &fabric).context("IPv6 and DNS")?;
        // The upgrade uses the same package, so it tests only the rolling restart.
        site.run(block("docs/install/manual.md#managing-the-cluster", 0)?)?;
        expect_stdout(&site.machines[0].run("cli health")?, "cluster is healthy")?;
        replaces_lost_keys(&site).context("lost keys")?;
        restores_a_backup(&site).context("a restore")?;
        replaces_a_member(&site).context("a lost member")?;
        site.wait_healthy()?;
        upgrades_from_the_tarball(&site).context("the tarball")?;
        changes_to_cni(&site).context("CNI")
    };
    site.with_journals(steps())
}

fn installs(site: &Site<'_>) -> Result<()> {
    // Retry these blocks, because the test is faster than a human reader and the services may not be ready.
    let on_first = |block: Block| {
        let limit = TIMEOUT.as_secs();
        format!(
            "end=$((SECONDS + {limit}))\nuntil ssh root@$a bash -l <<'TYPED'\n{block}TYPED\n\
             do sleep 1; test $SECONDS -lt $end; done\n"
        )
    };
    let script = [
        block("docs/install/manual.md#1-build-the-package-and-create-certificates", 0)?.to_string(),
        block("docs/install/manual.md#2-start-the-store", 0)?.to_string(),
        on_first(block("docs/install/manual.md#2-start-the-store", 1)?),
        on_first(block("docs/install/manual.md#3-set-up-the-overlay-and-docker", 0)?),
        on_first(block("docs/reference/overlayd.md#reserved-subnets", 0)?.with("kv put", "set")?),
        block("docs/install/manual.md#3-set-up-the-overlay-and-docker", 1)?.to_string(),
        on_first(block("docs/install/manual.md#4-verify-connectivity", 0)?),
        block("docs/install/manual.md#4-verify-connectivity", 1)?.to_string(),
    ];
    let done = site.run(script.concat())?;
    for expected in ["cluster is healthy", "mesh is complete: 2 hosts", "3 packets received"] {
        expect_stdout(&done, expected)?;
    }
    // The service's limited capabilities must be enough to probe container traffic.
    let unprobed = "container traffic was not probed";
    ensure!(!done.stdout.contains(unprobed), "{unprobed} in {done}");
    expect_stdout(&site.machines[1].run("cat /run/flannel/subnet.env")?, "FLANNEL_SUBNET=172.17.71.1/24")
}

fn encrypts(site: &Site<'_>) -> Result<()> {
    let [config, overlayd, docker] =
        block("docs/guides/overlay.md#encryption-and-other-backends", 0)?.commands()?;
    site.on_first(config)?;
    site.on_container_hosts(overlayd)?;
    site.on_container_hosts(docker)?;
    site.wait_healthy()
}

/// Other tests check what these blocks do. Here they must leave the encrypted network alone.
fn unrelated_changes_keep_the_network(site: &Site<'_>) -> Result<()> {
    let reserve = block("docs/reference/overlayd.md#reserved-subnets", 0)?.with("kv put", "set")?;
    site.on_first(reserve.with("71.0", "72.0")?.with(".65", ".67")?)?;
    let compact = block("docs/troubleshooting/disk.md#storage-quota-exceeded", 0)?;
    let first = HOSTS[0];
    let cli = format!(r#"cli() {{ ssh -n root@{first} "cli $*"; }}"#);
    site.run(format!("{cli}\ncli kv put old 1\n{compact}"))?;

    let config = block("docs/reference/network.md#multiple-networks-on-a-host", 0)?;
    site.on_first(config)?;
    let units = block("docs/reference/network.md#multiple-networks-on-a-host", 1)?;
    site.on_container_hosts(units.with("/etc/cni/net.d/20-blue.conflist", "")?)?;
    wait_for("the second network", TIMEOUT, || {
        let mesh = site.on_first("cli ping-mesh --prefix /blue/network")?;
        expect_stdout(&mesh, "mesh is complete: 2 hosts")
    })?;
    site.on_first("cli rm /coreos.com/network/subnets/172.17.72.0-24")?;
    site.wait_healthy()?;
    site.on_container_hosts("systemctl disable --now overlayd-blue")
}

fn adds_ipv6_and_dns(site: &Site<'_>, fabric: &Fabric) -> Result<()> {
    fabric.add_ipv6()?;
    let [config, overlayd, docker] = block("docs/guides/ipv6.md#ipv6-for-containers", 0)?.commands()?;
    site.on_first(config)?;
    site.on_container_hosts(format!("{overlayd}\n{docker}"))?;
    site.reaches_address("GlobalIPv6Address")?;

    // Both enabling and disabling the network `weft` change the length of docker0's prefixes.
    site.on_container_hosts(block("docs/reference/compose.md#on-manually-installed-hosts", 0)?)?;
    site.reaches("hello")?;
    wait_for("the network weft", TIMEOUT, || site.on_container_hosts("docker network inspect weft"))?;
    site.on_container_hosts(block("docs/reference/compose.md#on-manually-installed-hosts", 1)?)?;
    site.on_container_hosts("! docker network inspect weft")?;
    site.reaches_address("GlobalIPv6Address")
}

fn replaces_lost_keys(site: &Site<'_>) -> Result<()> {
    let is_refused = || {
        let get = format!(
            "cd ~/weft-ssl; cli get /coreos.com/network/config --endpoints https://{}:2379 \
                --ca-file ca.pem --cert-file overlay.pem --key-file overlay-key.pem",
            HOSTS[0]
        );
        site.run(get).is_err()
    };
    ensure!(!is_refused(), "the key was rejected before it was revoked");
    site.run(block("docs/reference/access-control.md#replacing-a-compromised-key-manually", 0)?)?;
    ensure!(is_refused(), "the revoked key is still accepted");
    site.run(block("docs/reference/access-control.md#replacing-a-compromised-key-manually", 1)?)?;
    site.wait_healthy()?;
    ensure!(!is_refused(), "the new key does not work");
    Ok(())
}

fn restores_a_backup(site: &Site<'_>) -> Result<()> {
    site.on_first("cli set /shop saved; cli backup save store.db; cli set /shop later")?;
    let [a, b, c] = HOSTS;
    site.run(format!(
        "scp root@{a}:store.db .; for host in {a} {b} {c}; do scp store.db root@$host:; ssh -n root@$host \
         systemctl stop store; done"
    ))?;
    for (number, (machine, address)) in (1..).zip(site.machines.iter().zip(HOSTS)) {
        let restore = block("docs/reference/backups.md#restoring-manually", 0)?
            .with("--name=etcd01", &format!("--name=etcd0{number}"))?
            .with("urls=https://192.168.31.63", &format!("urls=https://{address}"))?;
        machine.run(&format!("cd /root\n{restore}"))?.ok()?;
    }
    site.wait_healthy()?;
    expect_stdout(&site.on_first("cli get /shop")?, "saved")
}

/// Removes the data of the second host's member, and replaces the member on the same host.
fn replaces_a_member(site: &Site<'_>) -> Result<()> {
    site.machines[1].run("systemctl stop store; mv /var/lib/weft/store /root")?.ok()?;
    let replace = block("docs/install/manual.md#replacing-a-failed-store-host", 0)?;
    site.run(replace.with("192.168.31.67", &HOSTS[1].to_string())?)?;
    // Without `--no-sync`, another member could answer instead of the host's new one.
    expect_stdout(&site.machines[1].run("cli get /shop --no-sync")?, "saved")
}

fn upgrades_from_the_tarball(site: &Site<'_>) -> Result<()> {
    let unpack = block("docs/install/manual.md#other-linux-distributions", 0)?;
    site.machines[1].run(&format!("cd /root\n{unpack}systemctl restart store overlayd"))?.ok()?;
    site.wait_healthy()
}

/// Switches the third host from Docker to a CNI runtime.
fn changes_to_cni(site: &Site<'_>) -> Result<()> {
    let host = &site.machines[2];
    let commands = block("docs/guides/runtimes.md#containerd-and-other-cni-runtimes", 0)?
        .with("apt-get install containernetworking-plugins", &format!("mv /root/cni {PLUGINS}"))?;
    host.run(&format!("systemctl stop docker.socket docker; ip link delete docker0\n{commands}"))?.ok()?;
    start_pod(host, host.run("cat /run/flannel/subnet.env")?.ok()?, 2)?;
    let hello = site.machines[1].run("docker inspect --format '{{.NetworkSettings.IPAddress}}' hello")?;
    let ping = format!("ip netns exec pod busybox ping -c 1 -w {} {}", ONE_TRY.as_secs(), hello.ok()?);
    wait_for("an echo from hello", TIMEOUT, || {
        host.run(&ping)?.ok()?;
        expect_stdout(&site.on_first("cli ping-mesh")?, ENCRYPTED)
    })
}

/// The hosts have Debian's etcd, and an encrypted network. overlayd stands in for flanneld, which Debian
/// lacks.
#[test]
fn migration_commands_switch_from_etcd_and_roll_back() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    let disks = disks(&operator)?;
    tutorial::make_certificates(&operator.directory())?;
    create_source_tree(&operator)?;
    for (number, (host, disk)) in (1..).zip(fabric.hosts.iter().zip(&disks)) {
        Installation::new(host, &disk.file("/"), number, &operator.directory(), Server::Debian)?;
        fs::write(disk.file("/etc/systemd/system/etcd.service"), tutorial::ETCD_UNIT)?;
        fs::write(disk.file("/etc/systemd/system/flanneld.service"), tutorial::FLANNELD_UNIT)?;
    }
    let site = Site { machines: boot(&fabric, &disks)?, operator };
    site.with_journals(starts_etcd_and_flanneld(&site).and_then(|()| migrates_and_rolls_back(&site)))
}

/// The `etcdctl` command for the local etcd or store member.
const ETCDCTL: &str = "ETCDCTL_API=2 /opt/etcd/bin/etcdctl --no-sync";

fn starts_etcd_and_flanneld(site: &Site<'_>) -> Result<()> {
    // Since 3.4, etcd refuses a setting that comes both as a flag and as a variable.
    let etcd = r#"cd /opt/etcd/bin; mv etcd real
        printf '#!/bin/sh\nexec env -i NOTIFY_SOCKET=$NOTIFY_SOCKET /opt/etcd/bin/real --enable-v2 "$@"\n' >etcd; chmod +x etcd
        systemctl start --no-block etcd"#;
    site.machines.iter().try_for_each(|machine| machine.run(etcd)?.ok().map(drop))?;
    let config = tutorial::NETWORK_CONFIG.replace("vxlan", "wireguard");
    let config = format!("{ETCDCTL} set /coreos.com/network/config '{config}'");
    wait_for("etcd", TIMEOUT, || site.machines[0].run(&config)?.ok().map(drop))?;
    site.on_container_hosts(
        r"systemctl start flanneld; cd /etc/systemd/system; mkdir docker.service.d
        printf '[Service]\nEnvironmentFile=/run/flannel/subnet.env\nExecStart=\nExecStart=/usr/sbin/dockerd -H fd:// $DOCKER_NETWORK_OPTIONS\n' \
            >docker.service.d/flannel.conf
        systemctl daemon-reload; systemctl restart docker",
    )?;
    site.machines[1].run(HELLO)?.ok()?;
    site.reaches_address("IPAddress")
}

/// Returns the migration guide's first line, which lists the hosts, followed by `block`.
fn with_hosts(block: &Block) -> Result<String> {
    let [hosts, ..] = installs_for_migration()?.commands::<5>()?;
    Ok(format!("{hosts}\n{block}"))
}

fn installs_for_migration() -> Result<Block> {
    block("docs/install/migration.md#1-install-the-package", 0)
}

fn replaces_etcd() -> Result<String> {
    with_hosts(&block("docs/install/migration.md#2-replace-etcd", 0)?)
}

fn unit_runs_binary(unit: &str, program: &str) -> String {
    format!("test /proc/$(systemctl show --value --property=MainPID {unit})/exe -ef {program}")
}

/// Sets a key of each API to `value` on the second host.
fn write_keys(site: &Site<'_>, value: &str) -> Result<()> {
    let write = format!("{ETCDCTL} set /last {value}; /opt/etcd/bin/etcdctl put last {value}");
    wait_for("a write", TIMEOUT, || site.machines[1].run(&write)?.ok().map(drop))
}

/// Waits until `program` serves the subnet leases, and the keys that [`write_keys`] has set to `value`.
fn wait_keys(machines: &[Machine], program: &str, value: &str) -> Result<()> {
    let check = format!(
        "{}
        {ETCDCTL} ls --quorum /coreos.com/network/subnets | wc -l | grep -x 2
        {ETCDCTL} get --quorum /last | grep -x {value}
        /opt/etcd/bin/etcdctl get last | grep -x {value}",
        unit_runs_binary("etcd", program)
    );
    wait_for(program, TIMEOUT, || machines.iter().try_for_each(|machine| machine.run(&check)?.ok().map(drop)))
}

/// Every step is run twice, which must change nothing.
fn migrates_and_rolls_back(site: &Site<'_>) -> Result<()> {
    site.run(installs_for_migration()?)?;
    site.machines[0].run("systemctl stop etcd")?.ok()?;
    write_keys(site, "missed-by-the-first-host")?;
    site.run(replaces_etcd()?)?;
    wait_keys(&site.machines, "/usr/bin/store", "missed-by-the-first-host")?;
    write_keys(site, "only-in-the-store")?;
    site.run(replaces_etcd()?)?;
    wait_keys(&site.machines, "/usr/bin/store", "only-in-the-store")?;
    wait_for("a healthy store", TIMEOUT, || {
        expect_stdout(&site.machines[0].run("cli health")?, "cluster is healthy")
    })?;

    let flanneld = block("docs/install/migration.md#3-replace-flanneld", 0)?;
    site.on_container_hosts(flanneld.to_string().repeat(2))?;
    site.on_container_hosts(unit_runs_binary("flanneld", "/usr/bin/overlayd"))?;
    site.reaches_address("IPAddress")?;
    wait_for("encryption", TIMEOUT, || expect_stdout(&site.machines[0].run("cli ping-mesh")?, ENCRYPTED))?;

    site.run(with_hosts(&block("docs/install/migration.md#rolling-back", 0)?)?.repeat(2))?;
    wait_keys(&site.machines, "/opt/etcd/bin/real", "missed-by-the-first-host")?;
    site.on_container_hosts(block("docs/install/migration.md#rolling-back", 1)?.to_string().repeat(2))?;
    site.on_container_hosts(format!("! {}", unit_runs_binary("flanneld", "/usr/bin/overlayd")))?;
    site.reaches_address("IPAddress")?;

    migrates_again_with_unreachable_hosts(site).context("the second migration")
}

/// The hosts become reachable one at a time. The store must start only once a majority is.
fn migrates_again_with_unreachable_hosts(site: &Site<'_>) -> Result<()> {
    let ssh =
        |host: usize, verb: &str| site.machines[host].run(&format!("systemctl {verb} ssh"))?.ok().map(drop);
    let paste = || site.operator.run(&replaces_etcd()?, LONG);
    site.machines[0].run("systemctl stop etcd")?.ok()?;
    write_keys(site, "after-the-rollback")?;
    ssh(1, "stop")?;
    ssh(2, "stop")?;

    let refused = paste()?;
    refused.exits(1)?;
    ensure!(refused.stderr.contains("only 1 of the 3 voting members"), "{refused}");
    site.machines[0].run("! systemctl is-active etcd")?.ok()?;

    ssh(1, "start")?;
    let partial = paste()?;
    ensure!(partial.exits(1)?.ends_with(&format!("{} is NOT switched\n", HOSTS[2])), "{partial}");
    wait_keys(&site.machines[..2], "/usr/bin/store", "after-the-rollback")?;

    write_keys(site, "before-the-last-host")?;
    ssh(2, "start")?;
    paste()?.ok()?;
    wait_keys(&site.machines, "/usr/bin/store", "before-the-last-host")
}
