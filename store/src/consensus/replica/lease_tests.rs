#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests lease queries in an in-process cluster of three replicas whose disks stall. Messages are delivered
//! and entries are applied instantly.

use std::collections::{BTreeMap, BTreeSet};

use etcd_proto::authpb::Permission;
use etcd_proto::authpb::permission::Type;
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest, DeleteRangeRequest, PutRequest, RequestOp,
    TxnRequest,
};

use super::*;
use crate::auth::change::{NewUser, UserChange, UserChangeKind};
use crate::consensus::raft_node::RaftNodeConfig;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request, V3Response};
use crate::state_machine::membership::{Member, Membership};
use crate::state_machine::{CommandResponse, Machine};
use crate::storage::raft_log::mem::MemLog;
use crate::wire::command::RequestId;

const TICK: Duration = Duration::from_millis(100);
/// The time to live of all leases, in seconds and in ticks.
const TTL_S: i64 = 3;
const TTL_TICKS: u32 = 30;
const ALL: [usize; 3] = [0, 1, 2];

struct NoReader;

impl ReadWaiter for NoReader {
    fn is_gone(&self) -> bool {
        true
    }
}

struct State {
    machine: Machine,
    awaited: BTreeSet<u64>,
}

impl ReplicaContext for State {
    fn is_connected(&self, _: u64) -> bool {
        true
    }
    fn next_expiry(&self) -> Option<i64> {
        None
    }
    fn next_lease_end(&self) -> Option<i64> {
        self.machine.keyspace.leases().next_expiry()
    }
    fn lease_checkpoint(&self) -> Option<i64> {
        self.machine.keyspace.leases().checkpoint()
    }
    fn lease(&self, query: &LeaseQuery) -> Option<LeaseTimes> {
        query.look_up(&self.machine)
    }
    fn is_restricted(&self, user: &str) -> bool {
        self.machine.keyspace.users().is_restricted(user)
    }
    fn is_awaited(&self, number: u64) -> bool {
        self.awaited.contains(&number)
    }
    fn missing_secret(&self) -> Option<Vec<u8>> {
        None
    }
    fn api(&self) -> ClusterApi {
        ClusterApi::V3
    }
    fn pending_role_changes(&self) -> Vec<RoleChange> {
        Vec::new()
    }
    fn next_consistency_check(&self) -> Result<Option<Command>, StateBusy> {
        Ok(None)
    }
    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy> {
        Ok(None)
    }
}

struct TestCluster {
    members: Vec<(Replica<MemLog, NoReader>, State)>,
    start: Instant,
    ticks: u32,
    requests: u64,
    /// The TTL in the response to each renewal, by request number.
    responses: BTreeMap<u64, i64>,
    /// The result of each TTL lookup, by request number.
    lookups: BTreeMap<u64, Option<LeaseTtl>>,
    /// The member whose messages are lost, in both directions.
    cut_off: Option<u64>,
    /// The member that applies nothing.
    not_applying: Option<u64>,
    /// The member that reports the feature level of release 0.8.0.
    with_min_level: Option<u64>,
    /// The user who sends the requests.
    user: &'static str,
}

impl TestCluster {
    /// Creates three members, of which the first is the leader, and grants the leases 1 and 2.
    fn new() -> TestCluster {
        TestCluster::with_checkpoints(false)
    }

