#![allow(clippy::unwrap_used, reason = "tests")]

//! Restart tests of a data directory with both keyspaces. However much of each was written when the member
//! was killed, the log must supply the rest. The result is compared with a state machine that never stopped.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use raft::eraftpb::Entry;

use super::tests::spawn_log_install;
use super::*;
use crate::config::{Config, Invocation};
use crate::data_dir::{self, OpenedDataDir};
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use crate::state_machine::{Machine, Position};
use crate::storage::checkpoint::sled::SledState;
use crate::storage::raft_log::LogStore as _;
use crate::storage::raft_log::engine::EngineLog;
use crate::storage::segments::builder::ArchiveBuilder;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::snapshot;
use crate::testing::random::SeededRng;
use crate::wire::command::{Command, CommandWithId, RequestId};

fn config(dir: &Path) -> Config {
    let data = format!("--data-dir={}", dir.display());
    let args = ["--name=a", &data, "--initial-cluster=a=http://localhost:2380"].map(str::to_owned);
    match Config::read(&args, &BTreeMap::new()).unwrap() {
        Invocation::Run(config) => *config,
        _ => unreachable!("these arguments always run a member"),
    }
}

/// A member whose steps the test runs sequentially, without the usual threads.
struct TestMember {
    shared: Arc<SharedState>,
    writer: CheckpointWriter<SledState>,
    log: EngineLog,
    raft_inputs: Receiver<Input>,
    keyspace_dirs: KeyspaceDirs,
    _lock: nix::fcntl::Flock<std::fs::File>,
}

impl TestMember {
    fn start(dir: &Path) -> anyhow::Result<TestMember> {
        let opened = data_dir::open(&config(dir), None)?;
        let OpenedDataDir {
            identity,
            machine,
            mut log,
            state,
            archive,
            keyspace_dirs,
            fresh,
            _lock: lock,
            ..
        } = opened;
        let position = machine.applied;
        // Reset the log in the same cases as the Raft core does.
        if fresh || log.installing() == Some(position) {
            log.reset(position, None)?;
        }
        let shared = Arc::new(SharedState::new(identity, "a".to_owned(), machine));
        *shared.archive.lock() = Some(Arc::clone(&archive));
        let (_, jobs) = sync_channel(1);
        let (inputs, raft_inputs) = sync_channel(64);
        let writer = CheckpointWriter::new(state, identity, Arc::clone(&shared), jobs, inputs)
            .with_keyspace(KeyspaceWriter::new(keyspace_dirs.clone(), archive));
        let member = TestMember { shared, writer, log, raft_inputs, keyspace_dirs, _lock: lock };
        let last = member.log.last_index();
        if last > position.index {
            member
                .log
                .entries(position.index + 1, last + 1, u64::MAX)?
                .iter()
                .for_each(|entry| member.apply(entry));
        }
        Ok(member)
    }

    fn apply(&self, entry: &Entry) {
        let mut machine = self.shared.machine.write();
        machine.apply(Position { index: entry.index, term: entry.term }, &entry.data).unwrap();
        self.shared.publish_state(&machine);
    }

    fn append_and_apply(&mut self, entry: &Entry) {
        self.log.append(vec![entry.clone()], None, true).unwrap();
        self.apply(entry);
    }

    /// Compacts the log up to the reported durable index, as the raft thread does.
    fn compact(&mut self) {
        for input in self.raft_inputs.try_iter() {
            if let Input::Durable(index) | Input::Shrink(index) = input
                && index > self.log.truncated().index
            {
                self.log.compact(index).unwrap();
            }
        }
    }

