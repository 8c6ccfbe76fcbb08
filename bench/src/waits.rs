//! The `waits` benchmark. It times operations for which the tests check only the outcome: `cli` commands,
//! restarts of overlayd, and store requests during a disk stall or large reads.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use serde_json::json;
use weft_tests::cluster::Cluster;
use weft_tests::demo::DemoFixture;
use weft_tests::fabric::{Fabric, ROUTER};
use weft_tests::fast_path::{tcx_programs, wait_listed};
use weft_tests::flows::pulse::Pulse;
use weft_tests::nodes::Node;
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, K, KERNEL, PORTABLE, RUST, Testbed};
use weft_tests::volume::Volume;
use weft_tests::wait::TIMEOUT;
use weft_tests::{command, large_responses, programs};

use crate::report::{BenchMachine, BenchReport, median};

/// Options of the `waits` benchmark.
#[derive(Debug, Args)]
pub(crate) struct WaitsArgs {
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
}

/// The label and the duration of a measured operation.
type Wait = (&'static str, Duration);

/// Runs all rounds.
///
/// # Errors
/// Fails if not run as root, or if a measured operation fails.
pub(crate) fn run(args: &WaitsArgs) -> Result<BenchReport> {
    let round = |_| Ok([demo()?, overlay()?, store()?].concat());
    let rounds = (0..args.rounds).map(round).collect::<Result<Vec<_>>>()?;
    let rows = rounds[0].iter().enumerate().map(|(at, (name, _))| {
        let seconds = median(rounds.iter().map(|round| round[at].1.as_secs_f64()));
        vec![(*name).to_owned(), format!("{:.0}", 1000.0 * seconds)]
    });
    Ok(BenchReport {
        method: vec![format!("three hosts or members on one machine, medians of {} rounds", args.rounds)],
        machine: BenchMachine::current(),
        columns: ["", "ms"].map(str::to_owned).to_vec(),
        rows: rows.collect(),
        rounds: json!(rounds),
    })
}

fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<Duration> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed())
}

fn demo() -> Result<Vec<Wait>> {
    let fixture = DemoFixture::new()?;
    Ok(vec![("cli demo", timed(|| command::run(&mut fixture.cli(&["demo"])?)?.ok().map(drop))?)])
}

fn overlay() -> Result<Vec<Wait>> {
    let fabric = Fabric::tutorial()?;
    let mut fixture = Testbed::new(&fabric, &[RUST, PORTABLE, KERNEL])?;
    let cli = |subcommand: &str| {
        let mut cli = fabric.outside.command(programs::ours("cli")?)?;
        cli.arg(subcommand).env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379"));
        timed(|| command::run(&mut cli)?.ok().map(drop))
    };
    let mut waits = vec![("cli health", cli("health")?), ("cli ping-mesh", cli("ping-mesh")?)];
    for (name, index) in
        [("gap after kill -9, BPF programs", A), ("gap after kill -9, user-space data path", B)]
    {
        let mut node = fixture.nodes.remove(index);
        let gap = Pulse::during(fixture.path(K, index), |pulse| {
            node.kill9()?;
            node.start()?;
            pulse.wait_more(20, TIMEOUT)
        })?;
        fixture.nodes.insert(index, node);
        waits.push((name, gap));
    }
    waits.push(("stop of overlayd with 250 ports", stop_with_many_ports(&mut fixture.nodes[A])?));
    Ok(waits)
}

fn stop_with_many_ports(node: &mut Node<'_>) -> Result<Duration> {
    let host = &node.host.ns;
    let peer_ns = Namespace::new("many")?;
    let add =
        |n| format!("link add p{n} master docker0 up type veth peer name e{n} netns {}", peer_ns.name());
    host.run_with_input("ip", &["-batch", "-"], &(1..250).map(add).collect::<Vec<_>>().join("\n"))?;
    // Without TCX, idle ports get no eBPF programs, and overlayd detaches none when it stops.
    if tcx_programs(host, "eth0")?.is_some() {
        (1..250).try_for_each(|n| wait_listed(node, "ports", &format!("p{n}")))?;
    }
    timed(|| node.stop())
}

fn store() -> Result<Vec<Wait>> {
    let volumes = [Volume::new()?, Volume::new()?, Volume::new()?];
    let cluster = Cluster::on_volumes(&volumes)?;
    let leader = cluster.wait_leader(&[0, 1, 2])?;
    let endpoint = cluster.members[leader].endpoint();
    let slowest_put = || -> Result<Duration> {
        (0..500).try_fold(Duration::ZERO, |slowest, _| Ok(slowest.max(timed(|| endpoint.set("/key", "v"))?)))
    };
    let healthy = slowest_put()?;
    let stalled = volumes[leader].freeze().and_then(|_frozen| slowest_put())?;
    let (large, small) = large_responses::measure_concurrent_reads(endpoint)?;
    Ok(vec![
        ("slowest of 500 puts", healthy),
        ("slowest of 500 puts, leader's disk stalled", stalled),
        ("fastest read of 20 MiB as JSON", large),
        ("slowest small request during those reads", small),
    ])
}
