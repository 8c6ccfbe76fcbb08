//! The simulated clients, and the linearizability check of their history. Each client runs one operation at a
//! time on a few keys, on a random member, with a timeout.
//!
//! An operation without a response may or may not have taken effect, but the simulator knows which. If it was
//! never applied, it is left out of the history. Otherwise it is treated as complete when it was first
//! applied. That is valid for a store with quorum reads, and keeps the search small.

use std::collections::BTreeMap;

use store::keyspace::v2::{Event, TreeErrorCode, TreeOp};
use store::keyspace::v3::request::V3Request;
use store::state_machine::CommandResponse;
use store::wire::command::{Command, RequestId};

use crate::checks::{Checks, Violation};
use crate::linear::{KeyCall, KeyOp, KeyOutcome, is_linearizable};
use crate::report::SimReport;
use crate::rng::SimRng;
use crate::time::{MILLI, Nanos, SECOND};
use crate::v3;

/// The keys without a TTL, in both keyspaces. `TTL_KEYS` has the keys that expire.
const KEYS: [&str; 7] = ["/1/a", "/1/b", "/1/c/d", "/1/e", "v3/a", "v3/b", "v3/c"];
const TTL_KEYS: [&str; 4] = ["/1/t", "/1/u", "v3/t", "v3/u"];
/// How long a client waits.
pub(crate) const TIMEOUT: Nanos = 1500 * MILLI;

/// A client operation and its outcome.
#[derive(Debug)]
pub(crate) struct ClientOperation {
    pub(crate) client: usize,
    /// The member to which the operation was sent.
    pub(crate) member: u64,
    pub(crate) key: &'static str,
    pub(crate) call: KeyCall,
    pub(crate) begun: Nanos,
    /// The time and content of the response; `None` if the client has received none.
    pub(crate) response: Option<(Nanos, KeyOutcome)>,
    /// The ID of the proposal, if the operation is a write.
    pub(crate) request: Option<RequestId>,
    /// Whether the operation was refused, in which case it must never be applied.
    pub(crate) refused: bool,
    /// The commit index when the operation began. A quorum read must see that entry.
    pub(crate) committed: u64,
}

impl ClientOperation {
    fn new(client: usize, member: u64, key: &'static str, call: KeyCall, begun: Nanos) -> ClientOperation {
        ClientOperation {
            client,
            member,
            key,
            call,
            begun,
            response: None,
            request: None,
            refused: false,
            committed: 0,
        }
    }
}

/// The simulated clients and the history of their operations.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) ops: Vec<ClientOperation>,
    /// The pending operation of each client.
    pub(crate) waiting: Vec<Option<usize>>,
    /// The value that was last seen of each key.
    seen: BTreeMap<&'static str, u64>,
    /// The IDs of the leases that have been requested.
    pub(crate) leases: Vec<i64>,
}

impl Clients {
    pub(crate) fn new(count: usize) -> Clients {
        Clients { waiting: vec![None; count], ..Clients::default() }
    }

    /// Chooses a client's next operation at random, and returns its index in `ops`.
    pub(crate) fn next_operation(
        &mut self,
        client: usize,
        member: u64,
        now: Nanos,
        rng: &mut SimRng,
    ) -> usize {
        let op = self.ops.len();
        let value = op as u64;
        let key = if rng.per_mille(250) { rng.pick(&TTL_KEYS) } else { rng.pick(&KEYS) };
        let seen = self.seen.get(key).copied().unwrap_or(0);
        let call = match rng.below(20) {
            0..7 => KeyCall::Get,
            7..12 => KeyCall::Set(value),
            12..14 => KeyCall::Create(value),
            14..17 => KeyCall::Swap(seen, value),
            17 => KeyCall::DeleteIf(seen),
            _ => KeyCall::Delete,
        };
        self.ops.push(ClientOperation::new(client, member, key, call, now));
        self.waiting[client] = Some(op);
        op
    }