    /// Installs the state of `leader` as a snapshot. `keep_log` simulates a crash before the log is reset.
    fn install(&mut self, leader: &Machine, keep_log: bool) {
        let position = leader.applied;
        self.log.mark_install(Some(position)).unwrap();
        let mut builder =
            ArchiveBuilder::new(self.keyspace_dirs.archive_for_snapshot(position.index).unwrap());
        let machine =
            snapshot::read(&leader.snapshot()[..], &mut |at, record| Ok(builder.add(at, record)?)).unwrap();
        let archive = Some(builder.finish(&machine.keyspace, machine.keyspace_index).unwrap());
        let log = spawn_log_install(&self.shared, position.index);
        assert!(self.writer.install(ReceivedState { machine, archive }, &sync_channel(1).0).unwrap());
        assert!(log.join().unwrap());
        if !keep_log {
            self.log.reset(position, None).unwrap();
        }
    }

    fn state(&self) -> Vec<u8> {
        self.shared.machine.read().snapshot()
    }
}

fn name(key: u64) -> Bytes {
    format!("k{key:02}").into()
}

fn command(rng: &mut SeededRng, machine: &Machine) -> Command {
    let key = rng.below(30);
    let id = rng.below(5).cast_signed() + 1;
    let op = match rng.below(20) {
        0..=5 => {
            let path = format!("/1/{key}");
            let value = rng.below(1000).to_string();
            return Command::V2(crate::keyspace::v2::TreeOp::Set {
                path,
                dir: false,
                value,
                expires_ns: None,
                refresh: false,
            });
        }
        6 => {
            let revision = machine.keyspace.revision() - rng.below(3).cast_signed();
            V3Op::Compact(CompactionRequest { revision, physical: false })
        }
        7 | 8 => {
            V3Op::DeleteRange(DeleteRangeRequest { key: name(key), range_end: name(key + 3), prev_kv: false })
        }
        9 => V3Op::GrantLease(GrantLease { id, ttl_s: 60 }),
        10 => V3Op::RevokeLease(id),
        _ => {
            let value = format!("{:0200}", rng.below(1000)).into();
            let lease = if machine.keyspace.leases().get(id).is_some() { id } else { 0 };
            V3Op::Put(PutRequest { key: name(key), value, lease, ..PutRequest::default() })
        }
    };
    Command::V3(Box::new(V3Request::internal(rng.below(1000).cast_signed(), op)))
}

fn entry(machine: &Machine, command: Command) -> Entry {
    let id = RequestId { member: 1, number: machine.applied.index };
    let data = CommandWithId { id, command }.encode().into();
    Entry { index: machine.applied.index + 1, term: machine.applied.term, data, ..Entry::default() }
}

/// Returns the reference state machine, which applies the same entries as the member but is never restarted.
fn model(dir: &Path) -> Machine {
    let member = TestMember::start(dir).unwrap();
    Machine::from_snapshot(&member.state()).unwrap()
}

fn apply_to_both(model: &mut Machine, member: &mut TestMember, command: Command) {
    let entry = entry(model, command);
    model.apply(Position { index: entry.index, term: entry.term }, &entry.data).unwrap();
    member.append_and_apply(&entry);
}

