//! The benchmark step of `cli demo`: measures TCP round trips per second between containers on two hosts,
//! with and without the eBPF fast path.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_datapath::status::{FastPathReport, Report, TOO_BUSY};
use overlay_status::Client;
use tokio::runtime::Runtime;

use super::{
    DemoCluster,
    checks::{TRAFFIC_TIMEOUT, retry_for},
};
use crate::demo::{
    network::{HostNetwork, hosts::DockerBridge, probe::Connection},
    plan::Datapath,
};

/// The number of rounds per path. Fast and slow path alternate, so that background load affects both equally.
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_millis(100);
/// How long the fast path is paused. This exceeds any round; the next round resumes it early.
const PAUSE: Duration = Duration::from_secs(60);
/// The packets counted per round trip: both hosts count the request and the response.
const COUNTS_PER_TRIP: u64 = 4;

/// The measurements for one path, fast or slow.
#[derive(Debug, Default)]
struct Rounds {
    per_second: Vec<u64>,
    trips: u64,
    /// The packets that the hosts counted on the fast path during these rounds.
    by_fast_path: u64,
}

impl Rounds {
    fn median(&self) -> u64 {
        let mut sorted = self.per_second.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }

    fn percent_by_fast_path(&self) -> u64 {
        self.by_fast_path * 100 / (self.trips * COUNTS_PER_TRIP).max(1)
    }
}

/// The overlayd of one of the two hosts.
struct Overlayd<'a> {
    network: &'a HostNetwork,
    client: Client,
    runtime: &'a Runtime,
}

impl Overlayd<'_> {
    fn report(&self) -> Result<Report> {
        Ok(self.runtime.block_on(self.client.report())?)
    }

    fn fast_path(&self) -> Result<FastPathReport> {
        self.report()?.fast_path.with_context(|| format!("{} reports no fast path", self.network.host.name))
    }

    /// Returns why the host has no fast path, or `None` if it is on or is only off because the host is busy.
    fn unavailable_reason(&self) -> Result<Option<String>> {
        let Report { fast_path, engine, .. } = self.report()?;
        Ok(match fast_path {
            Some(fast_path) => (!is_on_or_busy(&fast_path)).then_some(fast_path.reason),
            None => Some(engine.map_or_default(|engine| engine.tier.reason)),
        })
    }

    /// Resumes or pauses the fast path, and waits until the change takes effect.
    fn switch(&self, on: bool) -> Result<()> {
        self.runtime.block_on(self.client.pause_fast_path(if on { Duration::ZERO } else { PAUSE }))?;
        retry_for(TRAFFIC_TIMEOUT, || {
            let status = self.fast_path()?;
            ensure!(
                status.on == on,
                "the fast path of {} ignores the pause: {status:?}",
                self.network.host.name
            );
            Ok(())
        })
    }
}

impl DemoCluster {
    /// Runs the benchmark from the first container to the last. Returns one line with the result, or with the
    /// reason why it was skipped.
    pub(super) fn measure_fast_path(&self, bridges: &[DockerBridge]) -> Result<String> {
        if !self.plan.is_root {
            return Ok(unmeasured(
                "its BPF programs need root outside a user namespace, so run the demo with sudo",
            ));
        }
        if self.plan.datapath != Datapath::Rust {
            return Ok(unmeasured("only --datapath rust has it"));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let last = self.network.hosts.len() - 1;
        let hosts = [0, last].map(|at| &self.network.hosts[at]).map(|network| Overlayd {
            network,
            client: Client::new(&self.paths.status_socket(&network.host)),
            runtime: &runtime,
        });
        for host in &hosts {
            if let Some(why) = host.unavailable_reason()? {
                return Ok(unmeasured(&format!("{} has none: {why}", host.network.host.name)));
            }
        }
        let client = &hosts[0].network.container;
        let server = &hosts[1].network.container;
        let connection = Connection::new(server, client, bridges[last].container().address, TRAFFIC_TIMEOUT)?;
        // On older kernels the fast path attaches to a bridge port only some time after its container begins
        // to send.
        let attached = retry_for(TRAFFIC_TIMEOUT, || {
            connection.round_trips(Duration::ZERO)?;
            hosts.iter().try_for_each(|host| {
                let port = host.network.host.container;
                ensure!(
                    host.fast_path()?.ports.iter().any(|attached_port| attached_port == port),
                    "it was not attached to the port of {port}"
                );
                Ok(())
            })
        });
        if let Err(why) = attached {
            return Ok(unmeasured(&format!("{why:#}")));
        }
        let mut fast = Rounds::default();
        let mut slow = Rounds::default();
        for _ in 0..ROUNDS {
            // This order leaves the fast path on at the end.
            round(&hosts, &connection, false, &mut slow)?;
            round(&hosts, &connection, true, &mut fast)?;
        }
        Ok(format_result(&fast, &slow))
    }
}

fn round(hosts: &[Overlayd<'_>], connection: &Connection, on: bool, rounds: &mut Rounds) -> Result<()> {
    let counted = || -> Result<u64> {
        hosts.iter().map(|host| host.fast_path().map(|now| now.sent.fast_path + now.received.fast_path)).sum()
    };
    hosts.iter().try_for_each(|host| host.switch(on))?;
    let before = counted()?;
    let mode = if on { "with" } else { "without" };
    let (trips, took) =
        connection.round_trips(ROUND).with_context(|| format!("round trips {mode} the fast path"))?;
    rounds.by_fast_path += counted()?.saturating_sub(before);
    rounds.trips += trips;
    rounds.per_second.push(u64::try_from(u128::from(trips) * 1_000_000 / took.as_micros().max(1))?);
    Ok(())
}

fn is_on_or_busy(fast_path: &FastPathReport) -> bool {
    fast_path.on || fast_path.reason == TOO_BUSY
}

fn unmeasured(why: &str) -> String {
    format!("The fast path was not measured: {why}.")
}

/// Formats the result, provided that the hosts' counters confirm that the packets took the intended paths.
fn format_result(fast: &Rounds, slow: &Rounds) -> String {
    let on = fast.percent_by_fast_path();
    let off = slow.percent_by_fast_path();
    if on < 90 || off > 0 {
        return unmeasured(&format!("{on}% of the packets took it, and {off}% while it was paused"));
    }
    let fast = fast.median();
    let slow = slow.median();
    let tenths = (fast * 10 + slow / 2) / slow.max(1);
    format!(
        "TCP round trips per second between two hosts' containers: {fast} with the fast path, {slow} without \
         ({}.{} times).",
        tenths / 10,
        tenths % 10
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_path_of_a_busy_host_counts_as_available() {
        let off = |reason: &str| FastPathReport { reason: reason.to_owned(), ..FastPathReport::default() };
        assert!(is_on_or_busy(&off(TOO_BUSY)) && !is_on_or_busy(&off("it is paused")));
    }

    #[test]
    fn result_is_reported_only_if_packets_took_the_intended_paths() {
        let rounds =
            |rates: [u64; 3], by_fast_path| Rounds { per_second: rates.into(), trips: 100, by_fast_path };
        let fast = [900, 20, 880];
        let slow = [500, 510, 9000];
        let line = format_result(&rounds(fast, 396), &rounds(slow, 0));
        assert!(line.ends_with(": 880 with the fast path, 510 without (1.7 times)."), "{line}");
        assert_eq!(
            format_result(&rounds(fast, 200), &rounds(slow, 0)),
            "The fast path was not measured: 50% of the packets took it, and 0% while it was paused."
        );
        assert!(format_result(&rounds(fast, 400), &rounds(slow, 40)).ends_with("10% while it was paused."));
    }
}
