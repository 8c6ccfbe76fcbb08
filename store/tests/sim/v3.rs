//! The v3 part of the simulation: translates client operations to v3 requests and their responses to
//! outcomes, and checks the revision history, lease expiry and watches.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as TxnAnswer;
use etcd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest,
};
use etcd_proto::mvccpb::KeyValue;
use store::keyspace::v3::request::{V3Change, V3Op, V3Response};
use store::keyspace::v3::watch::{Notification, NotificationContent, NotificationSink, Watches};
use store::keyspace::v3::{FIRST_REVISION, V3Refusal};
use store::state_machine::{CommandResponse, Machine};

use crate::checks::Violation;
use crate::clients::number;
use crate::linear::{KeyCall, KeyOutcome};
use crate::report::SimReport;
use crate::time::Nanos;

/// Returns whether a key belongs to the v3 keyspace.
pub(crate) fn is_key(key: &str) -> bool {
    key.starts_with("v3/")
}

/// Returns the v3 request for a write, or `None` for any other operation. `lease` is 0 for no lease.
pub(crate) fn op(key: &str, call: KeyCall, lease: i64) -> Option<V3Op> {
    let put = |value: u64| PutRequest {
        key: key.to_owned().into(),
        value: value.to_string().into(),
        lease,
        prev_kv: true,
        ..PutRequest::default()
    };
    let delete =
        || DeleteRangeRequest { key: key.to_owned().into(), prev_kv: true, ..DeleteRangeRequest::default() };
    let compare = |target: CompareTarget, union| Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.to_owned().into(),
        target_union: Some(union),
        ..Compare::default()
    };
    let value_equals =
        |value: u64| compare(CompareTarget::Value, TargetUnion::Value(value.to_string().into()));
    let when = |compare, then| {
        let read =
            TxnOp::RequestRange(RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() });
        let one = |op| vec![RequestOp { request: Some(op) }];
        V3Op::Txn(TxnRequest { compare: vec![compare], success: one(then), failure: one(read) })
    };
    Some(match call {
        KeyCall::Get | KeyCall::Expire(_) => return None,
        KeyCall::Set(value) => V3Op::Put(put(value)),
        KeyCall::Create(value) => when(
            compare(CompareTarget::Create, TargetUnion::CreateRevision(0)),
            TxnOp::RequestPut(put(value)),
        ),
        KeyCall::Swap(old, new) => when(value_equals(old), TxnOp::RequestPut(put(new))),
        KeyCall::DeleteIf(old) => when(value_equals(old), TxnOp::RequestDeleteRange(delete())),
        KeyCall::Delete => V3Op::DeleteRange(delete()),
    })
}

/// Converts a v3 response to an outcome of the linearizability model.
pub(crate) fn to_outcome(
    call: KeyCall,
    answer: &Result<V3Response, V3Refusal>,
) -> Result<KeyOutcome, Violation> {
    let unexpected = || format!("{call:?} was answered {answer:?}");
    let put =
        |response: &PutResponse| Ok(KeyOutcome::Done(response.prev_kv.as_ref().map(value).transpose()?));
    let delete = |response: &DeleteRangeResponse| match response.prev_kvs.first() {
        Some(kv) => Ok(KeyOutcome::Done(Some(value(kv)?))),
        None => Ok(KeyOutcome::Missing),
    };
    let response = match answer {
        Err(V3Refusal::LeaseNotFound) => return Ok(KeyOutcome::NoLease),
        Ok(V3Response::Kv(response)) => &response.head,
        _ => return Err(unexpected()),
    };
    match response {
        TxnAnswer::ResponsePut(response) => put(response),
        TxnAnswer::ResponseDeleteRange(response) => delete(response),
        TxnAnswer::ResponseTxn(txn) => {
            match txn.responses.first().and_then(|response| response.response.as_ref()) {
                Some(TxnAnswer::ResponsePut(response)) => put(response),
                Some(TxnAnswer::ResponseDeleteRange(response)) => delete(response),
                Some(TxnAnswer::ResponseRange(found))
                    if matches!(call, KeyCall::Create(_)) && found.count == 1 =>
                {
                    Ok(KeyOutcome::Exists)
                }
                Some(TxnAnswer::ResponseRange(found)) => {
                    Ok(if found.count == 0 { KeyOutcome::Missing } else { KeyOutcome::Differs })
                }
                _ => Err(unexpected()),
            }
        }
        TxnAnswer::ResponseRange(_) => Err(unexpected()),
    }
}

