//! Tests that acknowledged writes survive faults: killing the leader under load, killing all members at once,
//! and partitioning the network.
//!
//! The members use TLS, and each runs in its own network namespace on a shared underlay (see
//! `Cluster::on_fabric` for their flags). A write is acknowledged once its response has arrived, and every
//! member must then keep it permanently. A failed write may or may not have been applied.

use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result, anyhow, bail, ensure};
use weft_tests::cluster::{Cluster, LONGEST_TIMEOUTS, Member, Server, wait_peer_disconnected};
use weft_tests::fabric::Fabric;
use weft_tests::http::{self, Request};
use weft_tests::pki;
use weft_tests::tutorial::make_certificates;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{SILENCE, TIMEOUT, wait_for};

const ALL: [usize; 3] = [0, 1, 2];

/// The shared state of writers that continue after failures and record their acknowledged writes.
struct WriteLoad {
    round: usize,
    stop: AtomicBool,
    acknowledged: AtomicUsize,
    acked_writes: Mutex<Vec<(String, String)>>,
}

impl WriteLoad {
    fn new(round: usize) -> Self {
        Self {
            round,
            stop: AtomicBool::new(false),
            acknowledged: AtomicUsize::new(0),
            acked_writes: Mutex::default(),
        }
    }

    /// Writes keys sequentially, and switches to the next member whenever a write fails.
    fn write(&self, writer: usize, endpoints: &[MemberEndpoint<'_>]) {
        let mut endpoint_index = writer;
        let mut acked = Vec::new();
        for n in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let key = format!("/load/{}-{writer}/{n}", self.round);
            let value = format!("{writer}-{n}");
            if endpoints[endpoint_index % endpoints.len()].set(&key, &value).is_ok() {
                acked.push((key, value));
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            } else {
                endpoint_index += 1;
            }
        }
        self.acked_writes.lock().unwrap_or_else(std::sync::PoisonError::into_inner).extend(acked);
    }

    /// Waits until `more` further writes are acknowledged.
    fn wait_more(&self, more: usize) -> Result<()> {
        let mut last = self.acknowledged.load(Ordering::Relaxed);
        let goal = last + more;
        // The timeout applies to each write, so a slow disk is fine as long as there is progress.
        while last < goal {
            last = wait_for("another acknowledged write", TIMEOUT, || {
                let now = self.acknowledged.load(Ordering::Relaxed);
                ensure!(now > last, "{now} of {goal} writes are acknowledged");
                Ok(now)
            })?;
        }
        Ok(())
    }

    /// Runs `scenario` while three writers are active. Returns the acknowledged keys and values.
    fn during(
        round: usize,
        endpoints: &[MemberEndpoint<'_>],
        scenario: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<Vec<(String, String)>> {
        let load = Self::new(round);
        std::thread::scope(|scope| {
            for writer in ALL {
                let load = &load;
                scope.spawn(move || load.write(writer, endpoints));
            }
            let outcome = scenario(&load);
            load.stop.store(true, Ordering::Relaxed);
            outcome
        })?;
        Ok(load.acked_writes.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner))
    }
}

/// Asserts that every member has every acknowledged write in its local state.
fn assert_no_lost_writes(cluster: &Cluster<'_>, acked_writes: &[(String, String)]) -> Result<()> {
    ensure!(!acked_writes.is_empty(), "no write was acknowledged at all: the test has tested nothing");
    for n in ALL {
        let member = &cluster.members[n];
        // After a quorum read, the member's local reads are at least as recent.
        wait_for("a quorum read", TIMEOUT, || member.endpoint().value(&acked_writes[0].0, true))?;
        let tree = member.endpoint().get("/v2/keys/load?recursive=true")?.json()?;
        let mut found = std::collections::BTreeMap::new();
        collect(&tree["node"], &mut found);
        let lost: Vec<_> = acked_writes
            .iter()
            .filter(|(k, v)| found.get(k.as_str()) != Some(&v.as_str()))
            .map(|(k, _)| k)
            .collect();
        ensure!(
            lost.is_empty(),
            "{} has lost {} of {} acknowledged writes, e.g. {:?}",
            member.name,
            lost.len(),
            acked_writes.len(),
            &lost[..lost.len().min(5)]
        );
    }
    wait_for_equal_indices(cluster)
}

fn collect<'a>(node: &'a serde_json::Value, found: &mut std::collections::BTreeMap<&'a str, &'a str>) {
    if let (Some(key), Some(value)) = (node["key"].as_str(), node["value"].as_str()) {
        found.insert(key, value);
    }
    for child in node["nodes"].as_array().into_iter().flatten() {
        collect(child, found);
    }
}

