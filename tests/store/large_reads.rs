//! Tests that large reads do not keep a store member from serving other clients and its peers.

use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use weft_tests::cluster::Cluster;
use weft_tests::http::{self, Request};
use weft_tests::large_responses::{self, DIRECTORY_MIB, MIB};
use weft_tests::process::{CPU_TICK, Process};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::TIMEOUT;

const READERS: usize = 12;

fn read_directory(endpoint: MemberEndpoint<'_>) -> Result<()> {
    let request = Request { target: "/v2/keys/d?recursive=true", ..Request::default() };
    let reply = http::send(endpoint.ns, endpoint.address, &request, TIMEOUT)?;
    let is_complete = reply.status == 200 && reply.body.len() > DIRECTORY_MIB * MIB;
    ensure!(is_complete, "status {}, {} bytes: {:.200}", reply.status, reply.body.len(), reply.text());
    Ok(())
}

/// Returns the CPU time of the threads that serve peer connections, and the CPU time of the whole process.
fn cpu_times(member: &Process) -> Result<(Duration, Duration)> {
    let mut ticks = Vec::new();
    for task in std::fs::read_dir(format!("/proc/{}/task", member.pid()))? {
        // The thread may have just exited.
        let stat = std::fs::read_to_string(task?.path().join("stat")).unwrap_or_default();
        let Some((_, fields)) = stat.split_once(" (peers) ") else { continue };
        // These fields are `utime` and `stime`: see proc(5).
        for field in fields.split(' ').skip(11).take(2) {
            ticks.push(field.parse::<u32>()?);
        }
    }
    ensure!(!ticks.is_empty(), "no thread is called `peers`");
    Ok((CPU_TICK * ticks.iter().sum::<u32>(), member.cpu_time()?))
}

/// On the peer threads, large responses would delay heartbeats and cost the leader its leadership. In a
/// single-member cluster those threads have no other work, so they must stay nearly idle.
#[test]
fn large_reads_do_not_run_on_the_peer_threads() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let value = "v".repeat(MIB);
    for n in 0..DIRECTORY_MIB {
        endpoint.set(&format!("/d/{n}"), &value)?;
    }
    let before = cpu_times(cluster.members[0].process()?)?;
    thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS).map(|_| scope.spawn(|| read_directory(endpoint))).collect();
        while readers.iter().any(|reader| !reader.is_finished()) {
            endpoint.set("/small", "v")?;
        }
        readers.into_iter().try_for_each(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?)
    })?;
    let after = cpu_times(cluster.members[0].process()?)?;
    let peer_time = after.0.saturating_sub(before.0);
    let total_time = after.1.saturating_sub(before.1);
    ensure!(
        peer_time < total_time / 10,
        "the peer threads used {peer_time:?} of the member's {total_time:?} of CPU time"
    );
    Ok(())
}

#[test]
#[ignore = "slow: tests/run"]
fn large_json_responses_are_complete_and_do_not_block_other_clients() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    large_responses::measure_concurrent_reads(cluster.members[0].endpoint()).map(drop)
}