    /// Returns the command that the API would create for a write at `wall_ns`, and its TTL. Returns `None`
    /// for a read.
    pub(crate) fn command(
        &self,
        op: usize,
        wall_ns: i64,
        rng: &mut SimRng,
    ) -> Option<(Command, Option<i64>)> {
        let operation = &self.ops[op];
        if v3::is_key(operation.key) {
            let has_lease = TTL_KEYS.contains(&operation.key) && !self.leases.is_empty();
            // Use one of the newest leases, which may not have expired yet.
            let newest = &self.leases[self.leases.len().saturating_sub(3)..];
            let lease = if has_lease { rng.pick(newest) } else { 0 };
            let op = v3::op(operation.key, operation.call, lease)?;
            return Some((Command::V3(Box::new(V3Request::internal(0, op))), None));
        }
        let path = operation.key.to_owned();
        let ttl_ns = TTL_KEYS.contains(&operation.key).then(|| {
            let ttl = rng.between(SECOND / 2, 4 * SECOND);
            i64::try_from(ttl).unwrap_or(i64::MAX)
        });
        let expires_ns = ttl_ns.map(|ttl| wall_ns + ttl);
        let op = match operation.call {
            KeyCall::Get | KeyCall::Expire(_) => return None,
            KeyCall::Set(value) => {
                TreeOp::Set { path, dir: false, value: value.to_string(), expires_ns, refresh: false }
            }
            KeyCall::Create(value) => {
                TreeOp::Create { path, dir: false, value: value.to_string(), expires_ns, in_order: false }
            }
            KeyCall::Swap(old, new) => TreeOp::CompareAndSwap {
                path,
                prev_value: Some(old.to_string()),
                prev_index: None,
                value: new.to_string(),
                expires_ns,
                refresh: false,
            },
            KeyCall::Delete => TreeOp::Delete { path, dir: false, recursive: false },
            KeyCall::DeleteIf(old) => {
                TreeOp::CompareAndDelete { path, prev_value: Some(old.to_string()), prev_index: None }
            }
        };
        let ttl_ns = ttl_ns.filter(|_| op.expires_ns().is_some());
        Some((Command::V2(op), ttl_ns))
    }

    /// Adds a new client with one write that must succeed, to check that `member` has recovered.
    pub(crate) fn probe(&mut self, member: u64, now: Nanos) -> usize {
        let op = self.ops.len();
        let client = self.waiting.len();
        let key = KEYS[0];
        let call = KeyCall::Set(op as u64);
        self.ops.push(ClientOperation::new(client, member, key, call, now));
        self.waiting.push(Some(op));
        op
    }

    /// The operations that wait for this member.
    pub(crate) fn waiting_at(&self, member: u64) -> Vec<usize> {
        self.waiting.iter().flatten().copied().filter(|op| self.ops[*op].member == member).collect()
    }

    /// Records a response. Returns the client if it was still waiting.
    pub(crate) fn record_response(&mut self, op: usize, ret: KeyOutcome, now: Nanos) -> Option<usize> {
        let operation = &mut self.ops[op];
        let client = operation.client;
        if self.waiting[client] != Some(op) {
            return None;
        }
        operation.response = Some((now, ret));
        if let KeyOutcome::Read(Some(value)) | KeyOutcome::Done(Some(value)) = ret {
            self.seen.insert(operation.key, value);
        }
        self.waiting[client] = None;
        Some(client)
    }

    /// Abandons an operation. Returns its client if that was still waiting.
    pub(crate) fn give_up(&mut self, op: usize) -> Option<usize> {
        let client = self.ops[op].client;
        let waits = self.waiting[client] == Some(op);
        if waits {
            self.waiting[client] = None;
        }
        waits.then_some(client)
    }