/// Waits until all members report the same store index, as they must once they have applied all entries.
fn wait_for_equal_indices(cluster: &Cluster<'_>) -> Result<()> {
    wait_for("the same index everywhere", TIMEOUT, || {
        let mut indices = Vec::new();
        for n in ALL {
            let reply = cluster.members[n].endpoint().get("/v2/keys/")?;
            indices.push(reply.header("X-Etcd-Index").context("X-Etcd-Index")?.to_owned());
        }
        ensure!(indices[0] == indices[1] && indices[1] == indices[2], "{indices:?}");
        Ok(())
    })
}

fn start_cluster(fabric: &Fabric) -> Result<(Cluster<'_>, tempfile::TempDir)> {
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(fabric, Server::Weft, certs.path())?;
    cluster.start()?;
    Ok((cluster, certs))
}

#[test]
#[ignore = "needs root: tests/run"]
fn no_acknowledged_write_is_lost_when_the_leader_is_killed() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let (mut cluster, _certs) = start_cluster(&fabric)?;
    let endpoints = ALL.map(|n| cluster.members[n].endpoint());
    let mut acked_writes = Vec::new();
    // Run two rounds, so that the second starts with a log that was already replayed once.
    for round in 0..2 {
        let leader = cluster.wait_leader(&ALL)?;
        let rest: Vec<usize> = ALL.into_iter().filter(|&n| n != leader).collect();
        acked_writes.extend(WriteLoad::during(round, &endpoints, |load| {
            load.wait_more(100)?;
            cluster.members[leader].kill9()?;
            load.wait_more(100).context("after the leader was killed")?;
            let next = cluster.wait_leader(&rest)?;
            ensure!(next != leader, "the killed member is still the leader");
            cluster.members[leader].start()?;
            cluster.members[leader].wait_healthy(TIMEOUT).context("after restarting the killed member")?;
            load.wait_more(100)
        })?);
        assert_no_lost_writes(&cluster, &acked_writes)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn no_acknowledged_write_is_lost_when_all_members_are_killed_at_once() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let (mut cluster, _certs) = start_cluster(&fabric)?;
    let endpoints = ALL.map(|n| cluster.members[n].endpoint());
    // Wait until the published attributes of each member have reached all members.
    wait_for_equal_indices(&cluster)?;
    let ids = cluster.members[0].endpoint().get("/v2/members")?.json()?;
    let acked_writes = WriteLoad::during(0, &endpoints, |load| {
        load.wait_more(300)?;
        for member in &mut cluster.members {
            member.kill9()?;
        }
        Ok(())
    })?;
    for n in ALL {
        let refused = cluster.members[n].endpoint().get("/version");
        ensure!(refused.is_err(), "{} still answers", cluster.members[n].name);
    }
    cluster.start()?;
    assert_no_lost_writes(&cluster, &acked_writes)?;
    assert_history_is_kept(&cluster)?;
    ensure!(cluster.members[2].endpoint().get("/v2/members")?.json()? == ids, "the membership has changed");
    // The cluster must still accept writes.
    cluster.members[1].endpoint().set("/load/after", "all")?;
    wait_for_equal_indices(&cluster)
}

