//! Tests store members with full or stalled disks. Each member's data is on a small file system, which the
//! test fills, or freezes with fsfreeze(8).

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command;
use weft_tests::http::Request;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::volume::Volume;
use weft_tests::wait::{SILENCE, TIMEOUT, wait_for};

use crate::tools::{call, cli, grant, time_left, wait_renewed};

const ALL: [usize; 3] = [0, 1, 2];

fn volumes() -> Result<Vec<Volume>> {
    ALL.iter().map(|_| Volume::new()).collect()
}

/// Starts three members that never start an election on their own, because a member with an unwritable disk
/// could not save the new term and would stop following. Also returns the leader's index. Only the leader
/// uses `heartbeat_ms`.
fn start_with_fixed_leader(volumes: &[Volume], heartbeat_ms: u32) -> Result<(Cluster<'static>, usize)> {
    let mut cluster = Cluster::on_loopback(Server::Weft, ALL.len())?;
    cluster.keep_data_on(volumes)?;
    cluster.members[1].push_flag(&format!("--heartbeat-interval={heartbeat_ms}"));
    let leader = cluster.start_with_stable_leader()?;
    // Member 0 needs a restart to pick up its long election timeout.
    cluster.members[0].kill9()?;
    cluster.members[0].start()?;
    cluster.wait_healthy()?;
    Ok((cluster, leader))
}

fn start_single_member(volume: &Volume) -> Result<Cluster<'static>> {
    let mut cluster = Cluster::standalone()?;
    cluster.keep_data_on(std::slice::from_ref(volume))?;
    cluster.start()?;
    Ok(cluster)
}

/// Writes a key, and retries if the request is lost to a leader change or a broken connection. Fails if the
/// write is rejected for lack of space.
fn set(member: &Member<'_>, key: &str, value: &str) -> Result<()> {
    let answer = wait_for("the answer to a write", TIMEOUT, || match member.endpoint().set(key, value) {
        Err(lost) if !format!("{lost:#}").contains("no space") => Err(lost),
        answer => Ok(answer),
    })?;
    answer.map(drop)
}

/// Writes `count` keys of `size` bytes to one member; all must be acknowledged.
fn write(cluster: &Cluster<'_>, to: usize, name: &str, count: usize, size: usize) -> Result<()> {
    for n in 0..count {
        let value = format!("{n}-{}", "v".repeat(size));
        set(&cluster.members[to], &format!("/{name}/{n}"), &value)?;
    }
    Ok(())
}

/// Waits until a member has applied all keys that [`write`] wrote.
fn wait_for_keys(cluster: &Cluster<'_>, member: usize, name: &str, count: usize) -> Result<()> {
    let endpoint = cluster.members[member].endpoint();
    wait_for(&format!("all of /{name} on {}", cluster.members[member].name), TIMEOUT, || {
        for n in (0..count).rev() {
            let value = endpoint.value(&format!("/{name}/{n}"), false)?;
            ensure!(value.starts_with(&format!("{n}-")), "/{name}/{n}: {value:.20}");
        }
        Ok(())
    })
}

/// Waits until a member's `/health` reports that it is out of disk space.
fn wait_for_no_space(cluster: &Cluster<'_>, member: usize) -> Result<()> {
    wait_for("an alarm", TIMEOUT, || {
        let reply = cluster.members[member].endpoint().get("/health")?;
        let text = reply.text();
        ensure!(reply.status == 503 && text.contains("no space: "), "{}: {text}", reply.status);
        Ok(())
    })
}

/// Waits until another member also reports the alarm. Checks that `cli health`, which queries all members,
/// shows it only once.
fn assert_alarm_reported_once(cluster: &Cluster<'_>, full: usize, other: usize) -> Result<()> {
    let other = cluster.members[other].endpoint();
    wait_for("the alarm on another member", TIMEOUT, || {
        let health = other.get("/health")?.json()?;
        ensure!(health["alarms"][0]["alarm"] == "NOSPACE" && health["health"] == "true", "{health}");
        Ok(())
    })?;
    let own = cluster.members[full].endpoint().get("/health")?.json()?;
    ensure!(own["alarms"].as_array().is_some_and(|alarms| alarms.len() == 1), "{own}");
    let mut cli = Command::new(programs::ours("cli")?);
    cli.args(["health", "-o", "json", "--endpoints", &format!("http://{}", other.address)]);
    // Retry, because no member is healthy during a leader change.
    wait_for("one alarm and two healthy members", TIMEOUT, || {
        let report: serde_json::Value = serde_json::from_str(command::run(&mut cli)?.exits(1)?)?;
        ensure!(report["alarms"].as_array().is_some_and(|alarms| alarms.len() == 1), "{report}");
        ensure!(report["members_healthy"] == 2, "{report}");
        Ok(())
    })
}

