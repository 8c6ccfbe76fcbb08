//! Implements etcd's gRPC service `Maintenance`: status, alarms, leader transfer, defragmentation and hashes.
//! Snapshots are in `snapshot`, and downgrades are not supported.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use etcd_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};

use super::caller::Caller;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::access::AccessLevel;
use crate::state_machine::{AlarmKind, Alarms, RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER};
use crate::wire::command::{Command, encoded_len};

/// How long a defragmentation waits for a leader before it proceeds without one. This is shorter than
/// etcdctl's timeout.
const LEADER_WAIT: Duration = Duration::from_secs(3);
/// How long an alarm request waits to catch up with alarms that other members have raised.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

const NO_DOWNGRADE: &str = "this store cannot prepare a downgrade; to go back, restore a backup of the \
    earlier release with that release. To change the version of etcd that it reports, use --reported-version";

/// Returns the status of this member.
pub(super) async fn status(caller: &Caller, _request: StatusRequest) -> Result<StatusResponse, GrpcStatus> {
    let shared = caller.shared();
    let leadership = shared.leadership.borrow().0;
    let machine = shared.machine.read_async().await;
    let disk = shared.keyspace_usage();
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let applied = shared.applied.load(Ordering::Acquire);
    let committed = shared.metrics.committed.load(Ordering::Relaxed).max(applied);
    let leaderless = (leadership.leader == 0).then(|| "etcdserver: no leader".to_owned());
    let raised = alarms(&machine.alarms, None).into_iter().map(|alarm| alarm.text());
    Ok(StatusResponse {
        header: caller.header(machine.keyspace.revision()),
        version: shared.reported_version.to_string(),
        storage_version: shared.reported_version.series(),
        db_size: bytes(disk.size),
        db_size_in_use: bytes(disk.in_use),
        leader: leadership.leader,
        db_size_quota: caller.api.keyspace_capacity().map_or(0, bytes),
        raft_index: committed,
        raft_term: leadership.term,
        raft_applied_index: applied,
        errors: leaderless.into_iter().chain(raised).collect(),
        is_learner: machine.membership.voters.learners.contains(&shared.member_id),
        downgrade_info: Some(DowngradeInfo { enabled: false, target_version: String::new() }),
    })
}

/// Refuses to downgrade. The call prepares etcd's files for an earlier etcd, and this store has no such
/// files.
pub(super) fn refuse_downgrade(request: &DowngradeRequest) -> GrpcStatus {
    if request.action() == DowngradeAction::Cancel {
        // Clients that clean up after a downgrade recognize this text.
        return GrpcStatus::new(GrpcCode::FailedPrecondition, "etcdserver: no inflight downgrade job");
    }
    GrpcStatus::new(GrpcCode::Unimplemented, NO_DOWNGRADE)
}