/// Asserts that watches from a past index still get their events, because the history is part of the
/// persisted state.
fn assert_history_is_kept(cluster: &Cluster<'_>) -> Result<()> {
    for n in ALL {
        let endpoint = cluster.members[n].endpoint();
        let index = endpoint.get("/v2/keys/load")?.header("X-Etcd-Index").context("X-Etcd-Index")?.to_owned();
        let index: u64 = index.parse()?;
        let past = index - 100;
        let reply = endpoint.get(&format!("/v2/keys/load?wait=true&recursive=true&waitIndex={past}"))?;
        let event = reply.json()?;
        ensure!(event["action"] == "set" && event["node"]["modifiedIndex"] == past, "{n}: {event}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn member_behind_the_compacted_log_gets_a_snapshot() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    for member in &mut cluster.members {
        member.push_flag("--snapshot-count=50");
    }
    cluster.start()?;
    let endpoints = ALL.map(|n| cluster.members[n].endpoint());
    let leader = cluster.wait_leader(&ALL)?;
    let lagging = (leader + 1) % 3;
    // This key is deleted while the member is down, so the snapshot must remove it.
    endpoints[lagging].set("/load/old", "to be deleted")?;
    wait_for_equal_indices(&cluster)?;
    cluster.members[lagging].kill9()?;
    let delete = Request { method: "DELETE", target: "/v2/keys/load/old", ..Request::default() };
    ensure!(endpoints[leader].send(&delete)?.status == 200);
    let acked_writes = WriteLoad::during(0, &endpoints, |load| load.wait_more(600))?;
    cluster.members[lagging].start()?;
    cluster.members[lagging].wait_healthy(TIMEOUT)?;
    assert_no_lost_writes(&cluster, &acked_writes)?;
    let gone = endpoints[lagging].get("/v2/keys/load/old")?;
    ensure!(gone.status == 404, "a deleted key is back: {}", gone.text());
    // The installed snapshot must survive an immediate crash.
    cluster.members[lagging].kill9()?;
    cluster.members[lagging].start()?;
    cluster.members[lagging].wait_healthy(TIMEOUT)?;
    assert_no_lost_writes(&cluster, &acked_writes)
}

/// Starts a member whose data directory has been wiped, and checks that it exits with an explanation.
fn assert_rejoin_is_rejected(member: &mut Member<'_>, id: &str) -> Result<()> {
    member.start()?;
    let status = member.process()?.wait_exit(TIMEOUT).context("a wiped member must not run")?;
    let log = member.process()?.log();
    ensure!(
        status.code() == Some(1),
        "the member must exit with code 1, so that a service manager sees a failure: {status}"
    );
    let text = format!("member {id} has already been bootstrapped");
    let line =
        log.lines().rfind(|line| line.contains(&text)).with_context(|| format!("`{text}` in {log}"))?;
    for advice in ["data directory", "must not rejoin", "cli member replace"] {
        ensure!(line.contains(advice), "`{advice}` is not in: {line}");
    }
    Ok(())
}

/// A member that rejoined under its old ID after losing its votes and its log could make acknowledged writes
/// disappear.
#[test]
#[ignore = "needs root: tests/run"]
fn a_member_whose_data_was_wiped_does_not_come_back_under_its_old_id() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let (mut cluster, _certs) = start_cluster(&fabric)?;
    let leader = cluster.wait_leader(&ALL)?;
    let wiped = (leader + 1) % 3;
    let survivor = (leader + 2) % 3;
    cluster.members[leader].endpoint().set("/load/kept", "1")?;
    let members = cluster.members[leader].endpoint().get("/v2/members")?.json()?;
    let name = cluster.members[wiped].name.clone();
    let list = members["members"].as_array().context("members")?;
    let id = list.iter().find(|m| m["name"] == name.as_str()).and_then(|m| m["id"].as_str());
    let id = id.with_context(|| format!("{name} in {members}"))?.to_owned();

    cluster.members[wiped].kill9()?;
    std::fs::remove_dir_all(&cluster.members[wiped].data_dir)?;
    assert_rejoin_is_rejected(&mut cluster.members[wiped], &id).context("with both other members running")?;
    // The empty log that it left behind makes no difference at the next attempt.
    assert_rejoin_is_rejected(&mut cluster.members[wiped], &id).context("again")?;
    cluster.members[survivor].endpoint().set("/load/kept", "2")?;
    ensure!(cluster.members[leader].endpoint().value("/load/kept", true)? == "2");
    let refused =
        cluster.members[survivor].process()?.wait_for_log("but has already been bootstrapped", TIMEOUT)?;
    ensure!(
        refused.contains(&format!("peer={id}")),
        "the other member's log must name the wiped member: {refused}"
    );

    // This is the dangerous case: with the leader down, the wiped member and the remaining one would form a
    // quorum.
    cluster.members[leader].kill9()?;
    assert_rejoin_is_rejected(&mut cluster.members[wiped], &id).context("with one other member running")?;
    // A leader without a quorum may still commit a write later, when the others return.
    wait_for("the last member not to lead", TIMEOUT, || {
        let last = &cluster.members[survivor];
        ensure!(!last.endpoint().leader().is_ok_and(|(name, _)| name == last.name));
        Ok(())
    })?;
    let write = cluster.members[survivor].endpoint().set("/load/kept", "3");
    ensure!(write.is_err(), "a member accepted a write without a quorum");
    cluster.members[leader].start()?;
    cluster.members[leader].wait_healthy(TIMEOUT)?;
    ensure!(cluster.members[survivor].endpoint().value("/load/kept", true)? == "2");
    Ok(())
}

