//! The `workloads` benchmark. It compares the store with etcd on many kinds of requests, with mutual TLS.
//! Both clusters run at the same time, and take turns in each round.

#![expect(clippy::disallowed_methods, reason = "measures real time")]

mod commands;
mod leases;
mod reads;
mod side;
mod v2;
mod writes;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde_json::json;
use weft_tests::{pki, process};

use crate::report::{BenchMachine, BenchReport, median};
use side::{Programs, Sample, Side};

/// Options of the `workloads` benchmark.
#[derive(Debug, Args)]
pub(crate) struct WorkloadsArgs {
    /// The directory that has the rivals: etcd, etcdctl, etcdutl and cfssl.
    #[arg(long, value_name = "DIR")]
    rivals: PathBuf,
    /// The etcd 3.2 to 3.5 for the v2 API. Defaults to Debian's.
    #[arg(long, value_name = "PROGRAM")]
    v2_etcd: Option<PathBuf>,
    /// Measure only the workloads whose names contain one of these texts, separated by semicolons.
    #[arg(long, value_delimiter = ';')]
    only: Vec<String>,
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// Length of one measurement in milliseconds.
    #[arg(long, default_value_t = 700, value_parser = clap::value_parser!(u64).range(10..=60_000))]
    milliseconds: u64,
}

/// The name of a workload, and the function that measures it once.
type Workload = (&'static str, fn(&mut Side) -> Result<Sample>);

/// Workloads that share a pair of clusters.
struct Group {
    needs_v2: bool,
    /// Writes the data that the workloads need.
    fill: fn(&mut Side) -> Result<()>,
    workloads: &'static [Workload],
}

const GROUPS: [Group; 6] =
    [leases::GROUP, writes::GROUP, reads::SMALL_GROUP, reads::LARGE_GROUP, v2::GROUP, commands::GROUP];

/// The samples of one workload: for each round, ours and then the rival's.
struct Measured {
    name: &'static str,
    rounds: Vec<[Sample; 2]>,
}

/// Runs the whole comparison.
///
/// # Errors
/// Fails if a program is missing, a cluster does not start, or a request fails.
pub(crate) fn run(args: &WorkloadsArgs) -> Result<BenchReport> {
    process::raise_file_limit()?;
    let dir = tempfile::tempdir()?;
    pki::init(dir.path(), "--hosts 127.0.0.1 --out .")?;

    let mut measured = Vec::new();
    let mut memory = Vec::new();
    for group in GROUPS {
        let is_selected =
            |name: &str| args.only.is_empty() || args.only.iter().any(|part| name.contains(part));
        let workloads: Vec<&Workload> =
            group.workloads.iter().filter(|(name, _)| is_selected(name)).collect();
        let Some((first, _)) = workloads.first() else { continue };

        let start = |programs: Programs| {
            let mut side = Side::start(programs, dir.path(), Duration::from_millis(args.milliseconds))?;
            (group.fill)(&mut side).context("writing the data").map(|()| side)
        };
        let rival = Programs::rival(&args.rivals, group.needs_v2.then_some(args.v2_etcd.as_deref()))?;
        let mut sides = [start(Programs::ours(dir.path())?)?, start(rival)?];
        for (name, workload) in &workloads {
            eprintln!("{name}");
            let [ours, rival] = &mut sides;
            let round = |_| Ok([workload(ours).context("ours")?, workload(rival).context("the rival")?]);
            let rounds = (0..args.rounds).map(round).collect::<Result<_>>().context(*name)?;
            measured.push(Measured { name, rounds });
        }

        let [ours, rival] = sides.map(|mut side| side.peak_mib());
        let (ours, rival) = (ours?, rival?);
        let name = format!("Peak memory of a member, in the group of \"{first}\"");
        memory.push(vec![
            name,
            format!("{ours:.0} MiB"),
            format!("{rival:.0} MiB"),
            format!("{:.2}", ours / rival),
        ]);
    }
    ensure!(!measured.is_empty(), "--only: no workload has such a name");

    let rounds =
        measured.iter().map(|Measured { name, rounds }| json!({ "workload": name, "rounds": rounds }));
    Ok(BenchReport {
        method: vec![
            format!(
                "three members each on loopback with mutual TLS (RSA 2048); {} rounds of {} ms, medians",
                args.rounds, args.milliseconds
            ),
            "a speed or CPU ratio above 1 means that Weft is better".to_owned(),
            "CPU time is that of all members, or of the command, for one operation".to_owned(),
        ],
        machine: BenchMachine::current(),
        columns: ["", "ours", "rival", "ratio", "CPU ratio", "our CPU time"].map(str::to_owned).to_vec(),
        rows: measured.iter().map(row).chain(memory).collect(),
        rounds: rounds.collect(),
    })
}

fn row(Measured { name, rounds }: &Measured) -> Vec<String> {
    let speed = |side: usize| match median(rounds.iter().map(|round| round[side].per_second)) {
        per_second if per_second < 100.0 => format!("{:.1} ms", 1000.0 / per_second),
        per_second => format!("{per_second:.0}/s"),
    };
    vec![
        (*name).to_owned(),
        speed(0),
        speed(1),
        format!("{:.2}", median(rounds.iter().map(|[ours, rival]| ours.per_second / rival.per_second))),
        format!("{:.2}", median(rounds.iter().map(|[ours, rival]| rival.cpu_us / ours.cpu_us))),
        format!("{:.0} us", median(rounds.iter().map(|[ours, _]| ours.cpu_us))),
    ]
}