    fn with_checkpoints(lease_checkpoints: bool) -> TestCluster {
        let start = crate::os::clock::now();
        let member = |id| {
            let listed = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
            let machine = Machine::bootstrap(Membership::bootstrap(vec![listed]));
            let fixed_election_ticks = Some(10 + 2 * usize::try_from(id).unwrap());
            let config = RaftNodeConfig { id, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks };
            let node = RaftNode::new(&config, vec![1, 2, 3], machine.applied, MemLog::default()).unwrap();
            let settings = ReplicaSettings {
                lease_checkpoints,
                lease_restart_delay: RESTART_DELAY,
                member: id,
                tick: TICK,
                incarnation: 7,
                cluster_version: "3.5.0",
                check_period: None,
                catch_up_entries: CATCH_UP_ENTRIES,
                max_unapplied: backlog::MAX_UNAPPLIED,
                request_timeout: Duration::from_secs(7),
                strict_removals: true,
                expire_batch_size: 10,
            };
            let replica = Replica::new(node, machine.applied.index, settings, start);
            (replica, State { machine, awaited: BTreeSet::new() })
        };
        let mut cluster = TestCluster {
            members: (1..=3).map(member).collect(),
            start,
            ticks: 0,
            requests: 0,
            responses: BTreeMap::new(),
            lookups: BTreeMap::new(),
            cut_off: None,
            not_applying: None,
            with_min_level: None,
            user: "",
        };
        cluster.advance(20);
        assert!(cluster.is_leader(0));
        for id in [1, 2] {
            cluster.request(0, V3Op::GrantLease(GrantLease { id, ttl_s: TTL_S }));
        }
        cluster.advance(1);
        assert!(cluster.has_lease(0, 1) && cluster.has_lease(0, 2));
        cluster
    }

    fn now(&self) -> Now {
        let steady_ns = i64::from(self.ticks) * 100_000_000;
        Now { monotonic: self.start + TICK * self.ticks, wall_ns: steady_ns, steady_ns }
    }

    fn is_leader(&self, member: usize) -> bool {
        self.members[member].0.leadership().is_leader
    }

    fn has_lease(&self, member: usize, lease: i64) -> bool {
        self.members[member].1.machine.keyspace.leases().get(lease).is_some()
    }

    fn stall(&mut self, members: &[usize], stalls: bool) {
        for member in members {
            self.members[*member].0.node.log_mut().stall(stalls);
        }
    }

    /// Sends a client's request to a member, and returns its number.
    fn request(&mut self, member: usize, op: V3Op) -> u64 {
        self.requests += 1;
        let number = self.requests;
        let deadline = self.now().monotonic + Duration::from_secs(7);
        let command = Command::V3(Box::new(V3Request {
            user: Some(self.user.to_owned()),
            ..V3Request::internal(0, op)
        }));
        let (replica, state) = &mut self.members[member];
        let id = RequestId { member: replica.settings.member, number };
        let renewal = LeaseQuery::from_command(&command);
        let data = CommandWithId { id, command }.encode().into();
        state.awaited.insert(number);
        replica.propose(Proposal { number, data, ttl_ns: Some(0), deadline, renewal, memory: None });
        number
    }