    /// Checks that the responses match the applied requests, and that the history of each key is
    /// linearizable.
    pub(crate) fn check(&self, checks: &Checks, report: &mut SimReport) -> Result<(), Violation> {
        let mut histories: BTreeMap<&str, Vec<KeyOp>> = BTreeMap::new();
        for (number, operation) in self.ops.iter().enumerate() {
            let applied = operation.request.and_then(|id| checks.requests.get(&id));
            if operation.refused && applied.is_some() {
                return Err(format!("operation {number} was refused but was applied"));
            }
            let (ended, ret) = match (operation.response, applied) {
                (Some((_, ret)), None) if operation.request.is_some() => {
                    return Err(format!("operation {number} was answered ({ret:?}) but never applied"));
                }
                (Some(response), _) => response,
                (None, Some((_, applied))) => {
                    report.hit("clients: gave up on an applied write");
                    ((*applied).max(operation.begun), KeyOutcome::Unknown)
                }
                (None, None) => continue,
            };
            if operation.request.is_some_and(|id| checks.without_effect.contains(&id)) {
                continue;
            }
            let op = KeyOp { call: operation.call, ret, begun: operation.begun, ended };
            histories.entry(operation.key).or_default().push(op);
            report.hit(counter_name(operation.call, ret));
            report.add("v3: operations", u64::from(v3::is_key(operation.key)));
        }
        report.add("v3: ended with a lease", checks.v3.expired.len() as u64);
        for (key, value, seen) in checks.expired.iter().chain(&checks.v3.expired) {
            let value: u64 = value.parse().map_err(|_| format!("{key} expired with the value {value:?}"))?;
            let Some(operation) = usize::try_from(value).ok().and_then(|at| self.ops.get(at)) else {
                return Err(format!("{key} expired with {value}, which nobody wrote"));
            };
            let op = KeyOp {
                call: KeyCall::Expire(value),
                ret: KeyOutcome::Unknown,
                begun: operation.begun,
                ended: *seen,
            };
            histories.entry(operation.key).or_default().push(op);
            report.hit("expired keys");
        }
        let bad = histories.iter().find(|(_, ops)| !is_linearizable(ops));
        bad.map_or(Ok(()), |(key, ops)| {
            let ops: Vec<String> = ops.iter().map(|op| format!("  {op:?}")).collect();
            Err(format!("the history of {key} is not linearizable:\n{}", ops.join("\n")))
        })
    }
}

fn counter_name(call: KeyCall, ret: KeyOutcome) -> &'static str {
    match (call, ret) {
        (_, KeyOutcome::Unknown) => "op: unknown outcome",
        (KeyCall::Get, _) => "op: quorum get",
        (KeyCall::Set(_), _) => "op: set",
        (KeyCall::Create(_), KeyOutcome::Exists) => "op: create, exists",
        (KeyCall::Create(_), _) => "op: create",
        (KeyCall::Swap(..) | KeyCall::DeleteIf(_), KeyOutcome::Differs | KeyOutcome::Missing) => {
            "op: compare, refused"
        }
        (KeyCall::Swap(..), _) => "op: compare and swap",
        (KeyCall::DeleteIf(_), _) => "op: compare and delete",
        (KeyCall::Delete | KeyCall::Expire(_), _) => "op: delete",
    }
}

/// Converts a response of the store to an outcome of the linearizability model.
pub(crate) fn to_outcome(call: KeyCall, answer: &CommandResponse) -> Result<KeyOutcome, Violation> {
    let answer = match answer {
        CommandResponse::V2(answer) => answer,
        CommandResponse::V3(answer) => return v3::to_outcome(call, answer),
        CommandResponse::Members(_) => unreachable!("the simulated clients make no membership changes"),
    };
    match answer {
        Ok(Some(event)) => Ok(KeyOutcome::Done(previous(event)?)),
        Ok(None) => Err("a write was answered without an event".to_owned()),
        Err(error) if error.code == TreeErrorCode::KeyNotFound => Ok(KeyOutcome::Missing),
        Err(error) if error.code == TreeErrorCode::AlreadyExists => Ok(KeyOutcome::Exists),
        Err(error) if error.code == TreeErrorCode::CompareFailed => Ok(KeyOutcome::Differs),
        Err(error) => Err(format!("a write failed: {error}")),
    }
}

fn previous(event: &Event) -> Result<Option<u64>, Violation> {
    let value = event.prev.as_ref().and_then(|node| node.value.as_deref());
    value.map(number).transpose()
}

/// Parses a stored value. All values that the clients write are numbers.
pub(crate) fn number(value: &str) -> Result<u64, Violation> {
    value.parse().map_err(|_| format!("the value {value:?} was never written"))
}
