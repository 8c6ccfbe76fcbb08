//! A member that was away for longer than the log reaches back gets the whole state while the others go on; and what a
//! member takes on disk is bounded, however large the values are.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::ports::free_addresses;
use weft_tests::relay::Relay;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{PATIENCE, wait_for};

use crate::metrics::metrics;

const MIB: usize = 1 << 20;
/// So much of the snapshot arrives before the way to the follower is cut: well over the part that must be kept, well below
/// the whole.
const HALF: usize = 24 * MIB;
/// Writes that the leader must take while a snapshot is on its way.
const MEANWHILE: usize = 50;
/// Values of a mebibyte that are written to see what is kept of them.
const WRITES: u64 = 460;
/// 320 MiB of entries and 128 MiB of files that are not reclaimed yet.
const LOG_MIB: u64 = 448;
/// And the image: six times the keys and the history.
const DISK_MIB: u64 = LOG_MIB + 6 * (4 + 64);
/// The history, 64 MiB of entries on their way, and what the allocator keeps.
const MEMORY_MIB: u64 = 500;

/// Three members whose log reaches back for few entries, and values that make up some bytes.
struct SnapshotScene {
    cluster: Cluster<'static>,
    leader: usize,
    away: usize,
}

/// What the bulk of the state consists of.
const KEYS: usize = 300;
const VALUE_BYTES: usize = 200 << 10;

impl SnapshotScene {
    /// One member is killed, and the others write more than the log keeps.
    fn with_one_away() -> Result<SnapshotScene> {
        let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
        for member in &mut cluster.members {
            member.push_flag("--snapshot-count=100");
        }
        // Another leader would send another snapshot.
        cluster.start_with_lasting_leader()?;
        // The first has the short election timeout, but cannot win with its log.
        let (away, leader) = (0, 2);
        cluster.members[away].kill9()?;
        // The old leader would keep its log for a member that it has just heard from.
        cluster.move_leader(leader, &[1, 2])?;
        let mut scene = SnapshotScene { cluster, leader, away };
        scene.write_bulk()?;
        // With the entries kept for followers a little behind, no member's log reaches back to the one that is away.
        let log = scene.cluster.members[scene.leader]
            .process()?
            .wait_for_log("compacted the raft log", PATIENCE)?;
        ensure!(log.contains("compacted"), "{log}");
        Ok(scene)
    }

    fn write_bulk(&self) -> Result<()> {
        let endpoint = self.cluster.members[self.leader].endpoint();
        for key in 0..2 * KEYS {
            endpoint.set(&format!("/bulk/{}", key % KEYS), &value(key))?;
        }
        Ok(())
    }

    /// Every key of the bulk is there, on this member alone.
    fn has_everything(&self, member: usize) -> Result<()> {
        let endpoint = self.cluster.members[member].endpoint();
        for key in KEYS..2 * KEYS {
            let found = endpoint.value(&format!("/bulk/{}", key % KEYS), false)?;
            ensure!(found == value(key), "key {key}: {} bytes", found.len());
        }
        Ok(())
    }

    /// Starts the member that is away behind a relay, through which [`HALF`] comes from the others until it is opened.
    fn start_behind_relay(&mut self) -> Result<Relay> {
        let member = &mut self.cluster.members[self.away];
        let url = member.flag("initial-advertise-peer-urls").context("--initial-advertise-peer-urls")?;
        let at: SocketAddr = url.trim_start_matches("http://").parse()?;
        let [behind] = free_addresses()?;
        member.set_flag("listen-peer-urls", &format!("http://{behind}"))?;
        let relay = Relay::start(at, behind, HALF)?;
        member.start()?;
        Ok(relay)
    }

