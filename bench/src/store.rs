//! The `store` benchmark. It compares a three-member Weft cluster with a three-member cluster of etcd, or
//! of another build of the store (the "rival"). The two clusters run alternately under the same load.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::time::ClockId;
use serde_json::json;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::{command, programs};

use crate::any_store::{self, ANY_SERVER};
use crate::api_server::{self, OBJECT_BYTES, OBJECTS, PAGE};
use crate::load::{self, KEYS, LoadOperation, LoadResult, VALUE_BYTES};
use crate::load_v3;
use crate::report::{BenchMachine, BenchReport, median};

const ENABLE_V2: &str = "--enable-v2=true";
const WARM_UP: Duration = Duration::from_millis(500);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const OPERATIONS: [(LoadOperation, &str); 7] = [
    (LoadOperation::Put, "put"),
    (LoadOperation::Get, "get"),
    (LoadOperation::QuorumGet, "quorum get"),
    (LoadOperation::Watch, "put to watch"),
    (LoadOperation::Update, "guarded update"),
    (LoadOperation::List, "page of a list"),
    (LoadOperation::Keys, "page of keys alone"),
];

const PEAK: &str = "at its peak";
const END: &str = "at the end of the load";
const IDLE: &str = "after the clients have gone";
const MEMORY_SAMPLE_POINTS: [&str; 3] = [PEAK, END, IDLE];

/// Options of the `store` benchmark.
#[derive(Debug, Args)]
pub(crate) struct StoreBenchArgs {
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// Length of one measurement in seconds, after half a second of warming up.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// The API to load.
    #[arg(long, value_enum, default_value_t = StoreLoad::V2)]
    api: StoreLoad,
    /// The etcd binary to compare with. Defaults to Debian's. The v2 API needs etcd 3.4 or 3.5.
    #[arg(long, value_name = "PROGRAM", value_parser = program, conflicts_with = "rival")]
    etcd: Option<PathBuf>,
    /// Numbers of connections (v2) or clients (v3) to measure at.
    #[arg(long, default_values_t = [1, 64], value_delimiter = ',', value_parser = connections)]
    connections: Vec<usize>,
    /// Measure only these operations, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<LoadOperation>,
    /// Compare with another build of `store` instead of etcd.
    #[arg(long, value_name = "PROGRAM", value_parser = program)]
    rival: Option<PathBuf>,
    /// Simulate slow disks by adding this delay to each fsync. Needs strace.
    #[arg(long, value_name = "MILLISECONDS", value_parser = clap::value_parser!(u32).range(1..=1000))]
    sync_ms: Option<u32>,
    /// Also measure memory usage this many seconds after the clients disconnect.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    idle: Option<u64>,
}

/// The kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum StoreLoad {
    /// The v2 API, over HTTP/1.1.
    V2,
    /// The v3 API, over gRPC.
    V3,
    /// The gRPC workload of Kubernetes API servers.
    Kubernetes,
}

/// A function that writes the keys for a given number of clients.
type Fill = fn(&[SocketAddr], usize) -> Result<()>;
/// A function that measures an operation with a given number of clients, after a warm-up.
type MeasureLoad = fn(&[SocketAddr], LoadOperation, usize, Duration, Duration) -> Result<LoadResult>;

impl StoreLoad {
    fn load(self) -> (Fill, MeasureLoad) {
        match self {
            StoreLoad::V2 => (load::fill, load::run),
            StoreLoad::V3 => (load_v3::fill, load_v3::run),
            StoreLoad::Kubernetes => (api_server::fill, api_server::run),
        }
    }

    fn supports(self, operation: LoadOperation) -> bool {
        match operation {
            LoadOperation::Put | LoadOperation::Get | LoadOperation::QuorumGet => {
                self != StoreLoad::Kubernetes
            }
            LoadOperation::Watch => self == StoreLoad::V3,
            LoadOperation::Update | LoadOperation::List | LoadOperation::Keys => {
                self == StoreLoad::Kubernetes
            }
        }
    }