#[test]
fn member_killed_at_any_point_recovers_its_full_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = model(dir.path());
    let mut rng = SeededRng(7);
    let mut member = TestMember::start(dir.path()).unwrap();
    apply_to_both(&mut model, &mut member, Command::SetClusterVersion("3.5.0".to_owned()));
    let mut behind = 0;
    let mut ahead = 0;
    let mut installed = 0;
    for round in 0..60 {
        for _ in 0..rng.below(40) {
            let command = command(&mut rng, &model);
            apply_to_both(&mut model, &mut member, command);
            match rng.below(30) {
                0 | 1 => drop(member.writer.write_keyspace(false)),
                2 | 3 => drop(member.writer.write_delta(true)),
                4 => member.writer.sync(),
                5 => member.writer.rewrite(),
                _ => {}
            }
            member.writer.report_durable();
            member.compact();
        }
        if rng.below(8) == 0 {
            // The cluster has advanced without this member, which now needs a snapshot.
            for _ in 0..50 {
                let entry = entry(&model, command(&mut rng, &model));
                model.apply(Position { index: entry.index, term: entry.term }, &entry.data).unwrap();
            }
            member.install(&model, rng.below(2) == 0);
            installed += 1;
            if member.log.installing().is_none() {
                let command = command(&mut rng, &model);
                apply_to_both(&mut model, &mut member, command);
            }
        }
        assert!(member.state() == model.snapshot(), "round {round}, before it was killed");
        let checkpoint_index = member.writer.applied;
        let summary = member.shared.archive.lock().as_ref().and_then(|archive| archive.summary());
        behind += u32::from(summary.is_some_and(|summary| summary.index < checkpoint_index));
        ahead += u32::from(summary.is_some_and(|summary| summary.index > checkpoint_index));
        drop(member);
        member = TestMember::start(dir.path()).unwrap();
        assert!(member.state() == model.snapshot(), "round {round}, after it was killed");
        assert_eq!(member.shared.machine.read().full_digest(), model.full_digest());
        let dirs = std::fs::read_dir(dir.path().join("member/keyspace")).map_or(0, Iterator::count);
        assert!(dirs <= 1, "round {round}: {dirs} keyspaces are left");
    }
    assert!(
        behind > 3 && ahead > 3 && installed > 2,
        "too few cases: keyspace behind {behind}, keyspace ahead {ahead}, snapshots installed {installed}"
    );
}

/// Returns a request for some keys at a revision that can be read.
fn random_range(rng: &mut SeededRng, model: &Machine) -> RangeRequest {
    let (oldest, newest) = (model.keyspace.compacted().max(1), model.keyspace.revision());
    let revision = newest - rng.below((newest - oldest + 1).cast_unsigned()).cast_signed();
    let keys_only = rng.below(8) == 0;
    RangeRequest { key: name(rng.below(30)), range_end: name(30), revision, keys_only, ..Default::default() }
}

/// The model has no archive, and so no cache. The member's cache is switched off, tiny, full or ample.
#[test]
fn cached_ranges_equal_those_of_a_member_without_a_cache() {
    for (seed, limit) in (0..).zip([0, 100, 8 << 10, 1 << 20]) {
        let dir = tempfile::tempdir().unwrap();
        let mut model = model(dir.path());
        let mut rng = SeededRng(seed);
        let mut member = TestMember::start(dir.path()).unwrap();
        apply_to_both(&mut model, &mut member, Command::SetClusterVersion("3.5.0".to_owned()));
        // This cluster has other values at the same revisions, as one does after a restore.
        let mut other = Machine::from_snapshot(&model.snapshot()).unwrap();
        let mut saved_reads = 0;

        for step in 0..500 {
            // This range is selected now, and loaded after whatever happens in this step.
            let slow = random_range(&mut rng, &model);
            let slow_selection = member.shared.machine.read().keyspace.select(&slow).unwrap();
            let slow_response = model.keyspace.range(&slow).unwrap();

            match rng.below(100) {
                0..=14 => drop(member.writer.write_keyspace(false)),
                15..=17 => member.shared.defragment().unwrap(),
                18 => {
                    drop(member);
                    member = TestMember::start(dir.path()).unwrap();
                }
                19 | 20 => {
                    while other.applied.index <= model.applied.index {
                        let entry = entry(&other, command(&mut rng, &other));
                        other.apply(Position { index: entry.index, term: entry.term }, &entry.data).unwrap();
                    }
                    std::mem::swap(&mut model, &mut other);
                    member.install(&model, false);
                }
                _ => {
                    let command = command(&mut rng, &model);
                    apply_to_both(&mut model, &mut member, command);
                }
            }

            let keyspace = &member.shared.machine.read().keyspace;
            let cache = keyspace.records().cache();
            cache.set_limit(limit);
            let case = format!("step {step} with a cache of {limit} bytes");
            assert_eq!(slow_selection.load(&slow).unwrap(), slow_response, "{case}");

            let request = random_range(&mut rng, &model);
            let expected = model.keyspace.range(&request).unwrap();
            let [first, second] = [(); 2].map(|()| {
                let selection = keyspace.select(&request).unwrap();
                assert_eq!(selection.load(&request).unwrap(), expected, "{case}");
                selection.load_cost().reads
            });
            saved_reads += first.saturating_sub(second);
            assert!(cache.memory() <= limit, "{case}");
        }
        assert_eq!(saved_reads > 0, limit > 100, "a cache of {limit} bytes has saved {saved_reads} reads");
    }
}