    /// Where the member that is away keeps a snapshot that arrives, once there is more than `bytes` of it.
    fn part_of_snapshot(&self, bytes: u64) -> Result<PathBuf> {
        let dir = self.cluster.members[self.away].data_dir.join("member/snap-in");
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

/// A member's peak of memory is counted anew.
fn reset_peak(member: &mut Member<'_>) -> Result<u64> {
    let process = member.process()?;
    std::fs::write(format!("/proc/{}/clear_refs", process.pid()), "5")?;
    process.peak_kib()
}

/// Waits until the member has written all earlier changes to its image, which takes memory too. One round of the image thread may be
/// under way, the next has all changes and may replace the image, and the third comes after that.
fn wait_for_image(endpoint: &MemberEndpoint<'_>) -> Result<()> {
    let rounds = || {
        let name = "etcd_disk_backend_commit_duration_seconds_count";
        metrics(endpoint)?.get(name).copied().context(name)
    };
    let before = rounds()?;
    wait_for("three rounds of the image thread", PATIENCE, || {
        ensure!(rounds()? >= before + 3.0, "not yet");
        Ok(())
    })
}

/// Writes without a pause until stopped, and counts.
fn write_until(stop: &AtomicBool, endpoint: &MemberEndpoint<'_>, written: &AtomicUsize) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let n = written.load(Ordering::Relaxed);
        wait_for("a write", PATIENCE, || endpoint.set(&format!("/load/{}", n % 100), &n.to_string()))?;
        written.store(n + 1, Ordering::Relaxed);
    }
    Ok(())
}

fn state_bytes() -> usize {
    KEYS * VALUE_BYTES
}

#[test]
fn the_leader_serves_while_a_snapshot_goes_out_and_holds_no_second_state() -> Result<()> {
    let mut scene = SnapshotScene::with_one_away()?;
    let (leader, away) = (scene.leader, scene.away);
    let endpoint = scene.cluster.members[leader].endpoint();
    let (stop, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    wait_for_image(&endpoint)?;
    let before = reset_peak(&mut scene.cluster.members[leader])?;
    let _relay = std::thread::scope(|threads| {
        let load = threads.spawn(|| write_until(&stop, &endpoint, &written));
        let scene = &mut scene;
        let caught_up = (|| {
            let relay = scene.start_behind_relay()?;
            wait_for("a part of the snapshot", PATIENCE, || scene.part_of_snapshot(8 * MIB as u64))?;
            let begun = written.load(Ordering::Relaxed);
            wait_for("writes while the snapshot is half-way", PATIENCE, || {
                let meanwhile = written.load(Ordering::Relaxed) - begun;
                ensure!(meanwhile >= MEANWHILE, "only {meanwhile} writes");
                Ok(())
            })?;
            scene.part_of_snapshot(0).context("it has arrived meanwhile: the test has tested nothing")?;
            relay.open();
            scene.cluster.members[away].wait_healthy(PATIENCE)?;
            scene.cluster.members[away]
                .process()?
                .wait_for_log("installing a snapshot from the leader", PATIENCE)?;
            wait_for("everything", PATIENCE, || scene.has_everything(away))?;
            anyhow::Ok(relay)
        })();
        stop.store(true, Ordering::Relaxed);
        let load = load.join().map_err(|_| anyhow!("the writer has panicked"))?;
        load.context("a write during the transfer")?;
        caught_up
    })?;
    let grown = scene.cluster.members[leader].process()?.peak_kib()?.saturating_sub(before);
    let state_kib = state_bytes() as u64 / 1024;
    ensure!(grown < state_kib / 2, "the leader took {grown} KiB more to send a state of {state_kib} KiB");
    wait_for("the files of the snapshot to be removed", PATIENCE, || {
        let left = std::fs::read_dir(scene.cluster.members[away].data_dir.join("member/snap-in"))?.count();
        ensure!(left == 0, "{left} are left");
        Ok(())
    })?;
    // And what came after the snapshot comes by the log.
    wait_for("a write", PATIENCE, || endpoint.set("/load/last", "1"))?;
    wait_for("the last write", PATIENCE, || {
        ensure!(scene.cluster.members[away].endpoint().value("/load/last", false)? == "1");
        Ok(())
    })
}

#[test]
fn a_receiver_that_is_killed_goes_on_where_it_was() -> Result<()> {
    let mut scene = SnapshotScene::with_one_away()?;
    let away = scene.away;
    let relay = scene.start_behind_relay()?;
    wait_for("a part of the snapshot", PATIENCE, || scene.part_of_snapshot(8 * MIB as u64))?;
    scene.cluster.members[away].kill9()?;
    let part = scene.part_of_snapshot(0).context("killed before all was there")?;
    let kept = std::fs::metadata(&part)?.len();
    ensure!(kept < state_bytes() as u64, "it was killed too late: all {kept} bytes are there");

    relay.open();
    scene.cluster.members[away].start()?;
    scene.cluster.members[away].wait_healthy(PATIENCE)?;
    wait_for("everything", PATIENCE, || scene.has_everything(away))?;
    let log = scene.cluster.members[away].process()?.log();
    let resumed = log.lines().filter(|line| line.contains("receiving a snapshot")).any(|line| {
        let from =
            line.split(" from=").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        from.is_some_and(|from| from > 4 * MIB as u64)
    });
    ensure!(resumed, "it began anew, with {kept} bytes there: {log}");
    Ok(())
}

/// Bytes of all files below a directory, as the disk counts them.
fn disk_usage(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The engines remove files at any time.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_usage(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(bytes)
}

/// The bounds that docs/dev gives (disk.md, snapshots.md) for the log, which nobody holds up here, disk and memory. By entries
/// alone the log would hold everything.
#[test]
fn disk_and_memory_are_bounded_by_bytes() -> Result<()> {
    let mut cluster = Cluster::lone()?;
    cluster.start()?;
    let (endpoint, all) = (cluster.members[0].endpoint(), cluster.members[0].data_dir.clone());
    let log = all.join("member/log");
    let large = "v".repeat(MIB);
    let (mut most, mut most_of_all) = (0, 0);
    for n in 0..WRITES {
        endpoint.set(&format!("/large/{}", n % 4), &large)?;
        if n % 20 == 0 {
            most = most.max(disk_usage(&log)? >> 20);
            most_of_all = most_of_all.max(disk_usage(&all)? >> 20);
        }
    }
    ensure!(most > 64, "only {most} MiB of log: the writes have not got there");
    ensure!(most < LOG_MIB, "{most} MiB of log after {WRITES} MiB of writes");
    ensure!(
        most_of_all < DISK_MIB,
        "{most_of_all} MiB on disk after {WRITES} MiB of writes to 4 MiB of keys"
    );
    let peak = cluster.members[0].process()?.peak_kib()? >> 10;
    ensure!(peak < MEMORY_MIB, "{peak} MiB of memory after {WRITES} MiB of writes to 4 MiB of keys");
    Ok(())
}