/// Lists, raises or clears alarms. Members raise their own alarms automatically, and raise them again while
/// the cause persists.
pub(super) async fn alarm(caller: &Caller, request: AlarmRequest) -> Result<AlarmResponse, GrpcStatus> {
    if request.action() != AlarmAction::Get {
        caller.check_access(AccessLevel::Operator).await?;
    }
    // Another member may have just raised an alarm. Without a quorum, this member still reports the alarms
    // that it knows.
    let _ = caller.api.handle.linearize(Some(CATCH_UP_TIMEOUT)).await;
    let AlarmRequest { member_id, alarm, .. } = request;
    let unknown = || GrpcStatus::new(GrpcCode::InvalidArgument, "etcdserver: unknown alarm");
    let kind = match AlarmType::try_from(alarm) {
        Ok(AlarmType::None) => None,
        Ok(AlarmType::Nospace) => Some(AlarmKind::NoSpace),
        Ok(AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
        Err(_) => return Err(unknown()),
    };
    let found = alarms(&caller.shared().machine.read_async().await.alarms, kind);
    match request.action() {
        AlarmAction::Get => Ok(AlarmResponse { header: caller.header_now(), alarms: to_messages(&found) }),
        AlarmAction::Activate => {
            let Some(kind) = kind else { return Err(unknown()) };
            let (member, text) = match member_id {
                0 => (caller.shared().member_id, RAISED_WITHOUT_MEMBER),
                member => (member, RAISED_BY_CLIENT),
            };
            if caller.shared().machine.read_async().await.membership.member(member).is_none() {
                return Err(GrpcStatus::new(GrpcCode::NotFound, "etcdserver: member not found"));
            }
            let command = Command::Alarm { member, kind, raise: true, text: text.to_owned() };
            propose(caller, command).await?;
            let raised = AlarmMember { member_id, alarm };
            Ok(AlarmResponse { header: caller.header_now(), alarms: vec![raised] })
        }
        AlarmAction::Deactivate => {
            let cleared = cleared_by(found, member_id, kind);
            for &RaisedAlarm { member, kind, .. } in &cleared {
                let command = Command::Alarm { member, kind, raise: false, text: String::new() };
                propose(caller, command).await?;
            }
            Ok(AlarmResponse { header: caller.header_now(), alarms: to_messages(&cleared) })
        }
    }
}

async fn propose(caller: &Caller, command: Command) -> Result<(), GrpcStatus> {
    let memory = caller.api.reserve_write(caller.from, encoded_len(&command)).await?;
    caller.api.handle.propose(command, None, memory).await?;
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RaisedAlarm {
    /// The member under which the state machine stores the alarm.
    member: u64,
    kind: AlarmKind,
    /// The member that clients see; 0 if the alarm names none.
    reported_member: u64,
}

impl RaisedAlarm {
    fn message(&self) -> AlarmMember {
        let alarm = match self.kind {
            AlarmKind::NoSpace => AlarmType::Nospace,
            AlarmKind::Corrupt => AlarmType::Corrupt,
        };
        AlarmMember { member_id: self.reported_member, alarm: alarm as i32 }
    }

    /// Formats the alarm in the way that Go prints the protobuf message.
    fn text(&self) -> String {
        match self.reported_member {
            0 => format!("alarm:{} ", self.kind),
            member => format!("memberID:{member} alarm:{} ", self.kind),
        }
    }
}

fn to_messages(alarms: &[RaisedAlarm]) -> Vec<AlarmMember> {
    alarms.iter().map(RaisedAlarm::message).collect()
}

fn alarms(alarms: &Alarms, wanted: Option<AlarmKind>) -> Vec<RaisedAlarm> {
    let found = alarms.iter().filter(|(_, kind, _)| wanted.is_none_or(|wanted| wanted == *kind));
    let raised = |(member, kind, text): (u64, AlarmKind, &str)| RaisedAlarm {
        member,
        kind,
        reported_member: if text == RAISED_WITHOUT_MEMBER { 0 } else { member },
    };
    found.map(raised).collect()
}

/// Returns the alarms that a request for this member and kind clears. Member 0 means the alarm that names no
/// member. If there is no such alarm, or no kind is given, it means all members.
fn cleared_by(raised: Vec<RaisedAlarm>, member: u64, kind: Option<AlarmKind>) -> Vec<RaisedAlarm> {
    let has_exact_match = kind.is_some() && raised.iter().any(|alarm| alarm.reported_member == member);
    raised
        .into_iter()
        .filter(|alarm| alarm.reported_member == member || member == 0 && !has_exact_match)
        .collect()
}

/// Transfers leadership to another voter. The call must be sent to the leader.
pub(super) async fn move_leader(
    caller: &Caller,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, GrpcStatus> {
    let shared = caller.shared();
    let target = request.target_id;
    if !shared.leadership.borrow().0.is_leader {
        return Err(GrpcStatus::new(GrpcCode::FailedPrecondition, "etcdserver: not leader"));
    }
    let is_voter = shared.members.borrow().voters.voters.contains(&target);
    if !is_voter {
        return Err(GrpcStatus::new(GrpcCode::FailedPrecondition, "etcdserver: bad leader transferee"));
    }
    if target == shared.member_id || caller.api.handle.transfer_leadership(target).await {
        Ok(MoveLeaderResponse { header: caller.header(0) })
    } else {
        Err(GrpcStatus::new(
            GrpcCode::Unavailable,
            "etcdserver: request timed out, leader transfer took too long",
        ))
    }
}

/// Frees the disk space of revisions that a compaction has removed. Half of that space is also reclaimed
/// without this call.
pub(super) async fn defragment(
    caller: &Caller,
    _request: DefragmentRequest,
) -> Result<DefragmentResponse, GrpcStatus> {
    let shared = Arc::clone(caller.shared());
    // Catch up first, because `etcdctl defrag --cluster` may reach a follower that has not yet applied the
    // preceding compaction.
    let _ = caller.api.handle.linearize(Some(LEADER_WAIT)).await;
    shared.wait_for_compaction().await;
    let done = tokio::task::spawn_blocking(move || shared.defragment()).await;
    let failed = |error: &dyn std::fmt::Display| GrpcStatus::new(GrpcCode::Unavailable, error.to_string());
    done.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    Ok(DefragmentResponse::default())
}

/// Returns a hash of the current keyspace.
pub(super) async fn hash(caller: &Caller, _request: HashRequest) -> Result<HashResponse, GrpcStatus> {
    let _timer = caller.shared().metrics.disk.hashes.start_timer();
    let machine = caller.shared().machine.read_async().await;
    let digest = machine.keyspace.digest().bytes();
    let hash = digest.first_chunk().map_or(0, |start| u32::from_le_bytes(*start));
    Ok(HashResponse { header: caller.header(machine.keyspace.revision()), hash })
}

/// Returns a hash of all keys with their history up to a revision. It is the same on all members.
pub(super) async fn hash_kv(caller: &Caller, request: HashKvRequest) -> Result<HashKvResponse, GrpcStatus> {
    let _timer = caller.shared().metrics.disk.past_hashes.start_timer();
    let machine = caller.shared().machine.read_async().await;
    let (hash, hash_revision) = machine.keyspace.hash_until(request.revision)?;
    // etcd reports -1 until the first compaction.
    let compact_revision = Some(machine.keyspace.compacted()).filter(|at| *at > 0).unwrap_or(-1);
    let header = caller.header(machine.keyspace.revision());
    Ok(HashKvResponse { header, hash, compact_revision, hash_revision })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_without_a_member_is_cleared_separately() {
        let raised = |member, kind, reported_member| RaisedAlarm { member, kind, reported_member };
        let own = raised(7, AlarmKind::NoSpace, 7);
        let memberless = raised(8, AlarmKind::NoSpace, 0);
        let other = raised(7, AlarmKind::Corrupt, 7);
        let cleared = |active: &[RaisedAlarm], member, kind| cleared_by(active.to_vec(), member, kind);
        let no_space = Some(AlarmKind::NoSpace);
        assert_eq!(cleared(&[own, memberless], 0, no_space), [memberless]);
        assert_eq!(cleared(&[own, memberless], 7, no_space), [own]);
        assert_eq!(cleared(&[own], 0, no_space), [own]);
        assert_eq!(cleared(&[own, memberless, other], 0, None), [own, memberless, other]);
        assert_eq!(
            (own.text(), memberless.text()),
            ("memberID:7 alarm:NOSPACE ".into(), "alarm:NOSPACE ".into())
        );
    }
}
