//! Tests Raft snapshots. A member that has fallen behind the compacted log must receive the whole state while
//! the others keep serving. Also tests that disk and memory usage stay bounded with large values.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::ports::free_addresses;
use weft_tests::relay::Relay;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::metrics::metrics;

const MIB: usize = 1 << 20;
/// The number of bytes that the relay forwards before it blocks. This is well above the part of the snapshot
/// that must survive a restart, and well below the total.
const RELAY_LIMIT_BYTES: usize = 24 * MIB;
/// The number of writes that the leader must accept during a snapshot transfer.
const WRITES_DURING_TRANSFER: usize = 50;
/// The number of 1 MiB values that the test of disk and memory usage writes.
const WRITES: u64 = 460;
/// The limit for the log: 320 MiB of entries, and 128 MiB of files that are not reclaimed yet.
const LOG_MIB: u64 = 448;
/// The limit for the data directory: the log, and a checkpoint of six times the keys and the history.
const DISK_MIB: u64 = LOG_MIB + 6 * (4 + 64);
/// The limit for memory: the history, 64 MiB of entries in flight, and what the allocator retains.
const MEMORY_MIB: u64 = 500;

/// Three members with a short log and a large state. One member is down and needs a snapshot.
struct SnapshotFixture {
    cluster: Cluster<'static>,
    leader: usize,
    lagging: usize,
}

/// The number of keys that make up the bulk of the state.
const KEYS: usize = 300;
const VALUE_BYTES: usize = 200 << 10;

impl SnapshotFixture {
    /// Starts the cluster, kills one member, and writes more than the log retains.
    fn with_lagging_member() -> Result<SnapshotFixture> {
        let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
        for member in &mut cluster.members {
            member.push_flag("--snapshot-count=100");
        }
        // Keep the leader fixed, because a new leader would send a different snapshot.
        cluster.start_with_stable_leader()?;
        // Member 0 has the short election timeout, but cannot win an election with its stale log.
        let lagging = 0;
        let leader = 2;
        cluster.members[lagging].kill9()?;
        // The old leader would keep its log for a member that it has just heard from.
        cluster.move_leader(leader, &[1, 2])?;
        let mut fixture = SnapshotFixture { cluster, leader, lagging };
        fixture.write_bulk()?;
        // After this compaction, even the entries retained for slow followers do not reach back to the
        // lagging member.
        let log = fixture.cluster.members[fixture.leader]
            .process()?
            .wait_for_log("compacted the raft log", TIMEOUT)?;
        ensure!(log.contains("compacted"), "{log}");
        Ok(fixture)
    }

    fn write_bulk(&self) -> Result<()> {
        let endpoint = self.cluster.members[self.leader].endpoint();
        for key in 0..2 * KEYS {
            endpoint.set(&format!("/bulk/{}", key % KEYS), &value(key))?;
        }
        Ok(())
    }

    /// Asserts that a member's local state has all bulk keys.
    fn assert_has_all_keys(&self, member: usize) -> Result<()> {
        let endpoint = self.cluster.members[member].endpoint();
        for key in KEYS..2 * KEYS {
            let found = endpoint.value(&format!("/bulk/{}", key % KEYS), false)?;
            ensure!(found == value(key), "key {key}: {} bytes", found.len());
        }
        Ok(())
    }

    /// Starts the lagging member behind a relay, which blocks after [`RELAY_LIMIT_BYTES`] from the other
    /// members until it is opened.
    fn start_behind_relay(&mut self) -> Result<Relay> {
        let member = &mut self.cluster.members[self.lagging];
        let url = member.flag("initial-advertise-peer-urls").context("--initial-advertise-peer-urls")?;
        let advertised_address: SocketAddr = url.trim_start_matches("http://").parse()?;
        let [listen_address] = free_addresses()?;
        member.set_flag("listen-peer-urls", &format!("http://{listen_address}"))?;
        let relay = Relay::start(advertised_address, listen_address, RELAY_LIMIT_BYTES)?;
        member.start()?;
        Ok(relay)
    }

