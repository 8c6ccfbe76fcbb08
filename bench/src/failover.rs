//! The `failover` benchmark. It compares what clients of Weft and of etcd notice when a member fails.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde::Serialize;
use serde_json::json;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::Fabric;
use weft_tests::faults::{FaultInjector, InjectedFault};
use weft_tests::rng::Rng;
use weft_tests::steady_writes::SteadyWrites;
use weft_tests::tutorial::make_certificates;
use weft_tests::wait::TIMEOUT;

use crate::report::{BenchMachine, BenchReport, median};

/// Options of the `failover` benchmark.
#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Number of rounds. The table shows the median pause, and the failed writes of all rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// The etcd binary to compare with, instead of the installed one.
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy)]
enum Incident {
    OfLeader(InjectedFault),
    /// SIGTERM of a follower that has clients.
    StopFollower,
}

const INCIDENTS: [(&str, Incident); 4] = [
    ("kill -9 of the leader", Incident::OfLeader(InjectedFault::KillLeader)),
    ("the leader is unreachable", Incident::OfLeader(InjectedFault::CutLeader)),
    ("the leader can send but not receive", Incident::OfLeader(InjectedFault::BlockLeaderPort)),
    ("SIGTERM of the client's own member", Incident::StopFollower),
];

#[derive(Debug, Serialize)]
struct Measurement {
    pause_s: f64,
    failed_writes: usize,
}

/// Runs all rounds.
///
/// # Errors
/// Fails if not run as root, or if a write is lost or applied twice.
pub(crate) fn run(args: &FailoverArgs) -> Result<BenchReport> {
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut rows = Vec::new();
    let mut rounds = Vec::new();
    for (name, incident) in INCIDENTS {
        let mut weft = Vec::new();
        let mut etcd = Vec::new();
        for _ in 0..args.rounds {
            weft.push(measure(Server::Weft, None, incident, certs.path())?);
            etcd.push(measure(Server::Debian, args.etcd.as_deref(), incident, certs.path())?);
        }
        let pause = |side: &[Measurement]| median(side.iter().map(|round| round.pause_s));
        let failed = |side: &[Measurement]| side.iter().map(|round| round.failed_writes).sum::<usize>();
        rows.push(vec![
            name.to_owned(),
            format!("{:.2}", pause(&weft)),
            format!("{:.2}", pause(&etcd)),
            format!("{:.1}", pause(&etcd) / pause(&weft)),
            failed(&weft).to_string(),
            failed(&etcd).to_string(),
        ]);
        rounds.push(json!({"incident": name, "weft": weft, "etcd": etcd}));
    }
    let columns = [
        "",
        "pause of Weft, s",
        "pause of etcd, s",
        "times shorter",
        "failed writes of Weft",
        "failed writes of etcd",
    ];
    Ok(BenchReport {
        method: vec![
            format!(
                "three members with TLS, 50 writes a second through each follower, {} rounds",
                args.rounds
            ),
            "after SIGTERM, only writes that were applied but not acknowledged count as failed".to_owned(),
        ],
        machine: BenchMachine::with_any_build(),
        columns: columns.map(str::to_owned).to_vec(),
        rows,
        rounds: json!(rounds),
    })
}

fn measure(server: Server, program: Option<&Path>, incident: Incident, certs: &Path) -> Result<Measurement> {
    let fabric = Fabric::tutorial()?;
    let mut cluster = Cluster::on_fabric(&fabric, server, certs)?;
    if let Some(program) = program {
        cluster.members.iter_mut().for_each(|member| member.set_program(program.to_owned()));
    }
    cluster.start()?;
    let leader = cluster.wait_leader(&[0, 1, 2])?;
    let followers = [1, 2].map(|offset| (leader + offset) % 3);
    let endpoints = followers.map(|n| cluster.members[n].endpoint());
    let writes = SteadyWrites::default();
    writes.during(&endpoints, || {
        writes.wait_more(100)?;
        match incident {
            Incident::OfLeader(fault) => FaultInjector { fabric: &fabric, cluster: &mut cluster }.inject_at(
                leader,
                fault,
                &mut Rng::new(1),
                |_| writes.wait_more(50),
            ),
            Incident::StopFollower => {
                cluster.members[followers[1]].process()?.terminate(TIMEOUT)?;
                writes.wait_more(10)
            }
        }
    })?;
    let summary = writes.check(&endpoints[0])?;
    let failed_writes = match incident {
        Incident::OfLeader(_) => summary.errors.len(),
        Incident::StopFollower => summary.failed_but_applied,
    };
    Ok(Measurement { pause_s: summary.pause.as_secs_f64(), failed_writes })
}
