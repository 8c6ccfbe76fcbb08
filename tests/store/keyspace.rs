//! Tests the durability of the v3 keyspace when members are killed or stopped during writes, and when a
//! member falls behind the compacted log. `etcdctl` writes the keys and compares the members.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::etcdctl::Etcdctl;
use weft_tests::wait::{TIMEOUT, wait_for};

const ALL: [usize; 3] = [0, 1, 2];
/// The number of member restarts.
const ROUNDS: usize = 8;
const MIB: usize = 1 << 20;
/// The number of 1 MiB values. Together they exceed what the log retains for a member that is down.
const LARGE_VALUES: usize = 200;

/// Returns a member's client address in the format of `etcdctl`.
fn address(cluster: &Cluster<'_>, member: usize) -> String {
    cluster.members[member].endpoint().address.to_string()
}

/// Puts fifty keys in one transaction, which also deletes some keys of earlier rounds.
fn write(endpoints: &str, round: usize) -> Result<()> {
    let mut ops = String::from("\n");
    for key in 0..50 {
        let _ = writeln!(ops, "put key-{key:02} \"{round}-{}\"", "v".repeat(200));
    }
    // An empty line ends each section: the comparisons, the success operations and the failure operations.
    let _ = writeln!(ops, "del other-{} other-{}\n\n", round % 7, round % 7 + 2);
    wait_for("a transaction", TIMEOUT, || Etcdctl::at(endpoints).run_with_input(&["txn"], ops.as_bytes()))?;
    wait_for("a put", TIMEOUT, || {
        Etcdctl::at(endpoints).run(&["put", &format!("other-{}", round % 9), "1"])
    })?;
    Ok(())
}

/// Waits until all members have the same keyspace hash and revision.
fn wait_for_equal_hashes(cluster: &Cluster<'_>) -> Result<()> {
    wait_for("equal members", TIMEOUT, || {
        let mut hashes = Vec::new();
        for member in ALL {
            let answer = Etcdctl::at(address(cluster, member)).run(&["endpoint", "hashkv", "-w", "json"])?;
            let answer: serde_json::Value = serde_json::from_str(&answer)?;
            let hash = &answer[0]["HashKV"];
            hashes.push((hash["hash"].clone(), hash["header"]["revision"].clone()));
        }
        ensure!(hashes[0].0.is_number() && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        Ok(())
    })
}

fn disk_usage(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { disk_usage(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn members_keep_their_v3_keys() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    for member in &mut cluster.members {
        member.push_flag("--snapshot-count=100");
    }
    cluster.start()?;
    cluster.wait_leader(&ALL)?;
    let all_endpoints = ALL.map(|member| address(&cluster, member)).join(",");
    let stop = AtomicBool::new(false);
    let mut round = 0;
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                write(&all_endpoints, round)?;
                round += 1;
            }
            anyhow::Ok(())
        });
        let restart_result = (0..ROUNDS).try_for_each(|round| {
            let member = &mut cluster.members[round % 3];
            // The sleep only varies the timing of the kill. Any timing is valid.
            std::thread::sleep(Duration::from_millis(700 + 300 * (round as u64 % 4)));
            if round % 4 == 3 {
                member.process()?.terminate(TIMEOUT)?;
            } else {
                member.kill9()?;
            }
            member.start()?;
            member.wait_healthy(TIMEOUT)
        });
        stop.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| anyhow!("the writer has panicked"))??;
        restart_result
    })?;
    wait_for_equal_hashes(&cluster)?;
    // Kill all members at once, so that none can recover from another's memory.
    cluster.members.iter_mut().try_for_each(Member::kill9)?;
    cluster.start()?;
    wait_for_equal_hashes(&cluster)?;
    let found = Etcdctl::at(&all_endpoints).run(&["get", "key-49", "--print-value-only"])?;
    ensure!(found.starts_with(&format!("{}-v", round - 1)), "{found}, after {round} rounds");

    let leader = cluster.wait_leader(&ALL)?;
    let lagging = (leader + 1) % 3;
    cluster.members[lagging].kill9()?;
    let large = vec![b'v'; MIB];
    for key in 0..LARGE_VALUES {
        wait_for("a large value", TIMEOUT, || {
            Etcdctl::at(&all_endpoints).run_with_input(&["put", &format!("large-{key}")], &large)
        })?;
    }
    cluster.members[lagging].start()?;
    for round in 0..20 {
        write(&address(&cluster, leader), round)?;
    }
    cluster.members[lagging].process()?.wait_for_log("installing a snapshot from the leader", TIMEOUT)?;
    cluster.members[lagging].wait_healthy(TIMEOUT)?;
    wait_for_equal_hashes(&cluster)?;
    cluster.members[lagging].kill9()?;
    cluster.members[lagging].start()?;
    wait_for_equal_hashes(&cluster)?;

    // Compaction and defragmentation must free the space of deleted keys.
    let dir = cluster.members[lagging].data_dir.join("member/keyspace");
    ensure!(disk_usage(&dir)? > (LARGE_VALUES * MIB) as u64);
    Etcdctl::at(&all_endpoints).run(&["del", "large-", "--prefix"])?;
    let status = Etcdctl::at(address(&cluster, leader)).run(&["get", "key-01", "-w", "json"])?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    Etcdctl::at(&all_endpoints).run(&["compact", &status["header"]["revision"].to_string()])?;
    wait_for("free space", TIMEOUT, || {
        Etcdctl::at(address(&cluster, lagging)).run(&["defrag"])?;
        let used = disk_usage(&dir)?;
        ensure!(used < 4 * MIB as u64, "{used} bytes are used");
        Ok(())
    })?;
    wait_for_equal_hashes(&cluster)
}