    /// Enables authentication. The user `app` may write the keys from `a` up to `m`.
    fn enable_auth(&mut self) {
        let perm = Permission { perm_type: Type::Write as i32, key: "a".into(), range_end: "m".into() };
        let mut changes = Vec::new();
        for name in ["root", "app"].map(str::to_owned) {
            changes.extend([
                UserChangeKind::AddUser(NewUser { name: name.clone(), password: String::new() }),
                UserChangeKind::AddRole(name.clone()),
                UserChangeKind::GrantRole(AuthUserGrantRoleRequest { user: name.clone(), role: name }),
            ]);
        }
        let grant = AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm: Some(perm) };
        changes.extend([UserChangeKind::GrantPermission(grant), UserChangeKind::Enable(vec![1; 48])]);
        for change in changes {
            self.request(0, V3Op::Users(UserChange { kind: Some(change) }));
        }
        self.settle();
        assert!(self.members[0].1.is_restricted("app"));
        self.user = "root";
    }

    /// Renews a lease and advances the time by a second. Returns the TTL in the response, if one has arrived.
    fn renew(&mut self, member: usize, lease: i64) -> Option<i64> {
        let number = self.request(member, V3Op::RenewLease(lease));
        self.advance(10);
        self.responses.get(&number).copied()
    }

    fn advance(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.ticks += 1;
            self.settle();
        }
    }

    /// Runs rounds without advancing the time, until no member has anything to do.
    fn settle(&mut self) {
        while ALL.map(|member| self.round(member)).contains(&true) {}
    }

    /// Renews a lease without advancing the time. Returns the TTL in the response, if one has arrived.
    fn renew_at_once(&mut self, member: usize, lease: i64) -> Option<i64> {
        let number = self.request(member, V3Op::RenewLease(lease));
        self.settle();
        self.responses.get(&number).copied()
    }

    /// Returns the remaining seconds that the leader reports for a lease, or `None` if it declines.
    fn look_up(&mut self, member: usize, lease: i64) -> Option<i64> {
        self.requests += 1;
        self.members[member].0.look_up_lease(self.requests, lease);
        self.settle();
        self.lookups[&self.requests].map(|ttl| ttl.remaining_s)
    }

    /// Runs a round of a member. Returns whether it has sent anything, or needs another round.
    fn round(&mut self, member: usize) -> bool {
        let now = self.now();
        let (replica, state) = &mut self.members[member];
        let me = replica.settings.member;
        let result = replica.round(now, &*state).unwrap();
        let mut responses = result.leases.promises;
        self.lookups.extend(result.leases.lookups);
        while self.not_applying != Some(me)
            && let Some(ApplyTask::Apply(entries)) = replica.tasks().pop_front()
        {
            for Entry { index, term, data, .. } in entries {
                let applied = state.machine.apply(Position { index, term }, &data).unwrap();
                let Some(applied) = applied.filter(|applied| applied.id.member == me) else { continue };
                let number = applied.id.number;
                if let CommandResponse::V3(Ok(V3Response::Renewed(ttl_s))) = applied.into_response() {
                    responses.push((number, ttl_s));
                }
            }
            replica.record_applied(state.machine.applied.index);
        }
        self.responses.extend(responses.into_iter().filter(|(number, _)| state.awaited.remove(number)));
        let has_sent = !result.messages.is_empty() || replica.unblocked;
        for mut message in result.messages {
            let to = message.recipient();
            if self.cut_off.is_some_and(|id| id == me || id == to) {
                continue;
            }
            if self.with_min_level == Some(me) {
                let mut old = embedded::embed(message);
                old.unknown_fields = protobuf::UnknownFields::new();
                raft_message::set_level(&mut old, raft_message::MIN_LEVEL);
                message = old.into();
            }
            assert!(self.with_min_level != Some(to) || message.as_raft().is_some(), "{message:?}");
            self.members[usize::try_from(to).unwrap() - 1].0.step(message, now);
        }
        has_sent
    }
}

#[test]
fn every_member_counts_a_promised_renewal_in_the_remaining_ttl() {
    let mut cluster = TestCluster::new();
    cluster.stall(&ALL, true);
    for through in [ALL, ALL].concat() {
        assert_eq!(cluster.renew_at_once(through, 1), Some(TTL_S));
        assert_eq!(ALL.map(|member| cluster.look_up(member, 1)), [Some(TTL_S); 3]);
        cluster.advance(10);
        assert_eq!(ALL.map(|member| cluster.look_up(member, 1)), [Some(TTL_S - 1); 3]);
    }
    assert_eq!(ALL.map(|member| cluster.look_up(member, 2)), [Some(0); 3]);
}

#[test]
fn many_renewals_of_a_lease_become_one_entry() {
    let mut cluster = TestCluster::new();
    let before = cluster.members[0].0.committed();
    for member in [ALL, ALL].concat() {
        assert_eq!(cluster.renew_at_once(member, 1), Some(TTL_S));
    }
    cluster.advance(2);
    assert_eq!(cluster.members[0].0.committed(), before + 1);
}

#[test]
fn an_unknown_lease_is_left_to_the_log_without_delay() {
    let mut cluster = TestCluster::new();
    for member in ALL {
        assert_eq!(cluster.look_up(member, 9), None);
        assert_eq!(cluster.renew_at_once(member, 9), Some(0));
    }
}

#[test]
fn a_lookup_without_an_answer_is_declined() {
    let mut cluster = TestCluster::new();
    cluster.cut_off = Some(2);
    cluster.members[1].0.look_up_lease(77, 1);
    cluster.advance(4);
    assert_eq!(cluster.lookups.get(&77), Some(&None));
}

