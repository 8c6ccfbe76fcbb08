//! The `datapath` benchmark. It compares container traffic under `overlayd -datapath=rust` with flannel's
//! kernel set-up and with direct host-to-host traffic. Each round measures the three paths in turn.
//!
//! | Module | Free of I/O | Contents |
//! |---|---|---|
//! | [`metric`] | yes | the rows, and their medians over the rounds |
//! | [`testbed`] | no | the hosts, daemons and containers |
//! | [`cost`] | no | the CPU time of one exchange |
//! | [`tunnels`] | no | the `tunnels` benchmark, which uses the same kind of hosts |

pub(crate) mod cost;
mod metric;
mod testbed;
pub(crate) mod tunnels;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use nix::time::ClockId;
use serde_json::json;
use weft_tests::flows::Path;
use weft_tests::process::raise_file_limit;
use weft_tests::wait::not_interrupted;

use self::cost::Exchange;
use self::metric::{Metric, Row, Sample, Summary};
use self::testbed::Testbed;
use crate::report::{BenchMachine, BenchReport};
use crate::traffic;

/// Options of the `datapath` benchmark.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub(crate) struct DatapathBenchArgs {
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// Seconds to measure each path per round, such as 0.2. TCP streams and 1,000 flows take at least 1
    /// second.
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    /// Measure only these rows, separated by commas: METRIC or METRIC@ROUTE.
    ///
    /// Metrics besides the default: tcp16, udp1400, nginx, ping, jumbo1, jumbo4. Routes: direct, service,
    /// local, local-service, published, outside.
    #[arg(long, value_parser = Row::parse, value_delimiter = ',')]
    #[arg(default_value = "redis1,redis50,tcp1,tcp4,pingpong,udp64,bulk,connect,connect1000,flows")]
    only: Vec<Row>,
    /// Measure pingpong, bulk and connect on every route, Redis through a Service, and nginx.
    #[arg(long, conflicts_with = "only")]
    routes: bool,
    /// The backend of both set-ups. direct is VXLAN with direct routing, which for flannel equals host-gw.
    #[arg(long, default_value = "vxlan", value_parser = ["vxlan", "host-gw", "direct"])]
    backend: String,
    /// Segment packets to the MTU on the hosts' uplinks, as most NICs do (default).
    #[arg(long, conflicts_with = "whole")]
    cut: bool,
    /// Send large packets across the uplinks without segmenting them.
    #[arg(long)]
    whole: bool,
    /// Run overlayd with all capabilities, and not only with those of the packaged service.
    #[arg(long)]
    root: bool,
    /// Block overlayd's eBPF programs, so that VXLAN uses the user-space data path. Needs a release build.
    #[arg(long)]
    workers: bool,
    /// An extra flag for overlayd, such as --rust-flag=-datapath-fast-path=false. Can be repeated.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    rust_flag: Vec<String>,
    /// Shorthand for --rust-flag=-datapath=kernel.
    #[arg(long, hide = true)]
    both_kernel: bool,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let number = text.parse().ok().filter(|number| (0.05..=600.0).contains(number));
    number.map(Duration::from_secs_f64).ok_or("expected a number from 0.05 to 600")
}

impl DatapathBenchArgs {
    /// Returns the overlayd flags that these options select.
    fn flags(&self) -> Vec<&str> {
        let datapath = if self.both_kernel { "-datapath=kernel" } else { "-datapath=rust" };
        let user_space = self.workers.then_some("-datapath-user-space");
        std::iter::once(datapath).chain(user_space).chain(self.rust_flag.iter().map(String::as_str)).collect()
    }
}

/// Runs the whole comparison.
///
/// # Errors
/// Fails if not run as root, if a required tool is missing, or if a path carries no traffic.
pub(crate) fn run(args: &DatapathBenchArgs) -> Result<BenchReport> {
    raise_file_limit()?;
    let mut samples = Vec::new();
    let mut method = method(args);
    let rows = if args.routes { Row::for_all_routes() } else { args.only.clone() };
    // Consecutive rows that need the same MTU share a testbed.
    for group in rows.chunk_by(|a, b| a.mtu() == b.mtu()) {
        let mtu = group[0].mtu();
        let hosts = [testbed::hosts(mtu, args.whole)?, testbed::hosts(mtu, args.whole)?];
        let testbed = Testbed::new(args, mtu, &hosts)?;
        for round in 1..=args.rounds {
            for &row in group {
                samples.push(measure_row(args, &testbed, row, round)?);
            }
        }
        method.extend(
            testbed.fast_path_blocker()?.map(|reason| format!("fast path status from overlayd: {reason}")),
        );
    }
    let summaries: Vec<_> = rows.iter().map(|&row| Summary::new(row, &samples)).collect();
    let machine = if args.workers { BenchMachine::current() } else { BenchMachine::with_any_build() };
    Ok(BenchReport {
        method,
        machine,
        columns: ["", "flannel", "", "rust", "fast path", "host to host"].map(str::to_owned).to_vec(),
        rows: summaries.iter().map(row).collect(),
        rounds: json!({"samples": samples, "summary": summaries}),
    })
}

