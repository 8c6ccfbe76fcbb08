//! Runs the README's commands that start the store and overlayd in place of etcd and flannel.

use std::fs;

use anyhow::{Context as _, Result};
use weft_tests::command::expect_stdout;
use weft_tests::fabric::Fabric;
use weft_tests::machine::Machine;
use weft_tests::manual::block;
use weft_tests::operator::{Operator, boot, host_disks};
use weft_tests::programs;
use weft_tests::wait::{ONE_TRY, TIMEOUT, wait_for};

#[test]
fn store_and_overlayd_connect_the_containers_of_three_hosts() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    let disks = host_disks(&operator, &["debian-docker"; 3])?;
    for disk in &disks {
        for binary in ["store", "overlayd", "cli"] {
            fs::copy(programs::directory()?.join(binary), disk.file("/root").join(binary))?;
        }
    }

    let machines = boot(&fabric, &disks)?;
    let journal = |machine: &Machine| machine.run("journalctl -u 'trial-*' -n 40").ok();
    follow_the_readme(&machines)
        .with_context(|| machines.iter().filter_map(journal).map(|output| output.stdout).collect::<String>())
}

fn follow_the_readme(machines: &[Machine]) -> Result<()> {
    let run = |machine: &Machine, lines: &str| machine.run(&format!("set -e; cd /root\n{lines}"));

    for (machine, me) in machines.iter().zip(["me=$a", "me=$b", "me=$c"]) {
        let start_store = block("README.md#a-trial-on-hosts-without-etcd", 0)?.with("me=$a", me)?;
        run(machine, &start_store.to_string())?.ok()?;
    }

    // A reader would need this time to read on.
    let [health, mesh] = block("README.md#a-trial-on-hosts-without-etcd", 2)?.commands()?;
    wait_for("a quorum", TIMEOUT, || run(&machines[0], "./cli cluster-health")?.ok().map(drop))?;

    let start_network = block("README.md#a-trial-on-hosts-without-etcd", 1)?.to_string();
    for machine in machines {
        run(machine, &start_network)?.ok()?;
        expect_stdout(&machine.run("ip -brief address show flannel.1")?, "172.17.")?;
    }

    for (command, expected) in [(health, "cluster is healthy"), (mesh, "mesh is complete: 3 hosts")] {
        wait_for(expected, TIMEOUT, || expect_stdout(&run(&machines[2], &command)?, expected))?;
    }

    let start = "docker run --detach --name hello busybox sleep 9999 >&2; docker exec hello hostname -i";
    let address = run(&machines[0], start)?.ok()?.trim().to_owned();
    let ping = format!("docker run --rm busybox ping -c 1 -w {} {address}", ONE_TRY.as_secs());
    machines[1..].iter().try_for_each(|machine| machine.run(&ping)?.ok().map(drop))
}
