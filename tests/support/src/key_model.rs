//! The model of one key of etcd's v2 API, for [`crate::linear`]: a value and the index of its last change.
//!
//! Most responses include the previous value (`prevNode`), so they constrain a history much more than the
//! plain reads and writes of a register would. A write of unknown outcome leaves a value with an unknown
//! index, which the first response that shows the value then determines.

use crate::linear::Model;

/// A value and its `modifiedIndex`, as a response shows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SeenValue {
    /// The value; writers never write the same one twice.
    pub value: u64,
    /// The value's `modifiedIndex`.
    pub index: u64,
}

/// A client's request for one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRequest {
    /// A quorum read.
    Get,
    /// PUT of a value.
    Set(u64),
    /// PUT with `prevExist=false`.
    Create(u64),
    /// PUT with `prevValue`.
    SwapValue {
        /// The expected current value.
        prev: u64,
        value: u64,
    },
    /// PUT with `prevIndex`.
    SwapIndex {
        /// The expected current index.
        prev: u64,
        value: u64,
    },
    Delete,
}

impl KeyRequest {
    /// Returns the value that the request writes.
    pub fn value(self) -> Option<u64> {
        match self {
            KeyRequest::Set(value)
            | KeyRequest::Create(value)
            | KeyRequest::SwapValue { value, .. }
            | KeyRequest::SwapIndex { value, .. } => Some(value),
            KeyRequest::Get | KeyRequest::Delete => None,
        }
    }
}

/// The store's response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyResponse {
    /// A read found this.
    Found(SeenValue),
    /// There is no such key (error 100).
    Absent,
    /// The change was made at `index`; `prev` was there before.
    Changed {
        /// `modifiedIndex` of the change.
        index: u64,
        /// `prevNode`.
        prev: Option<SeenValue>,
    },
    /// The key is there already (error 105).
    Exists,
    /// The comparison failed (error 101).
    Mismatch,
}

/// A request and its response, which is `None` if the outcome is unknown.
pub type KeyOperation = (KeyRequest, Option<KeyResponse>);

/// The index of the last change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Index {
    /// The exact index, known from a response.
    At(u64),
    /// An index greater than this one, left by a request of unknown outcome.
    Above(u64),
}

impl Index {
    /// Returns the smallest possible index.
    fn lower_bound(self) -> u64 {
        match self {
            Index::At(index) => index,
            Index::Above(index) => index + 1,
        }
    }

    fn can_be(self, seen: u64) -> bool {
        match self {
            Index::At(index) => seen == index,
            Index::Above(index) => seen > index,
        }
    }
}

/// The state of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyState {
    value: Option<u64>,
    index: Index,
    /// Whether a request of unknown outcome produced this state, and no response has depended on it yet.
    /// Overwriting it with another unconditional request of unknown outcome would make the first one
    /// irrelevant.
    is_unobserved: bool,
}

impl KeyState {
    fn matches(&self, seen: SeenValue) -> bool {
        self.value == Some(seen.value) && self.index.can_be(seen.index)
    }

    fn matches_prev(&self, prev: Option<SeenValue>) -> bool {
        prev.map_or(self.value.is_none(), |seen| self.matches(seen))
    }

    fn observed(&self) -> KeyState {
        KeyState { is_unobserved: false, ..*self }
    }

    /// Returns the state after `request` received this response, or `None` if that is impossible in this
    /// state.
    fn apply_known(&self, request: KeyRequest, answer: KeyResponse) -> Option<KeyState> {
        let absent = self.value.is_none();
        match (request, answer) {
            (KeyRequest::Get, KeyResponse::Found(seen)) if self.matches(seen) => {
                Some(KeyState { value: self.value, index: Index::At(seen.index), is_unobserved: false })
            }
            (
                KeyRequest::Get
                | KeyRequest::SwapValue { .. }
                | KeyRequest::SwapIndex { .. }
                | KeyRequest::Delete,
                KeyResponse::Absent,
            ) if absent => Some(self.observed()),
            (KeyRequest::Create(_), KeyResponse::Exists) if !absent => Some(self.observed()),
            (KeyRequest::SwapValue { prev, .. }, KeyResponse::Mismatch)
                if !absent && self.value != Some(prev) =>
            {
                Some(self.observed())
            }
            (KeyRequest::SwapIndex { prev, .. }, KeyResponse::Mismatch)
                if !absent && self.index != Index::At(prev) =>
            {
                Some(self.observed())
            }
            (_, KeyResponse::Changed { index, prev }) if self.matches_prev(prev) => {
                let before = prev.map_or(self.index.lower_bound(), |seen| seen.index);
                let allowed = match request {
                    KeyRequest::Set(_) => true,
                    KeyRequest::Create(_) => prev.is_none(),
                    KeyRequest::SwapValue { prev: wanted, .. } => {
                        prev.is_some_and(|seen| seen.value == wanted)
                    }
                    KeyRequest::SwapIndex { prev: wanted, .. } => {
                        prev.is_some_and(|seen| seen.index == wanted)
                    }
                    KeyRequest::Delete => prev.is_some(),
                    KeyRequest::Get => false,
                };
                let after =
                    KeyState { value: request.value(), index: Index::At(index), is_unobserved: false };
                (allowed && index > before).then_some(after)
            }
            _ => None,
        }
    }

    /// Returns the state if a request of unknown outcome takes effect now, or `None` if it would change
    /// nothing.
    fn apply_unknown(&self, request: KeyRequest) -> Option<KeyState> {
        let index = match (request, self.value) {
            (KeyRequest::Set(_), _) | (KeyRequest::Create(_), None) | (KeyRequest::Delete, Some(_)) => {
                self.index
            }
            (KeyRequest::SwapValue { prev, .. }, Some(value)) if value == prev => self.index,
            (KeyRequest::SwapIndex { prev, .. }, Some(_)) if self.index.can_be(prev) => Index::At(prev),
            _ => return None,
        };
        Some(KeyState {
            value: request.value(),
            index: Index::Above(index.lower_bound()),
            is_unobserved: true,
        })
    }
}

/// The sequential specification of one key.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyModel {
    /// Disables the pruning of irrelevant requests of unknown outcome. The checker's own test compares both
    /// modes.
    pub try_all: bool,
}

impl Model for KeyModel {
    type State = KeyState;
    type Operation = KeyOperation;

    fn initial(&self) -> KeyState {
        KeyState { value: None, index: Index::At(0), is_unobserved: false }
    }

    fn step(&self, state: &KeyState, &(request, answer): &KeyOperation) -> Option<KeyState> {
        match answer {
            Some(answer) => state.apply_known(request, answer),
            None if state.is_unobserved
                && !self.try_all
                && matches!(request, KeyRequest::Set(_) | KeyRequest::Delete) =>
            {
                None
            }
            None => state.apply_unknown(request),
        }
    }
}
