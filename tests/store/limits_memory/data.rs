//! Tests one invariant with seeded data of skewed shapes: no sequence of valid requests takes a member beyond
//! its memory, whether it serves, restarts, or receives a snapshot.

use std::process::Command;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use store_client::v3::proto::etcdserverpb::kv_client::KvClient;
use store_client::v3::proto::etcdserverpb::lease_client::LeaseClient;
use store_client::v3::proto::etcdserverpb::request_op::Request as Op;
use store_client::v3::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    WatchCreateRequest,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::Request;
use weft_tests::memory_group::MemoryGroup;
use weft_tests::rng::Rng;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, programs};

use super::{Client, Refusal, TOO_LARGE, below, pick, txn_of};
use crate::linear::env_number;
use crate::metrics::metrics;

/// The lease of [`Shape::OneLease`].
const LEASE: i64 = 7;
/// The member that has the least memory, and misses writes.
const SMALL: usize = 2;
const LEADER: usize = 1;
const PUTS_PER_TXN: u64 = 128;
const WRITERS: u64 = 4;

/// The way in which writes fill the store.
#[derive(Debug, Clone, Copy)]
enum Shape {
    /// Ever new v3 keys, which one request deletes.
    NewKeys,
    /// The same, with all keys attached to one lease.
    OneLease,
    /// Ever new revisions of a few v3 keys.
    BusyKeys,
    /// v2 keys with large values.
    V2Values,
    /// v2 keys in deep directories.
    V2Directories,
}

impl Shape {
    /// Returns the memory of the small member. Revisions are so small that filling more would take long.
    fn memory(self) -> u64 {
        if matches!(self, Shape::BusyKeys) { 128 << 20 } else { 256 << 20 }
    }
}

/// Three members, each in a cgroup of its own. The fields are dropped in order, so the cgroups outlive them.
struct SmallCluster {
    cluster: Cluster<'static>,
    runtime: Runtime,
    groups: Vec<(MemoryGroup, TempDir)>,
}

impl SmallCluster {
    fn start(memory: u64) -> Result<SmallCluster> {
        let cluster = Cluster::on_loopback(Server::Weft, 3)?;
        let mut small = SmallCluster { cluster, runtime: Runtime::new()?, groups: Vec::new() };
        for member in 0..3 {
            // The others have more memory, so only the small member's limit can stop their clients.
            small.set_memory(member, if member == SMALL { memory } else { memory + memory / 2 })?;
            small.cluster.members[member].push_flag("--snapshot-count=500");
        }
        small.cluster.start_with_stable_leader()?;
        Ok(small)
    }

    /// Sets the memory that a member gets at its next start.
    fn set_memory(&mut self, member: usize, memory: u64) -> Result<()> {
        let (group, dir) = (MemoryGroup::new(memory)?, tempfile::tempdir()?);
        self.cluster.members[member].set_program(group.program(&Server::Weft.program()?, dir.path())?);
        self.groups.push((group, dir));
        Ok(())
    }