fn assert_refuses_writes(cluster: &Cluster<'_>, member: usize) -> Result<()> {
    let refused = cluster.members[member].endpoint().set("/refused", "x");
    let text = format!("{:#}", refused.err().context("a member without disk space accepted a write")?);
    ensure!(text.contains("no space: ") && text.contains("MiB free"), "{text}");
    Ok(())
}

/// Checks that writes which are unsafe to repeat fail over from the member `full`, and are applied once.
fn assert_cli_fails_over(cluster: &Cluster<'_>, full: usize, other: usize) -> Result<()> {
    let [full, other] = [full, other].map(|member| cluster.members[member].endpoint());
    let endpoints = format!("--endpoints=http://{},http://{}", full.address, other.address);
    cli(&["mk", "/created", "1", "--no-sync", &endpoints])?;
    cli(&["kv", "put", "a", "1", &endpoints])?;
    let found = call(&other, "kv/range", &json!({"key": "YQ=="}))?;
    ensure!(found["kvs"][0]["version"] == "1", "{found}");
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn full_disk_refuses_writes_and_recovers_without_a_restart() -> Result<()> {
    let volumes = volumes()?;
    let (mut cluster, full) = start_with_fixed_leader(&volumes, 100)?;
    let other = (full + 1) % 3;
    write(&cluster, full, "before", 5, 10)?;
    let reserve = volumes[full].path().join("data/member/log/reserve");
    ensure!(reserve.metadata().context("reserve")?.len() == 16 << 20);

    // With little free space, the member rejects writes and hands over leadership, but keeps replicating.
    volumes[full].fill(20 << 20)?;
    wait_for_no_space(&cluster, full)?;
    assert_refuses_writes(&cluster, full)?;
    assert_alarm_reported_once(&cluster, full, other)?;
    wait_for("another leader", TIMEOUT, || {
        let leader = cluster.wait_leader(&ALL)?;
        ensure!(leader != full, "the member without disk space is still the leader");
        Ok(())
    })?;
    write(&cluster, other, "low", 5, 10)?;
    wait_for_keys(&cluster, full, "low", 5)?;
    assert_cli_fails_over(&cluster, full, other)?;

    // With no free space, the member deletes its reserve file, and then buffers entries in memory up to a
    // limit.
    volumes[full].fill(0)?;
    write(&cluster, other, "none", 220, 100_000)?;
    cluster.members[full].process()?.wait_for_log("deleted the reserve file", TIMEOUT)?;
    wait_for_keys(&cluster, full, "none", 220)?;
    // The disk has taken 18 MiB, and the leader sends 8 MiB more: about 270 of these 920 values.
    write(&cluster, other, "more", 700, 100_000)?;
    cluster.members[full].process()?.wait_for_log("the disk is stalled: sending clients", TIMEOUT)?;
    let behind = cluster.members[full].endpoint().value("/more/650", false);
    ensure!(behind.is_err(), "the member buffered more entries in memory than its limit allows");
    assert_refuses_writes(&cluster, full)?;
    ensure!(cluster.members[full].process()?.is_running()?);

    // Once space is available, the member recovers without a restart.
    volumes[full].clear()?;
    cluster.members[full].wait_healthy(TIMEOUT)?;
    wait_for_keys(&cluster, full, "more", 700)?;
    write(&cluster, full, "after", 5, 10)?;
    wait_for("the reserve", TIMEOUT, || {
        ensure!(reserve.metadata()?.len() == 16 << 20);
        Ok(())
    })?;
    let log = cluster.members[full].process()?.log();
    ensure!(
        log.matches("client writes are refused").count() == 1,
        "the warning must be logged exactly once: {log}"
    );
    ensure!(log.contains("disk space is available again"), "{log}");

    // The recovered data must be durable.
    cluster.members[full].kill9()?;
    cluster.members[full].start()?;
    cluster.members[full].wait_healthy(TIMEOUT)?;
    wait_for_keys(&cluster, full, "more", 700)?;
    wait_for_keys(&cluster, full, "after", 5)
}

#[test]
#[ignore = "needs root: tests/run"]
fn reads_work_while_all_disks_are_full() -> Result<()> {
    let volumes = volumes()?;
    let mut cluster = Cluster::on_volumes(&volumes)?;
    write(&cluster, 0, "kept", 5, 10)?;
    for volume in &volumes {
        volume.fill(10 << 20)?;
    }
    for n in ALL {
        wait_for_no_space(&cluster, n)?;
        assert_refuses_writes(&cluster, n)?;
        ensure!(cluster.members[n].endpoint().value("/kept/0", true)?.starts_with("0-"));
    }
    for volume in &volumes {
        volume.clear()?;
    }
    cluster.wait_healthy()?;
    for n in ALL {
        write(&cluster, n, &format!("again-{n}"), 5, 10)?;
    }
    Ok(())
}

/// A few keys are overwritten repeatedly, so that the log and the checkpoint together would exceed the disk.
/// The member must reclaim space before an alarm is raised, or soon afterwards.
#[test]
#[ignore = "needs root: tests/run"]
fn member_reclaims_the_disk_space_of_overwritten_keys() -> Result<()> {
    const MIB: usize = 768;
    let volume = Volume::with_mib(MIB as u64)?;
    let mut cluster = start_single_member(&volume)?;
    let endpoint = cluster.members[0].endpoint();
    let value = "v".repeat(1 << 20);
    let mut written = 0;
    while written < 450 {
        let Err(error) = endpoint.set(&format!("/k{}", written % 4), &value) else {
            written += 1;
            continue;
        };
        ensure!(format!("{error:#}").contains("no space"), "{error:#}");
        cluster.members[0].wait_healthy(TIMEOUT).with_context(|| format!("after {written} writes"))?;
    }

    endpoint.set("/k0", "last")?;
    cluster.members[0].kill9()?;
    cluster.members[0].start()?;
    cluster.members[0].wait_healthy(TIMEOUT)?;
    ensure!(endpoint.value("/k0", false)? == "last" && endpoint.value("/k1", false)? == value);
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn deletes_are_accepted_and_durable_while_writes_are_refused() -> Result<()> {
    let volume = Volume::new()?;
    let mut cluster = start_single_member(&volume)?;
    write(&cluster, 0, "kept", 3, 100_000)?;
    volume.fill(20 << 20)?;
    wait_for_no_space(&cluster, 0)?;
    assert_refuses_writes(&cluster, 0)?;
    let endpoint = cluster.members[0].endpoint();
    let delete = Request { method: "DELETE", target: "/v2/keys/kept/1", ..Request::default() };
    let reply = endpoint.send(&delete)?;
    ensure!(reply.status == 200, "{}: {}", reply.status, reply.text());
    assert_refuses_writes(&cluster, 0)?;
    cluster.members[0].kill9()?;
    volume.clear()?;
    cluster.members[0].start()?;
    cluster.members[0].wait_healthy(TIMEOUT)?;
    ensure!(endpoint.get("/v2/keys/kept/1")?.status == 404, "the key must stay deleted");
    ensure!(endpoint.value("/kept/2", false)?.starts_with("2-"));
    Ok(())
}

/// Sends writes and quorum reads to every member. A request that waited for a frozen disk would never
/// complete.
fn assert_requests_complete(cluster: &Cluster<'_>) -> Result<()> {
    for (n, member) in cluster.members.iter().cycle().take(30).enumerate() {
        let value = n.to_string();
        set(member, "/quick", &value)?;
        ensure!(member.endpoint().value("/quick", true)? == value, "{}", member.name);
    }
    Ok(())
}

/// Returns the disk problems that `cli health` reports.
fn slow_disks(cluster: &Cluster<'_>) -> Result<String> {
    let mut cli = Command::new(programs::ours("cli")?);
    cli.args([
        "health",
        "-o",
        "json",
        "--endpoints",
        &format!("http://{}", cluster.members[0].endpoint().address),
    ]);
    let report: serde_json::Value = serde_json::from_str(command::run(&mut cli)?.health_report()?)?;
    Ok(report["disks"]["problems"].to_string())
}

/// Briefly freezes a member's disk. Checks that no request waits for it, and that `cli health` reports it.
fn check_stall_is_tolerated(cluster: &Cluster<'_>, volume: &Volume, member: usize) -> Result<()> {
    let _frozen = volume.freeze()?;
    assert_requests_complete(cluster)?;
    wait_for("the slow disk in cli health", TIMEOUT, || {
        let problems = slow_disks(cluster)?;
        let name = &cluster.members[member].name;
        ensure!(problems.contains(&format!("the disk of member {name} takes")), "{problems}");
        Ok(())
    })?;
    assert_requests_complete(cluster)
}

#[test]
#[ignore = "needs root: tests/run"]
fn stalled_disk_blocks_no_requests_and_a_stalled_leader_hands_over() -> Result<()> {
    let volumes = volumes()?;
    // A leader with little unsaved data hands over after 300 heartbeats. At 1 s each, that is beyond every
    // deadline of this test.
    let (mut cluster, leader) = start_with_fixed_leader(&volumes, 1000)?;
    write(&cluster, leader, "before", 20, 10)?;
    for member in ALL.into_iter().filter(|&n| n != leader).chain([leader]) {
        check_stall_is_tolerated(&cluster, &volumes[member], member)?;
        ensure!(cluster.wait_leader(&ALL)? == leader, "a brief disk stall must not change the leader");
    }

    // A leader with much unsaved data hands over after 30 heartbeats. Use another member, whose heartbeat
    // interval is shorter.
    let stalled = (leader + 1) % 3;
    let rest: Vec<usize> = ALL.into_iter().filter(|&n| n != stalled).collect();
    cluster.move_leader(stalled, &ALL)?;
    {
        let _frozen = volumes[stalled].freeze()?;
        // This is at least half of what the member can buffer in memory.
        write(&cluster, rest[0], "large", 40, 1 << 20)?;
        let next = wait_for("another leader", TIMEOUT, || {
            cluster.members[rest[0]].endpoint().set("/probe", "x")?;
            cluster.wait_leader(&rest)
        })?;
        ensure!(next != stalled);
        write(&cluster, rest[0], "meanwhile", 50, 10)?;
        // The stalled member cannot save the new term, so it gets no entries from the new leader yet.
        wait_for_keys(&cluster, stalled, "before", 20).context("reads of a stalled member")?;
        ensure!(cluster.members[stalled].process()?.is_running()?);
    }
    cluster.members[stalled].wait_healthy(TIMEOUT)?;
    write(&cluster, stalled, "after", 20, 10)?;
    // The entries that the member applied during the stall must be durable by now.
    cluster.members[stalled].kill9()?;
    cluster.members[stalled].start()?;
    for n in ALL {
        for (name, count) in [("before", 20), ("meanwhile", 50), ("after", 20)] {
            wait_for_keys(&cluster, n, name, count)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn defrag_reports_a_stalled_member_and_finishes_when_its_disk_resumes() -> Result<()> {
    let volumes = volumes()?;
    let dir = tempfile::tempdir()?;
    let (cluster, leader) = start_with_fixed_leader(&volumes, 1000)?;
    let stalled = (leader + 1) % 3;
    let url = format!("http://{}", cluster.members[stalled].endpoint().address);
    let cli = |args: &str| {
        let mut cli = Command::new(programs::ours("cli")?);
        cli.args(args.split(' ')).env("WEFT_ENDPOINTS", &url);
        anyhow::Ok(cli)
    };
    let succeeds = |args: &str| anyhow::Ok(command::run(&mut cli(args)?)?.ok()?.to_owned());
    wait_for("the v3 API", TIMEOUT, || succeeds("kv get a"))?;
    for _ in 0..8 {
        succeeds(&format!("kv put a {}", "v".repeat(100 << 10)))?;
    }
    // Defragmentation waits until the compaction is on disk, which also flushes the keys.
    succeeds("compact 2")?;
    succeeds("defrag")?;

    let frozen = volumes[stalled].freeze()?;
    succeeds("compact 9")?;
    let timed_out = command::run(cli("defrag")?.arg(format!("--command-timeout={SILENCE:?}")))?;
    ensure!(
        timed_out.code == Some(1)
            && timed_out.stderr.contains(&format!("[{url}]. took "))
            && timed_out.stderr.contains("(no answer within"),
        "{timed_out}"
    );
    let mut waiting = Process::spawn("cli", cli("defrag")?, &dir.path().join("log"))?;
    waiting.wait_for_log(&format!("Still waiting for etcd member[{url}]"), TIMEOUT)?;
    drop(frozen);
    waiting.wait_for_log("Finished defragmenting", TIMEOUT)?;
    let status: serde_json::Value = serde_json::from_str(&succeeds("endpoint status -w json")?)?;
    ensure!(status[0]["Status"]["dbSize"].as_u64().is_some_and(|bytes| bytes < 200 << 10), "{status}");
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn every_member_reports_a_renewal_while_all_disks_stall() -> Result<()> {
    let volumes = volumes()?;
    let (cluster, leader) = start_with_fixed_leader(&volumes, 100)?;
    let follower = cluster.members[(leader + 1) % 3].endpoint();
    let lease = grant(&follower, 6000)?;
    let younger = grant(&follower, 6000)?;
    // TTLs are reported in whole seconds.
    for member in &cluster.members {
        wait_for("two seconds to pass", TIMEOUT, || {
            ensure!(time_left(&member.endpoint(), &younger)? < 5998);
            Ok(())
        })?;
    }
    let _frozen = volumes.iter().map(Volume::freeze).collect::<Result<Vec<_>>>()?;
    call(&follower, "lease/keepalive", &json!({"ID": lease}))?;
    cluster.members.iter().try_for_each(|member| wait_renewed(&member.endpoint(), &lease, &younger))
}