#[test]
fn a_confirmation_lasts_only_briefly() {
    for (ticks, expected) in [(2, Some(TTL_S)), (3, None)] {
        let mut cluster = TestCluster::new();
        cluster.advance(2);
        assert_eq!(cluster.renew_at_once(0, 1), Some(TTL_S));
        cluster.cut_off = Some(1);
        cluster.advance(ticks);
        assert_eq!(cluster.renew_at_once(0, 2), expected, "{ticks} ticks");
    }
}

#[test]
fn with_lease_checkpoints_a_renewal_waits_for_the_log() {
    let mut cluster = TestCluster::with_checkpoints(true);
    cluster.members[1].0.settings.lease_checkpoints = false;
    assert_eq!(ALL.map(|member| cluster.renew_at_once(member, 1)), [Some(TTL_S); 3]);
    cluster.stall(&ALL, true);
    assert_eq!(ALL.map(|member| cluster.renew(member, 1)), [None; 3]);
}

#[test]
fn a_renewal_holds_while_lease_checkpoints_are_being_turned_off() {
    let mut cluster = TestCluster::with_checkpoints(true);
    let (replica, _) = &mut cluster.members[2];
    replica.settings.lease_checkpoints = false;
    replica.maintenance = MaintenanceScheduler::new(&replica.settings, cluster.start);
    cluster.request(0, V3Op::GrantLease(GrantLease { id: 3, ttl_s: 30 }));
    cluster.advance(220);

    cluster.members[0].0.transfer_leadership(Some(&[3]));
    cluster.settle();
    assert!(cluster.is_leader(2));
    assert_eq!(cluster.renew_at_once(2, 3), Some(30));
    cluster.cut_off = Some(3);
    cluster.advance(299);
    assert!(cluster.has_lease(0, 3));
}

#[test]
fn only_the_renewed_lease_outlasts_a_stall_of_all_disks() {
    for member in [0, 1] {
        let mut cluster = TestCluster::new();
        cluster.stall(&ALL, true);
        for second in 0..70 {
            assert_eq!(cluster.renew(member, 1), Some(TTL_S), "second {second}");
        }
        cluster.stall(&ALL, false);
        cluster.advance(5);
        assert!(ALL.iter().all(|member| cluster.has_lease(*member, 1) && !cluster.has_lease(*member, 2)));
        cluster.advance(TTL_TICKS);
        assert!(!cluster.has_lease(0, 1), "the lease must expire once it is no longer renewed");
    }
}

#[test]
fn leases_renew_and_expire_when_each_sync_takes_longer_than_their_ttl() {
    let mut cluster = TestCluster::new();
    for _ in 0..4 {
        cluster.stall(&ALL, true);
        for _ in 0..2 * TTL_S {
            assert_eq!(cluster.renew(1, 1), Some(TTL_S));
        }
        // The disks complete their pending writes, and stall again before the leader's next tick.
        cluster.stall(&ALL, false);
        cluster.settle();
    }
    assert!(cluster.has_lease(0, 1) && !cluster.has_lease(0, 2));
}

#[test]
fn a_promise_is_kept_although_the_lease_was_about_to_expire() {
    let mut cluster = TestCluster::new();
    cluster.advance(TTL_TICKS - 1);
    assert_eq!(cluster.renew_at_once(1, 1), Some(TTL_S));
    cluster.advance(TTL_TICKS - 1);
    assert!(cluster.has_lease(0, 1) && !cluster.has_lease(0, 2));
}

#[test]
fn no_promise_for_a_lease_whose_expiry_is_in_the_log() {
    let mut cluster = TestCluster::new();
    cluster.advance(10);
    assert_eq!(cluster.renew(0, 2), Some(TTL_S));
    cluster.stall(&ALL, true);
    cluster.advance(11);
    assert_eq!(cluster.renew(1, 2), Some(TTL_S), "lease 2 has not expired, so it must be renewed");
    assert_eq!(cluster.renew(1, 1), None);
    cluster.stall(&ALL, false);
    cluster.advance(1);
    assert_eq!(cluster.responses.get(&cluster.requests), Some(&0));
    assert!(!cluster.has_lease(0, 1) && cluster.has_lease(0, 2));
}

