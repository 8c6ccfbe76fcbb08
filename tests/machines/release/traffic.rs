//! Sends traffic between containers during an upgrade. Allowed traffic must keep flowing, and forbidden
//! traffic must never pass.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::HOSTS;
use weft_tests::machine::Machine;
use weft_tests::wait::{TIMEOUT, wait_for};

/// Describes the longest gap and the slowest reply in the pings of [`start_traffic`] so far. Also checks that
/// its TCP connection still carries data.
pub(super) fn pauses(machine: &Machine) -> Result<String> {
    let lines = || anyhow::Ok(machine.run("docker logs sink")?.ok()?.lines().count());
    let before = lines()?;
    wait_for("more lines at `sink`", TIMEOUT, || (lines()? > before).then_some(()).context("none"))?;
    let log = machine.run("docker logs ping")?;
    let values = |name| log.stdout.split_whitespace().filter_map(move |word| word.strip_prefix(name));
    let numbers = Vec::from_iter(values("seq=").map(str::parse).collect::<Result<BTreeSet<u32>, _>>()?);
    let gap = numbers.windows(2).map(|pair| pair[1] - pair[0] - 1).max().context("no echoes")?;
    let slowest = values("time=").filter_map(|time| time.parse().ok()).fold(0.0, f64::max);
    Ok(format!("at most {gap} echoes in a row were lost, 20 ms apart; the slowest took {slowest} ms"))
}

/// Starts the containers `ping` and `source` on each host. They send pings, and numbered lines over one TCP
/// connection, to `sink` on a neighbouring host.
pub(super) fn start_traffic(machines: &[&Machine]) -> Result<()> {
    for (server, client) in machines.iter().zip(machines.iter().cycle().skip(1)) {
        let sink = "docker run --detach --interactive --name sink --label weft.allow=ping,source busybox \
            busybox nc -l -p 7000 >/dev/null
            docker exec sink hostname -i";
        let address = server.run(sink)?.ok()?.trim().to_owned();
        let start = format!(
            "docker run --detach --name ping busybox ping -i 0.02 {address}
            docker run --detach --name source busybox sh -c \
                'n=0; while echo seq=$n; do n=$((n + 1)); sleep 0.1; done | busybox nc {address} 7000'"
        );
        client.run(&start)?.ok()?;
    }
    Ok(())
}

/// Checks that all of the traffic still flows, and that no number is missing so far.
pub(super) fn nothing_is_lost(machines: &[Machine], stage: &str) -> Result<()> {
    for (host, machine) in (1..).zip(machines) {
        // Without the kernel's module, an upgrade replaces the WireGuard process, which loses a few pings.
        let is_built_in = machine.run("pgrep -x weft-wireguard")?.code == Some(0);
        if is_built_in {
            println!("{stage}: web{host}: {}", pauses(machine)?);
        }
        for container in if is_built_in { &["sink"][..] } else { &["ping", "sink"] } {
            let arrived = || -> Result<BTreeSet<usize>> {
                let log = machine.run(&format!("docker logs {container}"))?;
                let words = log.ok()?.split_whitespace();
                Ok(words.filter_map(|word| word.strip_prefix("seq=")?.parse().ok()).collect())
            };
            let sent = arrived()?.last().map_or(0, |last| last + 1);
            let what = format!("{stage}: all numbers at `{container}` on web{host}");
            wait_for(&what, TIMEOUT, || {
                let arrived = arrived()?;
                let last = *arrived.last().filter(|last| **last > sent + 10).context("no more arrive")?;
                // The first pings may precede the isolation rule that admits their container.
                let first = arrived.first().copied().unwrap_or_default();
                let lost: Vec<usize> = (first..last).filter(|number| !arrived.contains(number)).collect();
                ensure!(lost.is_empty(), "{} of {last} are lost: {lost:?}", lost.len());
                println!("{stage}: `{container}` on web{host} received all {} numbers", arrived.len());
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Starts a container on each host that pings the containers which must not admit it, every 20 ms: each
/// `sink`, which has a label, and in an isolated network also each `source`, which has none. Returns their
/// number.
pub(super) fn start_intruders(hosts: &ComposeHosts<'_>, is_isolated: bool) -> Result<usize> {
    let mut targets = Vec::new();
    for host in 0..HOSTS.len() {
        for container in if is_isolated { &["sink", "source"][..] } else { &["sink"] } {
            let address = hosts.machine(host)?.run(&format!("docker exec {container} hostname -i"))?;
            targets.push(address.ok()?.trim().to_owned());
        }
    }
    // Rules for the first label of a cluster take a moment to appear.
    let script = format!(
        "for to in {}; do (while ping -c 1 -W 1 $to >/dev/null; do :; done; exec ping -i 0.02 $to) & done; \
         wait",
        targets.join(" ")
    );
    for host in 0..HOSTS.len() {
        let labels = "--label com.docker.compose.project=other --label com.docker.compose.service=intruder";
        hosts
            .machine(host)?
            .run(&format!("docker run --detach --name intruder {labels} busybox sh -c '{script}'"))?
            .ok()?;
    }
    Ok(targets.len())
}

/// Stops the pings of [`start_intruders`], and checks their statistics.
pub(super) fn no_intruder_was_answered(hosts: &ComposeHosts<'_>, targets: usize) -> Result<()> {
    for host in 0..HOSTS.len() {
        let stop =
            "docker exec intruder sh -c 'kill -INT -1' || true; docker wait intruder; docker logs intruder";
        let log = hosts.machine(host)?.run(stop)?;
        let totals: Vec<&str> = log.ok()?.lines().filter(|line| line.contains("transmitted")).collect();
        println!("the intruder on web{}: {totals:?}", host + 1);
        ensure!(
            totals.len() == targets && totals.iter().all(|total| total.contains(" 0 packets received")),
            "{log}"
        );
    }
    Ok(())
}