/// Measures each path once.
fn measure_row(args: &DatapathBenchArgs, testbed: &Testbed<'_>, row: Row, round: u32) -> Result<Sample> {
    let metric = row.metric;
    let title = row.title();
    let unit = row.metric.title_and_unit().1;
    let [flannel, rust, hosts] = testbed.paths(row.route);
    let before = testbed.packets()?;
    not_interrupted()?;
    let figures = measure(args, metric, [("flannel", flannel), ("rust", rust), ("hosts", hosts)], round)
        .with_context(|| format!("round {round}, {title}"))?;
    if matches!(metric, Metric::Connect | Metric::Connect1000 | Metric::Nginx) {
        testbed.flush_conntrack()?;
    }
    let after = testbed.packets()?;
    let [fast_path, slow_path] = [after[0] - before[0], after[1] - before[1]];
    let share = (fast_path + slow_path > 0.0).then(|| fast_path / (fast_path + slow_path));
    let [flannel, rust, hosts] = figures;
    eprintln!(
        "round {round} of {}, {title}: flannel {flannel:.2}, rust {rust:.2}, hosts {hosts:.2} {unit}",
        args.rounds
    );
    Ok(Sample { round, row, flannel, rust, hosts, share })
}

/// Measures `metric` on each path, and returns the results in the metric's unit.
fn measure(
    args: &DatapathBenchArgs,
    metric: Metric,
    paths: [(&str, Path<'_>); 3],
    round: u32,
) -> Result<[f64; 3]> {
    let duration = args.seconds;
    let whole_seconds = args.seconds.as_secs().max(1);
    // The sender's CPU time does not include the user-space data path, so use wall-clock time in that mode.
    let clock = if args.workers { ClockId::CLOCK_MONOTONIC } else { ClockId::CLOCK_THREAD_CPUTIME_ID };
    let cost = |exchange, duration| cost::microseconds(paths, exchange, clock, duration);
    let on_each_path = |run: &dyn Fn(Path<'_>) -> Result<f64>| {
        let mut figures = [0.0; 3];
        // Alternate the order, because one measurement can affect the next. flannel always runs in the
        // middle, next to both paths that are compared with it.
        for n in if round % 2 == 1 { [1, 0, 2] } else { [2, 0, 1] } {
            not_interrupted()?;
            figures[n] = run(paths[n].1).context(paths[n].0.to_owned())?;
        }
        Ok(figures)
    };
    // redis-benchmark has no duration option, so estimate how many requests fit into the time.
    let redis = |clients, requests_per_ms| {
        on_each_path(&|path| {
            Ok(traffic::redis_get(path, clients, duration.as_millis() * requests_per_ms)? / 1e3)
        })
    };
    let tcp = |streams| on_each_path(&|path| traffic::tcp(path, streams, whole_seconds));
    match metric {
        Metric::Redis1 => redis(1, 15),
        Metric::Redis50 => redis(50, 50),
        Metric::Tcp1 | Metric::Jumbo1 => tcp(1),
        Metric::Tcp4 | Metric::Jumbo4 => tcp(4),
        Metric::Tcp16 => tcp(16),
        Metric::Nginx => on_each_path(&|path| Ok(traffic::nginx(path, duration.as_millis() * 10)? / 1e3)),
        Metric::Ping => on_each_path(&traffic::flood_ping_us),
        Metric::Pingpong => cost(Exchange::RoundTrip, duration),
        Metric::Udp64 => cost(Exchange::Datagram { bytes: 64, flows: 1 }, duration),
        Metric::Udp1400 => cost(Exchange::Datagram { bytes: 1400, flows: 1 }, duration),
        Metric::Bulk => cost(Exchange::Bulk, duration),
        Metric::Connect => cost(Exchange::Connection { response_bytes: 64 }, duration),
        Metric::Connect1000 => cost(Exchange::Connection { response_bytes: 1000 }, duration),
        // Each flow is revalidated through the slow path once a second. Measure whole seconds to include that
        // cost.
        Metric::Flows => {
            cost(Exchange::Datagram { bytes: 64, flows: 1000 }, Duration::from_secs(whole_seconds))
        }
    }
}

fn method(args: &DatapathBenchArgs) -> Vec<String> {
    let DatapathBenchArgs { rounds, seconds, backend, .. } = args;
    let packets = if args.whole { "are not segmented" } else { "are segmented to the MTU" };
    let capabilities = if args.root { "all" } else { "the packaged service's" };
    let (workers, time) = if args.workers { (", user-space data path", "elapsed") } else { ("", "CPU") };
    vec![
        format!("hosts with Docker's rules are namespaces on one machine; {backend}; packets {packets}"),
        format!("rust: overlayd {} with {capabilities} capabilities{workers}", args.flags().join(" ")),
        format!("cost: {time} time of one thread that runs both client and server"),
        format!(
            "speedup over flannel's set-up: median and range of {rounds} rounds, {seconds:?} per path and \
             round"
        ),
    ]
}

fn row(summary: &Summary) -> Vec<String> {
    let unit = summary.row.metric.title_and_unit().1;
    vec![
        summary.row.title(),
        format!("{:.2}", summary.flannel),
        unit.to_owned(),
        summary.rust.to_string(),
        summary.share.map_or_else(|| "-".to_owned(), |share| format!("{:.1}%", share * 100.0)),
        summary.hosts.to_string(),
    ]
}