    /// Returns the path of the lagging member's incoming snapshot. Fails unless more than `bytes` have
    /// arrived.
    fn part_of_snapshot(&self, bytes: u64) -> Result<PathBuf> {
        let dir = self.cluster.members[self.lagging].data_dir.join("member/snap-in");
        for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
            let entry = entry?;
            if entry.metadata()?.len() > bytes {
                return Ok(entry.path());
            }
        }
        Err(anyhow!("less than {bytes} bytes have arrived in {}", dir.display()))
    }
}

fn value(key: usize) -> String {
    format!("{key:08}{}", "v".repeat(VALUE_BYTES - 8))
}

/// Resets a member's peak memory usage, and returns the new value in KiB.
fn reset_peak(member: &mut Member<'_>) -> Result<u64> {
    let process = member.process()?;
    // Writing 5 resets the peak resident set size: see proc(5).
    std::fs::write(format!("/proc/{}/clear_refs", process.pid()), "5")?;
    process.peak_kib()
}

/// Waits until the member has written all earlier changes to its checkpoint, which also uses memory. This
/// takes three rounds of the checkpoint thread: one may be in progress, the next has all changes and may
/// replace the checkpoint, and the third shows that this is done.
fn wait_for_checkpoint(endpoint: &MemberEndpoint<'_>) -> Result<()> {
    let rounds = || {
        let name = "etcd_disk_backend_commit_duration_seconds_count";
        metrics(endpoint)?.get(name).copied().context(name)
    };
    let before = rounds()?;
    wait_for("three rounds of the checkpoint thread", TIMEOUT, || {
        ensure!(rounds()? >= before + 3.0, "not yet");
        Ok(())
    })
}

/// Writes continuously until `stop` is set, and counts the writes in `written`.
fn write_until(stop: &AtomicBool, endpoint: &MemberEndpoint<'_>, written: &AtomicUsize) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let n = written.load(Ordering::Relaxed);
        wait_for("a write", TIMEOUT, || endpoint.set(&format!("/load/{}", n % 100), &n.to_string()))?;
        written.store(n + 1, Ordering::Relaxed);
    }
    Ok(())
}

fn state_bytes() -> usize {
    KEYS * VALUE_BYTES
}

#[test]
#[ignore = "slow: tests/run"]
fn leader_serves_during_a_snapshot_transfer_without_copying_its_state() -> Result<()> {
    let mut fixture = SnapshotFixture::with_lagging_member()?;
    let leader = fixture.leader;
    let lagging = fixture.lagging;
    let endpoint = fixture.cluster.members[leader].endpoint();
    let stop = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    wait_for_checkpoint(&endpoint)?;
    let before = reset_peak(&mut fixture.cluster.members[leader])?;
    let _relay = std::thread::scope(|threads| {
        let load = threads.spawn(|| write_until(&stop, &endpoint, &written));
        let fixture = &mut fixture;
        let caught_up = (|| {
            let relay = fixture.start_behind_relay()?;
            wait_for("a part of the snapshot", TIMEOUT, || fixture.part_of_snapshot(8 * MIB as u64))?;
            let begun = written.load(Ordering::Relaxed);
            wait_for("writes while the snapshot is half-way", TIMEOUT, || {
                let meanwhile = written.load(Ordering::Relaxed) - begun;
                ensure!(meanwhile >= WRITES_DURING_TRANSFER, "only {meanwhile} writes");
                Ok(())
            })?;
            fixture.part_of_snapshot(0).context("the snapshot transfer must still be in progress")?;
            relay.open();
            fixture.cluster.members[lagging].wait_healthy(TIMEOUT)?;
            fixture.cluster.members[lagging]
                .process()?
                .wait_for_log("installing a snapshot from the leader", TIMEOUT)?;
            wait_for("all keys on the lagging member", TIMEOUT, || fixture.assert_has_all_keys(lagging))?;
            anyhow::Ok(relay)
        })();
        stop.store(true, Ordering::Relaxed);
        let load = load.join().map_err(|_| anyhow!("the writer has panicked"))?;
        load.context("a write during the transfer")?;
        caught_up
    })?;
    let grown = fixture.cluster.members[leader].process()?.peak_kib()?.saturating_sub(before);
    let state_kib = state_bytes() as u64 / 1024;
    ensure!(grown < state_kib / 2, "the leader took {grown} KiB more to send a state of {state_kib} KiB");
    wait_for("the files of the snapshot to be removed", TIMEOUT, || {
        let left =
            std::fs::read_dir(fixture.cluster.members[lagging].data_dir.join("member/snap-in"))?.count();
        ensure!(left == 0, "{left} are left");
        Ok(())
    })?;
    // Writes after the snapshot are replicated through the log.
    wait_for("a write", TIMEOUT, || endpoint.set("/load/last", "1"))?;
    wait_for("the last write", TIMEOUT, || {
        ensure!(fixture.cluster.members[lagging].endpoint().value("/load/last", false)? == "1");
        Ok(())
    })
}