#[test]
fn no_promise_for_a_lease_with_an_unapplied_revocation() {
    let mut cluster = TestCluster::new();
    cluster.not_applying = Some(1);
    cluster.request(1, V3Op::RevokeLease(1));
    cluster.advance(1);
    assert!(cluster.has_lease(0, 1) && !cluster.has_lease(1, 1));
    assert_eq!(cluster.renew(0, 1), None);
    assert_eq!(cluster.renew(0, 2), Some(TTL_S), "the other lease is not affected");
}

#[test]
fn renewals_pass_the_unapplied_entries_that_cannot_affect_them() {
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    for (op, response) in [
        (V3Op::Put(PutRequest { key: "a".into(), lease: 1, ..PutRequest::default() }), Some(TTL_S)),
        (V3Op::DeleteRange(delete), Some(TTL_S)),
        (V3Op::Txn(TxnRequest::default()), Some(TTL_S)),
        (V3Op::RevokeLease(2), Some(TTL_S)),
        (V3Op::RevokeLease(1), None),
        (V3Op::Users(UserChange::default()), None),
    ] {
        let mut cluster = TestCluster::new();
        cluster.not_applying = Some(1);
        cluster.request(1, op.clone());
        cluster.settle();
        // A lookup waits for all entries, and must not hold up the renewals behind it.
        cluster.members[0].0.look_up_lease(u64::MAX, 1);
        assert_eq!(cluster.renew_at_once(0, 1), response, "{op:?}");
        assert_eq!(cluster.renew_at_once(1, 1), response, "{op:?}");
        assert!(cluster.lookups.is_empty());
    }
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() }
}

#[test]
fn a_restricted_user_waits_only_for_the_keys_that_are_attached_to_its_lease() {
    let txn = |op| TxnRequest { failure: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() };
    let nested = txn(TxnOp::RequestTxn(txn(TxnOp::RequestPut(put("z", 1)))));
    for (op, user, response) in [
        (V3Op::Put(put("z", 0)), "app", Some(TTL_S)),
        (V3Op::Put(put("z", 2)), "app", Some(TTL_S)),
        (V3Op::Put(put("z", 1)), "root", Some(TTL_S)),
        (V3Op::Put(put("z", 1)), "app", None),
        (V3Op::Txn(nested), "app", None),
    ] {
        let mut cluster = TestCluster::new();
        cluster.enable_auth();
        cluster.not_applying = Some(1);
        cluster.request(1, op.clone());
        cluster.settle();
        cluster.user = user;
        assert_eq!(cluster.renew_at_once(0, 1), response, "{user}: {op:?}");
    }
}

#[test]
fn a_restricted_user_does_not_wait_for_its_own_puts() {
    let mut cluster = TestCluster::new();
    cluster.enable_auth();
    cluster.user = "app";
    cluster.not_applying = Some(1);
    cluster.request(1, V3Op::Put(put("b", 1)));
    cluster.settle();
    assert_eq!(cluster.renew_at_once(0, 1), Some(TTL_S));
}

#[test]
fn a_lease_outlasts_a_write_that_takes_longer_than_its_ttl_to_apply() {
    for (has_checkpoints, has_auth) in [(false, false), (false, true), (true, false)] {
        let mut cluster = TestCluster::with_checkpoints(has_checkpoints);
        if has_auth {
            cluster.enable_auth();
            cluster.user = "app";
        }
        cluster.not_applying = Some(1);
        cluster.request(0, V3Op::Txn(TxnRequest::default()));
        for _ in 0..3 * TTL_S {
            assert_eq!(cluster.renew(0, 1), Some(TTL_S), "{has_checkpoints}, {has_auth}");
        }

        cluster.not_applying = None;
        cluster.advance(TTL_TICKS / 2);
        assert!(cluster.has_lease(0, 1) && !cluster.has_lease(0, 2), "{has_checkpoints}, {has_auth}");
    }
}

#[test]
fn a_leader_that_is_cut_off_promises_nothing() {
    let mut cluster = TestCluster::new();
    cluster.cut_off = Some(1);
    assert_eq!(cluster.renew(0, 1), None);
}

