//! The `failover` benchmark. It compares what clients of Weft and of etcd notice when a member fails.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde::Serialize;
use serde_json::json;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::Fabric;
use weft_tests::steady_writes::SteadyWrites;
use weft_tests::tutorial::make_certificates;
use weft_tests::wait::TIMEOUT;

use crate::any_store::{self, ANY_SERVER};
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
    KillLeader,
    CutLeader,
    BlockLeaderPort,
    /// SIGTERM of a follower that has clients.
    StopFollower,
}

const INCIDENTS: [(&str, Incident); 4] = [
    ("kill -9 of the leader", Incident::KillLeader),
    ("the leader is unreachable", Incident::CutLeader),
    ("the leader can send but not receive", Incident::BlockLeaderPort),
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
    let weft_program = Server::Weft.program()?;
    let etcd_program = args.etcd.clone().map_or_else(|| Server::Debian.program(), Ok)?;

    let mut rows = Vec::new();
    let mut rounds = Vec::new();
    for (name, incident) in INCIDENTS {
        let mut weft = Vec::new();
        let mut etcd = Vec::new();
        for _ in 0..args.rounds {
            weft.push(measure(&weft_program, incident, certs.path())?);
            etcd.push(measure(&etcd_program, incident, certs.path())?);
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

fn measure(program: &Path, incident: Incident, certs: &Path) -> Result<Measurement> {
    let fabric = Fabric::tutorial()?;
    let mut cluster = Cluster::on_fabric(&fabric, ANY_SERVER, certs)?;
    // etcd lacks this flag, and the clients use the port without TLS.
    cluster.members.iter_mut().for_each(|member| member.remove_flag("--allow-clients-without-cert"));
    let leader = any_store::start(&mut cluster, program)?;
    let followers = [1, 2].map(|offset| (leader + offset) % 3);
    let endpoints = followers.map(|n| cluster.members[n].endpoint());

    let writes = SteadyWrites::default();
    writes.during(&endpoints, || {
        writes.wait_more(100)?;
        match incident {
            Incident::KillLeader => cluster.members[leader].kill9()?,
            Incident::CutLeader => fabric.partition(&followers.map(|follower| (leader, follower)))?,
            Incident::BlockLeaderPort => fabric.drop_input(leader, "tcp dport 2380")?,
            Incident::StopFollower => {
                cluster.members[followers[1]].process()?.terminate(TIMEOUT)?;
                return writes.wait_more(10);
            }
        }
        writes.wait_more(50)?;

        // The return of the old leader is part of the incident.
        fabric.heal_partitions()?;
        if matches!(incident, Incident::KillLeader) {
            cluster.members[leader].start()?;
        }
        cluster.wait_healthy()
    })?;

    let summary = writes.check(&endpoints[0])?;
    let failed_writes = match incident {
        Incident::StopFollower => summary.failed_but_applied,
        Incident::KillLeader | Incident::CutLeader | Incident::BlockLeaderPort => summary.errors.len(),
    };
    Ok(Measurement { pause_s: summary.pause.as_secs_f64(), failed_writes })
}