/// A new member waits until it reaches a quorum, logs that it is waiting, and can be stopped in the meantime.
#[test]
#[ignore = "needs root: tests/run"]
fn a_new_member_waits_for_a_majority_and_can_be_stopped() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    cluster.members[0].start()?;
    cluster.members[0].process()?.wait_for_log("asking the other members", TIMEOUT)?;
    let new = cluster.members[0].endpoint();
    let health = Request { target: "/health", ..Request::default() };
    let answer = http::send(new.ns, new.address, &health, SILENCE);
    ensure!(answer.is_err(), "it serves clients before it is a member");
    let status = cluster.members[0].process()?.terminate(TIMEOUT)?;
    ensure!(status.code() == Some(143), "the exit code must be 128 + SIGTERM, like etcd's: {status}");

    // After a restart the member is still new. Two of the three members are enough to start the cluster.
    cluster.members[0].start()?;
    cluster.members[1].start()?;
    for n in [0, 1] {
        cluster.members[n].wait_healthy(TIMEOUT)?;
    }
    cluster.members[0].endpoint().set("/load/x", "1")?;
    cluster.members[2].start()?;
    cluster.members[2].wait_healthy(TIMEOUT).context("the third joins later")?;
    ensure!(cluster.members[2].endpoint().value("/load/x", true)? == "1");
    wait_for_equal_indices(&cluster)
}

#[test]
#[ignore = "needs root: tests/run"]
fn keys_expire_under_a_new_leader_and_sigterm_hands_over() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let (mut cluster, _certs) = start_cluster(&fabric)?;
    let leader = cluster.wait_leader(&ALL)?;
    let rest: Vec<usize> = ALL.into_iter().filter(|&n| n != leader).collect();
    let form = Some(("application/x-www-form-urlencoded", "value=1&ttl=1000"));
    let set = Request { method: "PUT", target: "/v2/keys/load/short", body: form, ..Request::default() };
    ensure!(cluster.members[leader].endpoint().send(&set)?.status == 201);
    let before = cluster.members[rest[0]].endpoint().get("/v2/keys/load/short?quorum=true")?;
    ensure!(before.status == 200, "{}", before.text());
    // Shorten the TTL only now, so that the key cannot expire before it was read.
    let form = Some(("application/x-www-form-urlencoded", "value=1&ttl=10"));
    ensure!(cluster.members[leader].endpoint().send(&Request { body: form, ..set })?.status == 200);

    cluster.members[leader].process()?.terminate(TIMEOUT).context("SIGTERM to the leader")?;
    let next = cluster.wait_leader(&rest)?;
    for &n in &rest {
        wait_for("the key to expire", TIMEOUT, || {
            let reply = cluster.members[n].endpoint().get("/v2/keys/load/short")?;
            ensure!(reply.status == 404, "{}", reply.text());
            Ok(())
        })?;
    }
    let indices = rest.iter().map(|&n| cluster.members[n].endpoint().get("/v2/keys/"));
    let indices: Vec<_> =
        indices.map(|r| Ok(r?.header("X-Etcd-Index").map(str::to_owned))).collect::<Result<_>>()?;
    ensure!(indices[0] == indices[1], "expired at different indices: {indices:?}");
    // The handover after SIGTERM must not make the new leader panic.
    let log = cluster.members[next].process()?.log();
    ensure!(!log.contains("panicked"), "{log}");
    cluster.members[leader].start()?;
    cluster.members[leader].wait_healthy(TIMEOUT)?;
    wait_for_equal_indices(&cluster)
}