#[test]
#[ignore = "slow: tests/run"]
fn killed_receiver_resumes_the_snapshot_transfer() -> Result<()> {
    let mut fixture = SnapshotFixture::with_lagging_member()?;
    let lagging = fixture.lagging;
    let relay = fixture.start_behind_relay()?;
    wait_for("a part of the snapshot", TIMEOUT, || fixture.part_of_snapshot(8 * MIB as u64))?;
    fixture.cluster.members[lagging].kill9()?;
    let part = fixture.part_of_snapshot(0).context("the partial snapshot must survive the kill")?;
    let kept = std::fs::metadata(&part)?.len();
    ensure!(kept < state_bytes() as u64, "it was killed too late: all {kept} bytes are there");

    relay.open();
    fixture.cluster.members[lagging].start()?;
    fixture.cluster.members[lagging].wait_healthy(TIMEOUT)?;
    wait_for("all keys on the lagging member", TIMEOUT, || fixture.assert_has_all_keys(lagging))?;
    let log = fixture.cluster.members[lagging].process()?.log();
    let resumed = log.lines().filter(|line| line.contains("receiving a snapshot")).any(|line| {
        let from =
            line.split(" from=").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        from.is_some_and(|from| from > 4 * MIB as u64)
    });
    ensure!(resumed, "the transfer restarted from the beginning, with {kept} bytes there: {log}");
    Ok(())
}

/// Returns the allocated size in bytes of all files below a directory.
fn disk_usage(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The storage engines may remove files at any time.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_usage(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(bytes)
}

/// Checks the limits in docs/dev (disk.md, snapshots.md) for the log, the disk and memory. No follower holds
/// back compaction here. With only a limit on the number of entries, the log would retain all writes.
#[test]
#[ignore = "slow: tests/run"]
fn disk_and_memory_are_bounded_by_bytes() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let data_dir = cluster.members[0].data_dir.clone();
    let log = data_dir.join("member/log");
    let large = "v".repeat(MIB);
    let mut max_log_mib = 0;
    let mut max_total_mib = 0;
    for n in 0..WRITES {
        endpoint.set(&format!("/large/{}", n % 4), &large)?;
        if n % 20 == 0 {
            max_log_mib = max_log_mib.max(disk_usage(&log)? >> 20);
            max_total_mib = max_total_mib.max(disk_usage(&data_dir)? >> 20);
        }
    }
    ensure!(max_log_mib > 64, "the log reached only {max_log_mib} MiB, so the writes did not test its limit");
    ensure!(max_log_mib < LOG_MIB, "{max_log_mib} MiB of log after {WRITES} MiB of writes");
    ensure!(
        max_total_mib < DISK_MIB,
        "{max_total_mib} MiB on disk after {WRITES} MiB of writes to 4 MiB of keys"
    );
    let peak = cluster.members[0].process()?.peak_kib()? >> 10;
    ensure!(peak < MEMORY_MIB, "{peak} MiB of memory after {WRITES} MiB of writes to 4 MiB of keys");
    Ok(())
}