#[tokio::test(start_paused = true)]
async fn a_defragmentation_waits_for_a_slow_disk_but_not_for_one_that_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = TestMember::start(dir.path()).unwrap();
    let shared = Arc::clone(&member.shared);
    let waits =
        async || tokio::time::timeout(Duration::from_secs(600), shared.wait_for_compaction()).await.is_err();
    let apply = |member: &mut TestMember, op| {
        let entry = entry(&shared.machine.read(), Command::V3(Box::new(V3Request::internal(0, op))));
        member.append_and_apply(&entry);
    };
    apply(&mut member, V3Op::Put(PutRequest { key: name(1), ..PutRequest::default() }));
    member.writer.write_changes();
    // This compaction removes nothing, but must still be written.
    apply(&mut member, V3Op::Compact(CompactionRequest { revision: 2, physical: false }));
    assert!(waits().await);

    *shared.checkpoint_error.lock() = Some("I/O error".to_owned());
    assert!(!waits().await);
    *shared.checkpoint_error.lock() = None;
    shared.disk.set_snapshot_alarm(Some("no room for a snapshot".to_owned()));
    assert!(!waits().await);
    shared.disk.set_snapshot_alarm(None);
    shared.disk.record_disk_full();
    assert!(!waits().await);
    shared.disk.record_write_succeeded();

    assert!(waits().await);
    member.writer.write_changes();
    assert!(!waits().await);
}

#[test]
fn a_member_without_v3_keys_writes_nothing_for_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = model(dir.path());
    let mut member = TestMember::start(dir.path()).unwrap();
    apply_to_both(&mut model, &mut member, Command::SetClusterVersion("3.5.0".to_owned()));
    member.writer.sync();
    let reports: Vec<Input> = member.raft_inputs.try_iter().collect();
    assert!(matches!(reports[..], [Input::Durable(index)] if index == model.applied.index));
    assert!(!dir.path().join("member/keyspace").exists());
    assert_eq!(
        member.state()[0],
        3,
        "the snapshot must use format version 3, which builds without a v3 keyspace can read"
    );
}

/// An old copy of the keyspace must be rejected if the log no longer has the entries that it is missing.
#[test]
fn a_keyspace_that_is_older_than_the_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = model(dir.path());
    let mut rng = SeededRng(3);
    let mut member = TestMember::start(dir.path()).unwrap();
    apply_to_both(&mut model, &mut member, Command::SetClusterVersion("3.5.0".to_owned()));
    let file = dir.path().join("member/keyspace/0-0/1-1.keys");
    let mut old = Vec::new();
    for round in 0..3 {
        for _ in 0..30 {
            let command = command(&mut rng, &model);
            apply_to_both(&mut model, &mut member, command);
        }
        member.writer.sync();
        member.compact();
        if round == 1 {
            old = std::fs::read(&file).unwrap();
        }
    }
    drop(member);
    let current = std::fs::read(&file).unwrap();
    std::fs::write(&file, &old).unwrap();
    let start_error = || format!("{:#}", TestMember::start(dir.path()).err().unwrap());
    assert!(
        start_error().contains("v3 keyspace") && start_error().contains("the raft log begins after entry"),
        "{}",
        start_error()
    );
    std::fs::remove_dir_all(dir.path().join("member/keyspace")).unwrap();
    assert!(start_error().contains("member/keyspace: missing"), "{}", start_error());
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(&file, &current).unwrap();
    assert!(TestMember::start(dir.path()).unwrap().state() == model.snapshot());
}