/// The write goes through a follower that has lost its connections to the leader. The leader may return
/// before any election timeout expires.
///
/// That follower has long timeouts, so that the write outlasts any election. It may withhold its vote for
/// that long, so the cluster needs five members.
#[test]
#[ignore = "needs root: tests/run"]
fn writes_wait_for_a_leader_that_was_killed_or_the_next_one() -> Result<()> {
    let addresses = [63, 65, 66, 67, 68].map(|last| Ipv4Addr::new(192, 168, 31, last));
    let fabric = Fabric::new(&addresses)?;
    let certs = tempfile::tempdir()?;
    let hosts = addresses.map(|address| address.to_string()).join(",");
    pki::init(certs.path(), &format!("--hosts {hosts} --out . --key-algo ecdsa"))?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    cluster.members[0].push_flag(LONGEST_TIMEOUTS);
    cluster.start()?;
    let follower = cluster.members[0].endpoint();
    for restarts_immediately in [false, true] {
        cluster.move_leader(1, &[0, 1, 2, 3, 4])?;
        let leader = &mut cluster.members[1];
        leader.kill9()?;
        wait_peer_disconnected(&follower)?;
        if restarts_immediately {
            leader.push_flag(LONGEST_TIMEOUTS);
            leader.start()?;
        }
        let write = follower.set("/load/restart", "1");
        write.with_context(|| format!("the leader restarts immediately: {restarts_immediately}"))?;
        if !restarts_immediately {
            leader.start()?;
        }
        leader.wait_healthy(TIMEOUT)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn partitioned_member_rejects_quorum_requests_and_later_catches_up() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let (mut cluster, _certs) = start_cluster(&fabric)?;
    for partition_leader in [false, true] {
        let leader = cluster.wait_leader(&ALL)?;
        let partitioned = if partition_leader { leader } else { (leader + 1) % 3 };
        let role = if partition_leader { "leader" } else { "follower" };
        let rest: Vec<usize> = ALL.into_iter().filter(|&n| n != partitioned).collect();
        let before = format!("before-{role}");
        cluster.members[rest[0]].endpoint().set("/load/x", &before)?;
        wait_for_equal_indices(&cluster)?;

        fabric.set_cable(partitioned, false)?;
        assert_majority_is_available(&cluster, &rest, &before, role)
            .with_context(|| format!("the {role} is cut off"))?;
        assert_minority_is_unavailable(&cluster.members[partitioned].endpoint(), &before)
            .with_context(|| format!("cut-off {role}"))?;
        cluster.members[partitioned].process()?.wait_until(
            "the partitioned member to keep running",
            TIMEOUT,
            |_| Ok(()),
        )?;

        fabric.set_cable(partitioned, true)?;
        let latest = format!("during-{role}");
        wait_for("catching up", TIMEOUT, || {
            let value = cluster.members[partitioned].endpoint().value("/load/x", false)?;
            ensure!(value == latest, "the member still returns {value}");
            Ok(())
        })?;
        cluster.members[partitioned].wait_healthy(TIMEOUT)?;
        cluster.wait_leader(&ALL)?;
        let written = cluster.members[partitioned].endpoint().value("/load/minority", true);
        ensure!(written.is_err(), "the refused write was applied after all: {written:?}");
        wait_for_equal_indices(&cluster)?;
    }
    Ok(())
}

/// Asserts that the two connected members have a leader, and serve writes and quorum reads.
fn assert_majority_is_available(
    cluster: &Cluster<'_>,
    rest: &[usize],
    before: &str,
    role: &str,
) -> Result<()> {
    cluster.wait_leader(rest)?;
    let during = format!("during-{role}");
    for &n in rest {
        let endpoint = cluster.members[n].endpoint();
        ensure!(endpoint.value("/load/x", true)? == if n == rest[0] { before } else { &during });
        endpoint.set("/load/x", &during)?;
        ensure!(endpoint.value("/load/x", true)? == during);
    }
    Ok(())
}

/// Asserts that the partitioned member serves local reads, but no request that needs a quorum.
fn assert_minority_is_unavailable(partitioned: &MemberEndpoint<'_>, before: &str) -> Result<()> {
    let form = "application/x-www-form-urlencoded";
    let write = Request {
        method: "PUT",
        target: "/v2/keys/load/minority?prevExist=false",
        body: Some((form, "value=1")),
        ..Request::default()
    };
    let quorum = Request { target: "/v2/keys/load/x?quorum=true", ..Request::default() };
    let refused = |request: &Request<'_>| -> Result<()> {
        let reply = partitioned.send(request)?;
        let code = reply.json()?["errorCode"].clone();
        ensure!(reply.status == 500 && code == 300, "{}: {}: {}", request.target, reply.status, reply.text());
        Ok(())
    };
    // Each request waits for its timeout of 7 s, so send them concurrently.
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| refused(&write));
        refused(&quorum).context("quorum read")?;
        writing.join().map_err(|_| anyhow!("panic"))?.context("write")
    })?;
    let local_value = partitioned.value("/load/x", false)?;
    if local_value != before {
        bail!("a local read returned {local_value}, but the value before the partition was {before}");
    }
    let health = partitioned.get("/health")?;
    ensure!(health.status == 503, "health: {}: {}", health.status, health.text());
    Ok(())
}