/// Loads the key-value pairs of a response into its head, as the member of the waiting client does.
pub(crate) fn load_response(
    machine: &Machine,
    mut response: CommandResponse,
) -> Result<CommandResponse, Violation> {
    if let CommandResponse::V3(Ok(V3Response::Kv(unloaded))) = &mut response {
        unloaded.head = unloaded.load_from(&machine.keyspace).map_err(|error| error.to_string())?;
    }
    Ok(response)
}

/// Reads the value of a key from a member's state.
pub(crate) fn value_of(machine: &Machine, key: &str) -> Result<Option<u64>, Violation> {
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let found = machine.keyspace.range(&request).map_err(|error| format!("a read failed: {error}"))?;
    found.kvs.first().map(value).transpose()
}

fn value(kv: &KeyValue) -> Result<u64, Violation> {
    number(&String::from_utf8_lossy(&kv.value))
}

/// The changes of each v3 revision, as seen on the first member that applied it.
#[derive(Default)]
pub(crate) struct V3History {
    all: BTreeMap<i64, Vec<V3Change>>,
    /// The last value of each key.
    values: BTreeMap<String, String>,
    /// The earliest time at which each lease may expire.
    leases: BTreeMap<i64, Nanos>,
    /// When the expiry of each lease was first seen.
    ended: BTreeMap<i64, Nanos>,
    /// The keys that were deleted by a lease expiry, each with its value and the time at which that was first
    /// seen.
    pub(crate) expired: Vec<(String, String, Nanos)>,
}

impl V3History {
    /// Records that a client has requested a lease that must not expire before `until`.
    pub(crate) fn record_lease(&mut self, id: i64, until: Nanos) {
        self.leases.insert(id, until);
    }

    /// Records the leader's promise (a renewal acknowledged from memory) that a lease does not expire before
    /// `until`. Fails if the lease has already expired.
    pub(crate) fn record_promise(&mut self, id: i64, until: Nanos) -> Result<(), Violation> {
        if self.ended.get(&id).is_some_and(|ended| *ended < until) {
            return Err(format!("lease {id:x} is renewed by a promise, although it has ended"));
        }
        let known = self.leases.entry(id).or_default();
        *known = until.max(*known);
        Ok(())
    }

    /// Records that a member has applied the expiry of a lease. Fails if that is too early.
    pub(crate) fn record_expiry(&mut self, id: i64, now: Nanos) -> Result<(), Violation> {
        if self.lasts_until(id).is_some_and(|until| now < until) {
            return Err(format!("lease {id:x} has expired before the end of its TTL"));
        }
        self.ended.entry(id).or_insert(now);
        Ok(())
    }

    /// Returns the earliest time at which a lease may expire.
    pub(crate) fn lasts_until(&self, id: i64) -> Option<Nanos> {
        self.leases.get(&id).copied()
    }

    pub(crate) fn has_ended(&self, id: i64) -> bool {
        self.ended.contains_key(&id)
    }

    /// Records the changes that a member has applied. Checks that members agree, and that revisions have no
    /// gaps. `by_lease` is set if the request only expires leases.
    pub(crate) fn record_changes(
        &mut self,
        changes: &[V3Change],
        by_lease: bool,
        now: Nanos,
    ) -> Result<(), Violation> {
        for changes in changes.chunk_by(|a, b| a.at.main == b.at.main) {
            let revision = changes[0].at.main;
            if let Some(first) = self.all.get(&revision) {
                if first != changes {
                    return Err(format!(
                        "the changes of revision {revision} differ from those on the first member that \
                         applied it"
                    ));
                }
                continue;
            }
            let next = self.all.last_key_value().map_or(revision, |(last, _)| last + 1);
            if revision != next {
                return Err(format!("expected revision {next}, but got revision {revision}"));
            }
            for change in changes {
                let kv = change.kv();
                let key = String::from_utf8_lossy(&kv.key).into_owned();
                let value = String::from_utf8_lossy(&kv.value).into_owned();
                let before = if change.record.is_delete {
                    self.values.remove(&key)
                } else {
                    self.values.insert(key.clone(), value)
                };
                if let Some(value) = before.filter(|_| by_lease) {
                    self.expired.push((key, value, now));
                }
            }
            self.all.insert(revision, changes.to_vec());
        }
        Ok(())
    }