    fn client(&self, member: usize) -> Client<'_> {
        Client { endpoint: self.cluster.members[member].endpoint(), runtime: &self.runtime }
    }

    fn metric(&self, member: usize, name: &str) -> Result<f64> {
        let samples = metrics(&self.cluster.members[member].endpoint())?;
        Ok(samples.iter().filter(|(sample, _)| sample.starts_with(name)).map(|(_, value)| value).sum())
    }

    fn check_running(&mut self) -> Result<()> {
        for member in &mut self.cluster.members {
            ensure!(member.process()?.is_running()?, "{} has run out of memory", member.name);
        }
        Ok(())
    }

    /// Renews a v2 key until the leader's log no longer has the entries that the stopped small member lacks.
    fn outrun_small(&mut self) -> Result<()> {
        // A leader keeps its log for a member that it has heard from recently.
        [0, LEADER].into_iter().try_for_each(|leader| self.cluster.move_leader(leader, &[0, LEADER]))?;
        let missed_index = self.metric(LEADER, "etcd_server_proposals_applied_total")?;

        wait_for("the leader to compact its log", TIMEOUT, || {
            let endpoint = self.client(LEADER).endpoint;
            (0..1000).try_for_each(|_| endpoint.set("/lease", "v").map(drop))?;
            let log = self.cluster.members[LEADER].process()?.log();
            let last = log.lines().rfind(|line| line.contains("compacted the raft log"));
            let index = last.and_then(|line| line.split_once(" index=")?.1.split(' ').next());
            ensure!(index.context("no compaction")?.parse::<f64>()? > missed_index, "{last:?}");
            Ok(())
        })
    }

    /// Kills the small member, runs `meanwhile`, and waits until the member has started and caught up.
    fn restart_small(&mut self, meanwhile: impl FnOnce(&mut SmallCluster) -> Result<()>) -> Result<()> {
        self.check_running()?;
        self.cluster.members[SMALL].kill9()?;
        meanwhile(self)?;
        self.cluster.members[SMALL].start()?;
        let caught_up = wait_for("the small member to catch up", TIMEOUT, || {
            let is_running = self.cluster.members[SMALL].process()?.is_running()?;
            if is_running { self.client(SMALL).endpoint.value("/lease", true).map(drop) } else { Ok(()) }
        });
        self.check_running().and(caught_up)
    }
}

/// Makes the write with this number. Returns whether the store has accepted it.
fn write(client: Client<'_>, shape: Shape, number: u64, padding: &str) -> Result<bool> {
    let v3_puts = |first: u64, lease| {
        let put = |number| {
            let key = format!("data/{number:08}{padding}").into();
            Op::RequestPut(PutRequest { key, lease, ..PutRequest::default() })
        };
        match client.txn(txn_of((first..first + PUTS_PER_TXN).map(put)))? {
            Ok(()) => Ok(true),
            Err(Refusal(message)) if message.ends_with("database space exceeded") => Ok(false),
            Err(refusal) => Err(anyhow!(refusal)),
        }
    };
    let v2_set = |key: &str, value: &str| match client.endpoint.set(key, value) {
        Ok(_) => Ok(true),
        Err(error) if error.to_string().contains("has filled a member's memory") => Ok(false),
        Err(error) => Err(error),
    };
    match shape {
        Shape::NewKeys => v3_puts(number * PUTS_PER_TXN, 0),
        Shape::OneLease => v3_puts(number * PUTS_PER_TXN, LEASE),
        Shape::BusyKeys => v3_puts(0, 0),
        Shape::V2Values => v2_set(&format!("/data/{number}"), &padding.repeat(5000)),
        Shape::V2Directories => v2_set(&format!("/data/{number}{padding}{}", "/d".repeat(50)), "v"),
    }
}

/// Works like [`write`], but repeats a write that an almost full member refuses because of the pending ones.
fn write_when_idle(client: Client<'_>, shape: Shape, number: u64, padding: &str) -> Result<bool> {
    wait_for("the pending writes", TIMEOUT, || match write(client, shape, number, padding) {
        Err(error) if error.to_string().contains("the pending writes could fill") => Err(error),
        result => Ok(result),
    })?
}

