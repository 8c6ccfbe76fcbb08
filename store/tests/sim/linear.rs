//! Checks that the history of client operations on one key is linearizable.
//!
//! The model is a register with etcd's conditional writes, in which every write returns the previous value.
//! Unlike the clients of a real cluster, the simulation knows which operations of unknown outcome took effect
//! and by when, and it sees keys expire.

use weft_test_support::linear::{self, LinearVerdict, Model, check};

use crate::time::Nanos;

/// An operation on a key. Values are numbers, and each is written only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyCall {
    /// A read through a quorum.
    Get,
    /// Writes the value unconditionally.
    Set(u64),
    /// Writes the value if the key does not exist.
    Create(u64),
    /// Writes the second value if the key has the first.
    Swap(u64, u64),
    Delete,
    /// Deletes the key if it has this value.
    DeleteIf(u64),
    /// The key expired while it had this value.
    Expire(u64),
}

/// The outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyOutcome {
    /// The value that was read.
    Read(Option<u64>),
    /// The write succeeded. The field is the previous value.
    Done(Option<u64>),
    /// The key already exists (error 105).
    Exists,
    /// The key does not exist (error 100).
    Missing,
    /// The key has a different value (error 101).
    Differs,
    /// The write had no effect, because its lease had expired.
    NoLease,
    Unknown,
}

/// One operation on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyOp {
    pub(crate) call: KeyCall,
    pub(crate) ret: KeyOutcome,
    pub(crate) begun: Nanos,
    pub(crate) ended: Nanos,
}

/// The value of the key, or `None` if it does not exist.
type HeldValue = Option<u64>;

/// The sequential model of a key, which does not exist at first.
struct RegisterModel;

impl Model for RegisterModel {
    type State = HeldValue;
    type Operation = (KeyCall, KeyOutcome);

    fn initial(&self) -> HeldValue {
        None
    }

    fn step(&self, &state: &HeldValue, &(call, ret): &(KeyCall, KeyOutcome)) -> Option<HeldValue> {
        let (after, expected) = match (call, state) {
            (KeyCall::Get, _) => (state, KeyOutcome::Read(state)),
            (KeyCall::Set(new), _) => (Some(new), KeyOutcome::Done(state)),
            (KeyCall::Create(new), None) => (Some(new), KeyOutcome::Done(None)),
            (KeyCall::Create(_), Some(_)) => (state, KeyOutcome::Exists),
            (KeyCall::Swap(..) | KeyCall::Delete | KeyCall::DeleteIf(_), None) => (None, KeyOutcome::Missing),
            (KeyCall::Swap(old, new), Some(current)) if old == current => {
                (Some(new), KeyOutcome::Done(state))
            }
            (KeyCall::DeleteIf(old), Some(current)) if old == current => (None, KeyOutcome::Done(state)),
            (KeyCall::Swap(..) | KeyCall::DeleteIf(_), Some(_)) => (state, KeyOutcome::Differs),
            (KeyCall::Delete, Some(_)) => (None, KeyOutcome::Done(state)),
            (KeyCall::Expire(old), _) => {
                (None, if state == Some(old) { KeyOutcome::Done(state) } else { KeyOutcome::Differs })
            }
        };
        let unknown = ret == KeyOutcome::Unknown
            && !(matches!(call, KeyCall::Expire(_)) && expected == KeyOutcome::Differs);
        (unknown || expected == ret).then_some(after)
    }
}

/// Returns whether all of `ops` can be linearized. An operation of unknown outcome must also take effect
/// before its end time.
pub(crate) fn is_linearizable(ops: &[KeyOp]) -> bool {
    let call = |op: &KeyOp| linear::Call {
        operation: (op.call, op.ret),
        invoked: op.begun,
        returned: Some(op.ended),
    };
    let calls: Vec<_> = ops.iter().map(call).collect();
    check(&RegisterModel, &calls, u64::MAX) == LinearVerdict::Linearizable
}

#[test]
fn checker_accepts_linearizable_histories_and_rejects_others() {
    let op = |call, ret, begun, ended| KeyOp { call, ret, begun, ended };
    let set = KeyCall::Set;
    let get = KeyCall::Get;
    let history = [
        op(set(1), KeyOutcome::Done(None), 0, 5),
        op(get, KeyOutcome::Read(Some(1)), 2, 3),
        op(set(2), KeyOutcome::Unknown, 6, 20),
        op(get, KeyOutcome::Read(Some(1)), 7, 8),
        op(get, KeyOutcome::Read(Some(2)), 9, 10),
        op(KeyCall::Swap(2, 3), KeyOutcome::Done(Some(2)), 11, 12),
        op(KeyCall::Expire(3), KeyOutcome::Unknown, 11, 18),
        op(KeyCall::Create(4), KeyOutcome::Exists, 13, 14),
        op(get, KeyOutcome::Read(None), 19, 21),
    ];
    assert!(is_linearizable(&history));
    for (at, ret) in [
        (3, KeyOutcome::Read(None)),
        (5, KeyOutcome::Differs),
        (7, KeyOutcome::Done(None)),
        (8, KeyOutcome::Read(Some(3))),
    ] {
        let mut broken = history;
        broken[at].ret = ret;
        assert!(!is_linearizable(&broken), "{at}");
    }
    let stale = [
        op(set(1), KeyOutcome::Done(None), 0, 1),
        op(set(2), KeyOutcome::Done(Some(1)), 2, 3),
        op(get, KeyOutcome::Read(Some(1)), 4, 5),
    ];
    assert!(!is_linearizable(&stale));
}