#[test]
fn leases_are_renewed_from_memory_beside_a_member_of_the_previous_release() {
    for old in [1, 2] {
        let mut cluster = TestCluster::new();
        cluster.with_min_level = Some(old);
        cluster.advance(2);
        cluster.stall(&ALL, true);
        assert_eq!(ALL.map(|member| cluster.renew_at_once(member, 1)), [Some(TTL_S); 3], "member {old}");
    }
}

#[test]
fn disk_stall_under_30_seconds_causes_no_leader_change() {
    for stalled in [0, 1] {
        let mut cluster = TestCluster::new();
        let before = cluster.members[0].0.leadership();
        cluster.stall(&[stalled], true);
        for second in 0..28 {
            assert_eq!(cluster.renew(stalled, 1), Some(TTL_S), "second {second}");
        }
        assert_eq!(cluster.members[0].0.leadership(), before);
    }
}

#[test]
fn a_former_leader_whose_disk_hangs_goes_on_renewing() {
    let mut cluster = TestCluster::new();
    cluster.stall(&[0], true);
    for second in 0..50 {
        assert_eq!(cluster.renew(0, 1), Some(TTL_S), "second {second}");
    }
    assert!(!cluster.is_leader(0) && cluster.has_lease(1, 1) && !cluster.has_lease(1, 2));
    let stalled = |cluster: &TestCluster| ALL.map(|member| cluster.members[member].0.is_stalled());
    assert_eq!(stalled(&cluster), [true, false, false]);
    cluster.stall(&[0], false);
    cluster.advance(1);
    assert_eq!(stalled(&cluster), [false; 3]);
}

#[test]
fn a_follower_with_a_stalled_disk_reports_it_once_it_gets_no_more_entries() {
    for (writes, has_reconnected, is_reported) in [(20, false, false), (300, false, true), (20, true, true)] {
        let mut cluster = TestCluster::new();
        cluster.stall(&[1], true);
        for number in 0..writes {
            cluster.request(0, V3Op::GrantLease(GrantLease { id: 10 + number, ttl_s: 100 }));
            cluster.settle();
            if has_reconnected && number == 1 {
                cluster.members[0].0.report_unreachable(2);
            }
        }
        cluster.advance(35);
        assert_eq!(cluster.members[1].0.is_stalled(), is_reported, "{writes} writes, {has_reconnected}");

        cluster.stall(&[1], false);
        cluster.advance(2);
        assert!(!cluster.members[1].0.is_stalled() && cluster.has_lease(1, 9 + writes));
    }
}

#[test]
fn leader_stays_while_no_quorum_can_persist_a_vote() {
    let mut cluster = TestCluster::new();
    cluster.stall(&[0, 1], true);
    for second in 0..70 {
        assert_eq!(cluster.renew(2, 1), Some(TTL_S), "second {second}");
    }
    assert!(cluster.is_leader(0));
}

#[test]
fn a_pause_of_the_process_does_not_count_as_waiting_for_the_disk() {
    let mut cluster = TestCluster::new();
    cluster.ticks += 100;
    cluster.stall(&[0], true);
    let mut heartbeat = Message { from: 2, to: 1, term: 9, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    raft_message::set_level(&mut heartbeat, raft_message::OWN_LEVEL);
    let now = cluster.now();
    cluster.members[0].0.step(heartbeat.into(), now);
    cluster.round(0);
    assert!(cluster.members[0].0.node.is_holding_messages() && !cluster.members[0].0.is_stalled());
}

#[test]
fn remaining_ttl_survives_leader_change_with_lease_checkpoints() {
    let mut cluster = TestCluster::with_checkpoints(true);
    cluster.request(0, V3Op::GrantLease(GrantLease { id: 3, ttl_s: 100 }));
    cluster.advance(200);

    cluster.cut_off = Some(1);
    cluster.advance(40);
    cluster.cut_off = None;
    cluster.advance(5);
    assert!(!cluster.is_leader(0));

    let lease = cluster.members[0].1.machine.keyspace.leases().get(3).unwrap();
    let remaining_s = lease.remaining_ns(cluster.now().steady_ns) / 1_000_000_000;
    assert!((70..=83).contains(&remaining_s), "{remaining_s}");
    assert!(cluster.members.iter().all(|(_, state)| state.lease_checkpoint().is_some()));
}