    fn method(self) -> String {
        match self {
            StoreLoad::V2 | StoreLoad::V3 => format!(
                "connections are spread across all members, the leader first (so 1 connection is to the \
                 leader); {KEYS} keys per connection, values of {VALUE_BYTES} bytes, closed loop"
            ),
            StoreLoad::Kubernetes => format!(
                "the clients share one connection to each member, which also watches all {OBJECTS} objects \
                 of {OBJECT_BYTES} bytes with their previous values; pages of {PAGE}, closed loop"
            ),
        }
    }
}

impl StoreBenchArgs {
    /// Returns the two clusters to compare, with this build first.
    fn sides(&self) -> [ComparedCluster; 2] {
        let ours = ComparedCluster { name: "ours", server: Server::Weft, program: None };
        let rival = match &self.rival {
            None => ComparedCluster { name: "etcd", server: Server::Debian, program: self.etcd.clone() },
            Some(path) => {
                ComparedCluster { name: "rival", server: Server::Weft, program: Some(path.clone()) }
            }
        };
        [ours, rival]
    }

    fn operations(&self) -> impl Iterator<Item = (LoadOperation, &'static str)> + '_ {
        OPERATIONS.into_iter().filter(|(operation, _)| match self.only.as_slice() {
            [] => self.api.supports(*operation),
            only => only.contains(operation),
        })
    }
}

/// One of the two clusters that are compared.
struct ComparedCluster {
    name: &'static str,
    server: Server,
    /// The binary to run instead of the server's default one.
    program: Option<PathBuf>,
}

fn connections(text: &str) -> Result<usize> {
    text.parse().ok().filter(|n| (1..=1024).contains(n)).context("expected a number from 1 to 1024")
}

/// Checks the program's path before the first round starts.
fn program(path: &str) -> Result<PathBuf> {
    Some(PathBuf::from(path)).filter(|path| path.is_file()).context("there is no such program")
}

/// Writes a wrapper script in `dir` that runs `program` under strace and delays each sync by `ms`
/// milliseconds.
fn with_slow_syncs(program: &Path, ms: u32, dir: &Path) -> Result<PathBuf> {
    let strace = programs::tool("strace")?;
    let script = dir.join("slow");
    // With -D, the program keeps the script's process ID and strace runs as a grandchild.
    let text = format!(
        "#!/bin/sh\nexec {} -DDD -f -qq --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync \\\n  -e \
         inject=fsync,fdatasync:delay_exit={} {} \"$@\"\n",
        strace.display(),
        ms * 1000,
        program.display()
    );
    std::fs::write(&script, text)?;
    std::fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    Ok(script)
}

/// One measurement of one cluster.
#[derive(Debug)]
struct StoreMeasurement {
    round: u32,
    side: &'static str,
    operation: &'static str,
    connections: usize,
    outcome: LoadResult,
    /// The CPU time of all members per request, including the warm-up, in microseconds.
    cpu_us: f64,
    /// The CPU time of the load generator per request, in microseconds.
    generator_us: f64,
}

/// Resident memory of one member in a round.
#[derive(Debug)]
struct MemorySample {
    round: u32,
    side: &'static str,
    /// One of [`MEMORY_SAMPLE_POINTS`].
    when: &'static str,
    kib: f64,
}

/// Runs the whole comparison.
///
/// # Errors
/// Fails if a binary is missing, a cluster does not start, or a request fails.
pub(crate) fn run(args: &StoreBenchArgs) -> Result<BenchReport> {
    let is_possible = args.only.iter().all(|operation| args.api.supports(*operation));
    ensure!(
        is_possible,
        "--only: watch needs --api v3; update, list and keys need --api kubernetes, which supports no other \
         operations"
    );
    let sides = args.sides();
    let mut measured = Vec::new();
    let mut resident = Vec::new();
    for round in 1..=args.rounds {
        for side in &sides {
            eprintln!("round {round} of {}: {}", args.rounds, side.name);
            measure_cluster(args, round, side, &mut measured, &mut resident)
                .with_context(|| format!("round {round}, {}", side.name))?;
        }
    }
    let rival = if let Some(path) = &args.rival {
        format!("rival: {}, another build of the store", path.display())
    } else {
        let etcd = args.etcd.clone().map_or_else(|| Server::Debian.program(), Ok)?;
        let version = command::run(Command::new(etcd).arg("--version"))?.stdout;
        let version = version.lines().next().unwrap_or_default();
        let flags = if args.api == StoreLoad::V2 { ENABLE_V2 } else { "its defaults" };
        format!("rival: {version} with {flags}")
    };
    Ok(BenchReport {
        method: vec![
            format!(
                "three members each on loopback without TLS, alternating, on fresh data; {} rounds of {} \
                 s, medians",
                args.rounds, args.seconds
            ),
            rival,
            args.api.method(),
            args.sync_ms.map_or_else(
                || {
                    "cpu is the CPU time of all three members per request; load is the CPU time of the \
                     load generator"
                        .to_owned()
                },
                |ms| format!("each sync is delayed by {ms} ms; cpu is not meaningful under strace"),
            ),
        ],
        machine: BenchMachine::current(),
        columns: columns(&sides),
        rows: rows(args, &sides, &measured, &resident),
        rounds: rounds(&measured, &resident),
    })
}

/// Starts one cluster on fresh data, runs all measurements, and stops it.
fn measure_cluster(
    args: &StoreBenchArgs,
    round: u32,
    side: &ComparedCluster,
    measured: &mut Vec<StoreMeasurement>,
    resident: &mut Vec<MemorySample>,
) -> Result<()> {
    let mut cluster = Cluster::on_loopback(ANY_SERVER, 3)?;
    if side.server == Server::Debian && args.api == StoreLoad::V2 {
        cluster.members.iter_mut().for_each(|member| member.push_flag(ENABLE_V2));
    }

    let mut program = side.program.clone().map_or_else(|| side.server.program(), Ok)?;
    let dir = tempfile::tempdir()?;
    if let Some(ms) = args.sync_ms {
        program = with_slow_syncs(&program, ms, dir.path())?;
    }

    let leader = any_store::start(&mut cluster, &program)?;
    let targets: Vec<SocketAddr> =
        (0..3).map(|n| cluster.members[(leader + n) % 3].endpoint().address).collect();
    for &connections in &args.connections {
        let (fill, run) = args.api.load();
        fill(&targets, connections).context("writing the keys")?;
        for (operation, name) in args.operations() {
            let duration = Duration::from_secs(args.seconds);
            let before = cpu_time(&mut cluster)?;
            let own_before = own_cpu_time()?;
            let outcome = run(&targets, operation, connections, WARM_UP, duration)
                .with_context(|| format!("{name} at {connections} connections"))?;
            let requests = outcome.per_second * (WARM_UP + duration).as_secs_f64();
            let us_per_request = |busy: Duration| busy.as_secs_f64() * 1e6 / requests;
            measured.push(StoreMeasurement {
                round,
                side: side.name,
                operation: name,
                connections,
                outcome,
                cpu_us: us_per_request(cpu_time(&mut cluster)?.saturating_sub(before)),
                generator_us: us_per_request(own_cpu_time()?.saturating_sub(own_before)),
            });
        }
    }
    let mut record_memory = |when| {
        cluster.members.iter_mut().try_for_each(|member| {
            let process = member.process()?;
            let kib = if when == PEAK { process.peak_kib()? } else { process.resident_kib()? };
            resident.push(MemorySample { round, side: side.name, when, kib: u32::try_from(kib)?.into() });
            anyhow::Ok(())
        })
    };
    record_memory(END)?;
    record_memory(PEAK)?;
    if let Some(seconds) = args.idle {
        std::thread::sleep(Duration::from_secs(seconds));
        record_memory(IDLE)?;
    }
    if side.server == Server::Weft {
        // Stop the members gracefully, because an instrumented build writes its profile on exit (see
        // `packaging/build`).
        for member in &mut cluster.members {
            member.process()?.terminate(STOP_TIMEOUT)?;
        }
    }
    Ok(())
}

fn cpu_time(cluster: &mut Cluster) -> Result<Duration> {
    cluster.members.iter_mut().map(|member| member.process()?.cpu_time()).sum()
}

/// Returns the CPU time of this process, which generates the load.
fn own_cpu_time() -> Result<Duration> {
    Ok(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into())
}

fn columns([ours, rival]: &[ComparedCluster; 2]) -> Vec<String> {
    let mut columns = vec![String::new()];
    for what in ["/s", "p50", "p99", "cpu", "load"] {
        columns.extend([ours, rival].map(|side| format!("{} {what}", side.name)));
        if what == "/s" {
            columns.push("ratio".to_owned());
        }
    }
    columns
}

fn rows(
    args: &StoreBenchArgs,
    [ours, rival]: &[ComparedCluster; 2],
    measured: &[StoreMeasurement],
    resident: &[MemorySample],
) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (_, operation) in args.operations() {
        for &connections in &args.connections {
            let median_of = |side: &ComparedCluster, value: fn(&StoreMeasurement) -> f64| {
                let all = measured.iter().filter(|m| {
                    m.side == side.name && m.operation == operation && m.connections == connections
                });
                median(all.map(value))
            };
            let per_second: fn(&StoreMeasurement) -> f64 = |m| m.outcome.per_second;
            let mine = median_of(ours, per_second);
            let theirs = median_of(rival, per_second);
            let milliseconds = |side, value| format!("{:.2} ms", median_of(side, value) / 1000.0);
            rows.push(vec![
                format!("{operation}, {connections} connection{}", if connections == 1 { "" } else { "s" }),
                format!("{mine:.0}"),
                format!("{theirs:.0}"),
                format!("{:.2}", mine / theirs),
                milliseconds(ours, |m| m.outcome.p50_us),
                milliseconds(rival, |m| m.outcome.p50_us),
                milliseconds(ours, |m| m.outcome.p99_us),
                milliseconds(rival, |m| m.outcome.p99_us),
                format!("{:.0} us", median_of(ours, |m| m.cpu_us)),
                format!("{:.0} us", median_of(rival, |m| m.cpu_us)),
                format!("{:.0} us", median_of(ours, |m| m.generator_us)),
                format!("{:.0} us", median_of(rival, |m| m.generator_us)),
            ]);
        }
    }
    for when in MEMORY_SAMPLE_POINTS.into_iter().filter(|when| resident.iter().any(|r| r.when == *when)) {
        let median_mib = |side: &ComparedCluster| {
            median(resident.iter().filter(|r| r.side == side.name && r.when == when).map(|r| r.kib)) / 1024.0
        };
        let mine = median_mib(ours);
        let theirs = median_mib(rival);
        rows.push(vec![
            format!("resident memory of a member {when}"),
            format!("{mine:.1} MiB"),
            format!("{theirs:.1} MiB"),
            format!("{:.2}", mine / theirs),
        ]);
    }
    rows
}

fn rounds(measured: &[StoreMeasurement], resident: &[MemorySample]) -> serde_json::Value {
    let measured = measured.iter().map(|m| {
        json!({
            "round": m.round, "server": m.side, "operation": m.operation, "connections": m.connections,
            "per_second": m.outcome.per_second, "p50_us": m.outcome.p50_us, "p99_us": m.outcome.p99_us,
            "cpu_us": m.cpu_us, "generator_us": m.generator_us,
        })
    });
    let resident = resident
        .iter()
        .map(|r| json!({"round": r.round, "server": r.side, "when": r.when, "resident_kib": r.kib}));
    json!({ "load": measured.collect::<Vec<_>>(), "memory": resident.collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_path_must_be_an_existing_file() {
        assert!(program("/no/such/store").is_err() && program("/").is_err());
        assert!(program("/proc/self/exe").is_ok());
    }
}