/// Writes through the two larger members until they refuse.
fn fill(small: &SmallCluster, shape: Shape, padding: &str) -> Result<()> {
    // Even the smallest write takes 40 bytes for each of its puts.
    let max_writes = shape.memory() / (40 * PUTS_PER_TXN);
    thread::scope(|scope| {
        let writer = |writer: u64| {
            let client = small.client(usize::from(writer.is_multiple_of(2)));
            scope.spawn(move || {
                for round in 0..max_writes / WRITERS {
                    if !write_when_idle(client, shape, round * WRITERS + writer, padding)? {
                        return Ok(());
                    }
                }
                Err(anyhow!("no write was refused"))
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(writer).collect();
        writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| anyhow!("a panic"))?)
    })
}

/// Deletes all data with one request. Returns the revision of the v3 keyspace.
fn delete_all(client: Client<'_>, shape: Shape) -> Result<i64> {
    let RangeRequest { key, range_end, .. } = below("data");
    match shape {
        Shape::NewKeys | Shape::BusyKeys => {
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            client.run(async |client| KvClient::new(client.channel()).delete_range(delete).await)??;
        }
        Shape::OneLease => {
            let revoke = LeaseRevokeRequest { id: LEASE };
            client.run(async |client| LeaseClient::new(client.channel()).lease_revoke(revoke).await)??;
        }
        Shape::V2Values | Shape::V2Directories => {
            let delete =
                Request { method: "DELETE", target: "/v2/keys/data?recursive=true", ..Request::default() };
            let reply = client.endpoint.send(&delete)?;
            ensure!(reply.status == 200, "{}", reply.text());
        }
    }

    let left = client.run(async |client| KvClient::new(client.channel()).range(below("data")).await)??;
    ensure!(left.get_ref().count == 0);
    Ok(left.get_ref().header.context("no header")?.revision)
}

/// Checks that a delete of all keys cancels the watch of all of them, and reaches the watch of one.
fn delete_all_under_watches(client: Client<'_>, shape: Shape, padding: &str) -> Result<i64> {
    let RangeRequest { key, range_end, .. } = below("data");
    let one_key = format!("data/{:08}{padding}", 100);
    let all = WatchCreateRequest { key, range_end, watch_id: 1, fragment: true, ..Default::default() };
    let one = WatchCreateRequest { key: one_key.clone().into(), watch_id: 2, ..Default::default() };
    let mut responses = client.watch_all([all, one])?;
    let revision = delete_all(client, shape)?;

    let mut next = || client.run(async |_| responses.message().await)??.context("the stream has ended");
    let (all, one) = (next()?, next()?);
    ensure!(all.canceled && all.cancel_reason.contains(TOO_LARGE), "{:.300}", format!("{all:?}"));
    ensure!(all.compact_revision == revision + 1);
    let deleted: Vec<_> = one.events.iter().filter_map(|event| event.kv.as_ref()).collect();
    ensure!(matches!(deleted[..], [kv] if kv.key == one_key && kv.mod_revision == revision), "{one:?}");
    Ok(revision)
}

/// Fills the store, restarts the small member with and without a snapshot, and empties the store again.
fn fill_and_empty(shape: Shape, rng: &mut Rng) -> Result<()> {
    let mut small = SmallCluster::start(shape.memory())?;
    let padding = "k".repeat(pick(rng, &[4, 20, 200]));
    let client = small.client(0);
    client.endpoint.set("/lease", "v")?;
    let grant = LeaseGrantRequest { id: LEASE, ttl: 3600 };
    client.run(async |client| LeaseClient::new(client.channel()).lease_grant(grant).await)??;

    let filled = fill(&small, shape, &padding);
    small.check_running().and(filled)?;
    let used = small.metric(SMALL, "weft_store_data_memory_bytes")?;
    ensure!(used > 0.9 * small.metric(SMALL, "weft_store_data_memory_limit_bytes")?, "{used} bytes");
    let url = format!("http://{}", small.client(0).endpoint.address);
    let health = command::run(Command::new(programs::ours("cli")?).args(["health", "--endpoints", &url]))?;
    ensure!(health.stdout.contains("[store-memory]"), "{health}");
    ensure!(health.stdout.contains("has filled a member's memory"), "{health}");
    let renewal = small.client(0).endpoint.send(&post("/v3/lease/keepalive", r#"{"ID": 7}"#))?;
    ensure!(renewal.text().contains(r#""TTL":"3600""#), "{}", renewal.text());
    // This is how a host renews its subnet.
    let (client, id) = (small.client(SMALL), LEASE + 1);
    let grant = LeaseGrantRequest { id, ttl: 24 * 3600 };
    client.run(async |client| LeaseClient::new(client.channel()).lease_grant(grant).await)??;
    let key = "/coreos.com/network/subnets/10.1.2.0-24".into();
    client.txn(txn_of([Op::RequestPut(PutRequest { key, lease: id, ..PutRequest::default() })]))??;

    // The member holds the old and the new state while it installs the snapshot.
    small.restart_small(SmallCluster::outrun_small)?;
    ensure!(small.metric(SMALL, "etcd_network_snapshot_receive_success")? > 0.0, "no snapshot was sent");

    let revision = match shape {
        Shape::NewKeys | Shape::OneLease => delete_all_under_watches(small.client(SMALL), shape, &padding),
        Shape::BusyKeys | Shape::V2Values | Shape::V2Directories => delete_all(small.client(SMALL), shape),
    };
    let revision = small.check_running().and(revision)?;
    small.restart_small(|_| Ok(()))?;

    let compact = CompactionRequest { revision, physical: false };
    small.client(0).run(async |client| KvClient::new(client.channel()).compact(compact).await)??;
    let accepted = wait_for("all members to accept writes again", TIMEOUT, || {
        // The history of the v2 keys may keep half of the limit.
        let left = small.metric(SMALL, "weft_store_data_memory_bytes")?;
        ensure!(left < 0.6 * used, "{left} of {used} bytes are left");
        for member in 0..3 {
            ensure!(write(small.client(member), Shape::NewKeys, 0, "")?, "member {member} refuses");
        }
        Ok(())
    });
    small.check_running().and(accepted)?;
    small.restart_small(|_| Ok(()))
}

fn check_shapes(shapes: &[Shape]) -> Result<()> {
    let seed = env_number("WEFT_FAULT_SEED")?.unwrap_or(1);
    let mut rng = Rng::new(seed);
    for &shape in shapes {
        fill_and_empty(shape, &mut rng).with_context(|| format!("{shape:?}, WEFT_FAULT_SEED={seed}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn members_stay_within_their_memory_with_many_v3_keys() -> Result<()> {
    check_shapes(&[Shape::NewKeys, Shape::OneLease])
}

#[test]
#[ignore = "needs root: tests/run"]
fn members_stay_within_their_memory_with_a_long_history() -> Result<()> {
    check_shapes(&[Shape::BusyKeys])
}

#[test]
#[ignore = "needs root: tests/run"]
fn members_stay_within_their_memory_with_v2_keys() -> Result<()> {
    check_shapes(&[Shape::V2Values, Shape::V2Directories])
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_member_that_is_down_is_not_outgrown_and_no_snapshot_kills_it() -> Result<()> {
    let memory = Shape::V2Values.memory();
    let mut small = SmallCluster::start(memory)?;
    small.client(0).endpoint.set("/lease", "v")?;
    for member in &small.cluster.members[..SMALL] {
        let file = member.data_dir.join("member/data-limits");
        wait_for("the small member's limit to be saved", TIMEOUT, || Ok(file.metadata()?))?;
    }
    let limit = small.metric(SMALL, "weft_store_data_memory_limit_bytes")?;

    small.restart_small(|small| {
        // The others must remember the limit.
        for member in &mut small.cluster.members[..SMALL] {
            member.kill9()?;
            member.start()?;
        }
        wait_for("a write through both members", TIMEOUT, || {
            (0..SMALL).try_for_each(|member| small.client(member).endpoint.set("/lease", "v").map(drop))
        })?;
        fill(small, Shape::V2Values, &"k".repeat(200))?;
        let used = small.metric(LEADER, "weft_store_data_memory_bytes")?;
        ensure!((0.9 * limit..1.1 * limit).contains(&used), "{used} bytes, with a limit of {limit}");
        small.outrun_small()?;

        // With less memory than before, the snapshot does not fit.
        small.set_memory(SMALL, memory / 4)?;
        small.cluster.members[SMALL].start()?;
        small.cluster.members[SMALL].process()?.wait_for_log("not enough memory to load", TIMEOUT)?;
        small.check_running()?;
        small.cluster.members[SMALL].kill9()?;
        small.set_memory(SMALL, memory)
    })
}