    /// Checks that a member returns all changes since its last compaction, as a watch from an old revision
    /// needs them.
    pub(crate) fn check(&self, machine: &Machine) -> Result<(), Violation> {
        let keyspace = &machine.keyspace;
        let from = keyspace.compacted().max(FIRST_REVISION + 1);
        let returned = keyspace.changes_since(from, usize::MAX).map_err(|error| error.to_string())?;
        let until = keyspace.revision();
        let expected = self.all.range(from..).take_while(|(revision, _)| **revision <= until);
        let expected: Vec<&V3Change> = expected.flat_map(|(_, changes)| changes).collect();
        if expected != returned.iter().collect::<Vec<_>>() {
            return Err(format!(
                "{} changes since revision {from} were returned, expected {}",
                returned.len(),
                expected.len()
            ));
        }
        Ok(())
    }
}

/// The capacity of a watcher's queue. It is small, so that the watch often has to catch up from the history.
const QUEUE_CAPACITY: usize = 4;

/// The queue of notifications for one watcher.
#[derive(Debug, Clone, Default)]
pub(crate) struct NotificationQueue(Rc<RefCell<VecDeque<Notification>>>);

impl NotificationSink for NotificationQueue {
    fn send(&self, notification: Notification) -> bool {
        let mut queue = self.0.borrow_mut();
        let has_capacity = queue.len() < QUEUE_CAPACITY
            || !matches!(notification.content, NotificationContent::Events { .. });
        if has_capacity {
            queue.push_back(notification);
        }
        has_capacity
    }
}

/// A client that watches all v3 keys through the production watch code, and resumes on another member when it
/// is disconnected.
#[derive(Default)]
pub(crate) struct V3Watcher {
    /// The ID of the stream and its queue.
    connection: Option<(u64, NotificationQueue)>,
    /// The revision after the last one that was received.
    next: i64,
    received: Vec<V3Change>,
    /// The inclusive ranges of revisions that were compacted before this watcher received them.
    missed: Vec<(i64, i64)>,
}

impl V3Watcher {
    /// Opens a stream on a member, and resumes after the last received revision.
    pub(crate) fn connect(&mut self, watches: &mut Watches<NotificationQueue>, revision: i64, stream: u64) {
        let queue = NotificationQueue::default();
        watches.open(stream, queue.clone());
        self.connection = Some((stream, queue));
        self.next = self.next.max(FIRST_REVISION);
        self.create_watch(watches, revision, stream);
    }

    fn create_watch(&self, watches: &mut Watches<NotificationQueue>, revision: i64, stream: u64) {
        let all = || Bytes::from_static(&[0]);
        let key = all();
        let range_end = all();
        let start_revision = self.next;
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        watches.create(stream, &request, revision);
    }

    /// Drops the stream, because the member has stopped or the watcher moves to another one.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Receives the queued notifications. Returns whether there were any.
    pub(crate) fn drain(&mut self, watches: &mut Watches<NotificationQueue>, revision: i64) -> bool {
        let Some((stream, queue)) = self.connection.clone() else { return false };
        let notifications = std::mem::take(&mut *queue.0.borrow_mut());
        let has_received = !notifications.is_empty();
        for notification in notifications {
            match notification.content {
                NotificationContent::Events { events, .. } => {
                    self.received.extend(events.iter().map(|event| event.change.clone()));
                    self.next = notification.revision + 1;
                }
                NotificationContent::Canceled(compacted) if compacted > 0 => {
                    self.missed.push((self.next, compacted - 1));
                    self.next = compacted;
                    self.create_watch(watches, revision, stream);
                }
                _ => {}
            }
        }
        watches.resume(stream);
        has_received
    }

    /// Checks that this watcher has received every change exactly once and in order, except for those that
    /// were reported as compacted.
    pub(crate) fn check(&self, changes: &V3History, report: &mut SimReport) -> Result<(), Violation> {
        let is_missed =
            |revision: &i64| self.missed.iter().any(|(from, until)| (from..=until).contains(&revision));
        let expected =
            changes.all.iter().filter(|(revision, _)| !is_missed(revision)).flat_map(|(_, changes)| changes);
        let expected: Vec<&V3Change> = expected.collect();
        report.add("v3: changes received", self.received.len() as u64);
        report.add("v3: compacted before delivery", self.missed.len() as u64);
        if expected != self.received.iter().collect::<Vec<_>>() {
            let mismatch =
                expected.iter().zip(&self.received).find(|(expected, received)| **expected != *received);
            return Err(format!(
                "a watcher of the v3 keyspace received {} changes, expected {}; the first that differs: \
                 {mismatch:?}",
                self.received.len(),
                expected.len()
            ));
        }
        Ok(())
    }
}
