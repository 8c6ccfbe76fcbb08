#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests which entries the thread that runs Raft applies itself. The test plays both threads in turn, so it
//! would hang if the first one waited for the second, or for a lock.

use etcd_proto::etcdserverpb::compare::CompareTarget;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::*;
use crate::consensus::replica::apply::EntryApplier;
use crate::keyspace::v2::TreeOp;
use crate::keyspace::v3::request::{V3Op, V3Request};
use crate::server::threads::checkpoint::Job;
use crate::shared::SharedState;
use crate::state_machine::membership::Membership;
use crate::state_machine::{Machine, Position};
use crate::storage::checkpoint::MemberIdentity;
use crate::testing::random::SeededRng;
use crate::wire::command::{Command, CommandWithId, RequestId};

struct TestMember {
    shared: Arc<SharedState>,
    queue: ApplyQueue,
    thread: ApplyThread,
    jobs: Receiver<Job>,
    /// The state that results from applying all submitted entries in order.
    model: Machine,
}

impl TestMember {
    /// Creates a member that requests a checkpoint sync every `snapshot_count` entries.
    fn new(snapshot_count: u64) -> TestMember {
        let machine = || Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
        let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine()));
        let (job_sender, jobs) = sync_channel(8);
        let entry_applier = EntryApplier::new(snapshot_count, machine().applied.index);
        let applier = Applier::new(Arc::clone(&shared), sync_channel(1).0, job_sender, entry_applier);
        let (queue, thread) = apply_queue(applier);
        TestMember { shared, queue, thread, jobs, model: machine() }
    }

    /// Submits one batch. Returns whether the state has all entries afterwards.
    fn submit(&mut self, commands: impl IntoIterator<Item = Command>) -> bool {
        let mut entries = Vec::new();
        for command in commands {
            let index = self.model.applied.index + 1;
            let data = CommandWithId { id: RequestId { member: 1, number: index }, command }.encode();
            self.model.apply(Position { index, term: 1 }, &data).unwrap();
            entries.push(Entry { index, term: 1, data: data.into(), ..Entry::default() });
        }
        assert!(self.queue.submit(ApplyTask::Apply(entries)).unwrap().is_none());
        self.shared.applied.load(Ordering::SeqCst) == self.model.applied.index
    }

    /// Lets the apply thread run up to `tasks` tasks.
    fn run_thread(&self, tasks: usize) {
        for task in self.thread.tasks.try_iter().take(tasks) {
            self.thread.run_task(task).unwrap();
        }
    }
}

fn v3(op: V3Op) -> Command {
    Command::V3(Box::new(V3Request::internal(0, op)))
}

fn put(key: u64, bytes: usize) -> PutRequest {
    PutRequest { key: format!("k{key}").into(), value: vec![7; bytes].into(), ..PutRequest::default() }
}

fn txn(target: CompareTarget, range_end: &'static str, op: TxnOp) -> Command {
    let compare =
        Compare { key: "k".into(), range_end: range_end.into(), target: target.into(), ..Compare::default() };
    let success = vec![RequestOp { request: Some(op) }];
    v3(V3Op::Txn(TxnRequest { compare: vec![compare], success, failure: Vec::new() }))
}

fn quick_commands(key: u64) -> Vec<Command> {
    let path = format!("/1/dir/{key}");
    vec![
        Command::V2(TreeOp::Set { path, dir: false, value: "v".into(), expires_ns: None, refresh: false }),
        v3(V3Op::Put(put(key, 10))),
        v3(V3Op::DeleteRange(DeleteRangeRequest { key: put(key, 0).key, ..DeleteRangeRequest::default() })),
        txn(CompareTarget::Mod, "", TxnOp::RequestPut(put(key, 2000))),
    ]
}

/// Returns commands that may read the disk, touch any number of keys, or are large.
fn slow_commands(key: u64) -> Vec<Command> {
    let delete_all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    vec![
        Command::V2(TreeOp::Delete { path: "/1/dir".to_owned(), dir: true, recursive: true }),
        Command::Expire { now_ns: 0, most: 1 },
        v3(V3Op::Put(put(key, MAX_INLINE_BYTES))),
        v3(V3Op::Put(PutRequest { ignore_value: true, ..put(key, 0) })),
        v3(V3Op::DeleteRange(delete_all.clone())),
        v3(V3Op::RevokeLease(1)),
        txn(CompareTarget::Value, "", TxnOp::RequestPut(put(key, 1))),
        txn(CompareTarget::Mod, "l", TxnOp::RequestPut(put(key, 1))),
        txn(CompareTarget::Mod, "", TxnOp::RequestDeleteRange(delete_all)),
    ]
}

#[test]
fn only_quick_commands_skip_the_queue_and_only_while_it_is_empty() {
    let mut member = TestMember::new(1_000_000);
    for slow in slow_commands(1) {
        let case = format!("{:.80}", format!("{slow:?}"));
        for quick in quick_commands(1) {
            assert!(member.submit([quick]), "before {case}");
        }
        assert!(!member.submit([slow]), "{case}");
        assert!(!member.submit([v3(V3Op::Put(put(1, 1)))]), "a put has overtaken {case}");
        member.run_thread(2);
    }
}

#[test]
fn the_raft_thread_does_not_wait_for_a_reader() {
    let mut member = TestMember::new(1_000_000);
    let shared = Arc::clone(&member.shared);
    let reader = shared.machine.read();
    assert!(!member.submit(quick_commands(1)));

    drop(reader);
    member.run_thread(1);
    assert_eq!(shared.machine.read().full_digest(), member.model.full_digest());
}

#[test]
fn only_the_apply_thread_requests_a_checkpoint() {
    let mut member = TestMember::new(4);
    for quick in quick_commands(1) {
        assert!(member.submit([quick]));
    }
    assert!(member.jobs.try_recv().is_err());

    member.run_thread(1);
    assert!(matches!(member.jobs.try_recv(), Ok(Job::Sync)));
}

#[test]
fn a_damaged_entry_stops_the_apply_thread_and_all_later_entries() {
    let mut member = TestMember::new(1_000_000);
    let damaged = Entry { index: 1, term: 1, data: vec![0xff].into(), ..Entry::default() };
    member.queue.submit(ApplyTask::Apply(vec![damaged])).unwrap();
    assert!(member.thread.run_task(member.thread.tasks.recv().unwrap()).is_err());
    assert!(!member.submit([v3(V3Op::Put(put(1, 1)))]));
}

#[test]
fn entries_are_applied_once_and_in_order_whichever_thread_applies_them() {
    let mut inline_batches = 0;
    for seed in 0..20 {
        let mut rng = SeededRng(seed);
        let mut member = TestMember::new(50);
        for _ in 0..60 {
            let command = |_| {
                let key = rng.below(5);
                let mut commands = if rng.below(8) == 0 { slow_commands(key) } else { quick_commands(key) };
                commands.swap_remove(usize::try_from(rng.below(commands.len() as u64)).unwrap())
            };
            let batch: Vec<Command> = (0..3).map(command).collect();
            inline_batches += u32::from(member.submit(batch));
            member.run_thread(usize::try_from(rng.below(3)).unwrap());
            member.jobs.try_iter().for_each(drop);
        }

        member.run_thread(TASK_QUEUE);
        assert_eq!(member.shared.machine.read().full_digest(), member.model.full_digest(), "seed {seed}");
    }
    assert!(inline_batches > 0);
}
