//! The steps of `cli demo` that verify the cluster: `cli health`, `cli ping-mesh`, and ICMP and TCP traffic
//! from the containers.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::DemoCluster;
use super::command::{clean_command, run_in};
use super::command_lines::store_options;
use crate::demo::network::hosts::{DockerBridge, GATEWAY};
use crate::demo::network::namespace::DemoNamespace;
use crate::demo::network::probe::{Echoes, ping, tcp_exchange};

/// How long the overlay may take to carry the first packet once every overlayd is ready: each of them first
/// has to learn the others' leases.
pub(super) const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(10);
const ECHO_COUNT: u16 = 3;
const ECHO_TIMEOUT: Duration = Duration::from_secs(1);
const TCP_BYTES: usize = 1 << 20;

impl DemoCluster {
    /// Shows `cli health` on the first host.
    pub(super) fn health(&self, has_firewall: bool) -> Result<()> {
        // `cli health` fails for an encrypted network if no rule keeps the packets in the tunnel.
        let is_unprotected = self.plan.encrypt && !has_firewall;
        let command = if is_unprotected { "health --store-only" } else { "health" };
        let output = retry_for(TRAFFIC_TIMEOUT, || self.run_cli(command))?;
        self.progress.detail(&output);

        if is_unprotected {
            self.progress
                .detail("skipped: the hosts' health, because an encrypted network needs iptables or nft");
        }
        Ok(())
    }

    /// Shows `cli ping-mesh` on the first host, once every host reaches every other.
    pub(super) fn ping_mesh(&self) -> Result<()> {
        let output = retry_for(TRAFFIC_TIMEOUT, || self.run_cli("ping-mesh"))?;
        self.progress.detail(&output);
        Ok(())
    }

    /// Pings every container from every other.
    pub(super) fn ping_containers(&self, bridges: &[DockerBridge]) -> Result<()> {
        for (from, bridge) in self.network.hosts.iter().zip(bridges) {
            for (to, target) in self.network.hosts.iter().zip(bridges) {
                if from.host == to.host {
                    continue;
                }
                let address = target.container().address;
                let median = ping_until_complete(&from.container, address, bridge.largest_echo_payload())
                    .with_context(|| {
                        format!("{} to {} ({address})", from.container.name(), to.container.name())
                    })?;
                self.progress.detail(&format!(
                    "{} {} -> {} {address}  {ECHO_COUNT}/{ECHO_COUNT}  {:.3} ms",
                    from.container.name(),
                    bridge.container().address,
                    to.container.name(),
                    median.as_secs_f64() * 1e3
                ));
            }
        }
        Ok(())
    }

    /// Sends data from the first container to the last and back.
    pub(super) fn exchange_over_tcp(&self, bridges: &[DockerBridge]) -> Result<()> {
        let last = self.network.hosts.len() - 1;
        let client = &self.network.hosts[0].container;
        let server = &self.network.hosts[last].container;
        let address = bridges[last].container().address;
        let took = tcp_exchange(server, client, address, TCP_BYTES, TRAFFIC_TIMEOUT)?;
        let ms = took.as_secs_f64() * 1e3;
        self.progress.detail(&format!("{} <-> {} {address}  {ms:.1} ms", client.name(), server.name()));
        Ok(())
    }

    /// Pings an address outside the overlay from every container. It has no route back to a container, so it
    /// answers only if the host masquerades the request.
    pub(super) fn ping_outside(&self) -> Result<()> {
        for host_network in &self.network.hosts {
            // 56 bytes is the default payload size of `ping`.
            let median = ping_until_complete(&host_network.container, GATEWAY.address, 56)
                .with_context(|| format!("{} to {}", host_network.container.name(), GATEWAY.address))?;
            let ms = median.as_secs_f64() * 1e3;
            self.progress.detail(&format!(
                "{} -> {}  {ECHO_COUNT}/{ECHO_COUNT}  {ms:.3} ms",
                host_network.container.name(),
                GATEWAY.address
            ));
        }
        Ok(())
    }

    /// Runs `cli COMMAND` on the first host with the options that reach the stores; returns its standard
    /// output, or an error with everything that it printed.
    fn run_cli(&self, command: &str) -> Result<String> {
        self.run_cli_expecting(0, command)
    }

    /// Runs a command like [`Self::run_cli`], but expects the exit code `code`.
    pub(super) fn run_cli_expecting(&self, code: i32, command: &str) -> Result<String> {
        let namespace = &self.network.hosts[0].namespace;
        let args: Vec<String> =
            command.split(' ').map(str::to_owned).chain(store_options(&self.paths)).collect();
        self.trace_command(namespace.name(), &self.plan.cli, &args);
        let output = run_in(namespace, &mut clean_command(&self.plan.cli, &args))?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.code() != Some(code) {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let printed = format!("{stdout}{stderr}");
            bail!("`cli {}` failed with {}\n{}", args.join(" "), output.status, printed.trim_end());
        }
        Ok(stdout)
    }
}

/// Pings until every request of a series is answered; returns the median round trip of that series.
fn ping_until_complete(from: &DemoNamespace, target: Ipv4Addr, payload_len: usize) -> Result<Duration> {
    retry_for(TRAFFIC_TIMEOUT, || {
        let echoes: Echoes = from.run(|| ping(target, ECHO_COUNT, payload_len, ECHO_TIMEOUT))??;
        ensure!(
            echoes.is_complete(),
            "{} of {} echo requests of {payload_len} bytes were answered within {} s",
            echoes.round_trips.len(),
            echoes.sent,
            ECHO_TIMEOUT.as_secs()
        );
        echoes.median().context("no echo request was sent")
    })
}

/// Repeats `attempt` until it succeeds; returns its last error once `timeout` has passed.
pub(super) fn retry_for<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(err) if Instant::now() >= deadline => return Err(err),
            Err(_) => thread::sleep(Duration::from_millis(50)),
        }
    }
}
