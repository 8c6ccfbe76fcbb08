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
pub enum Ask {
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

impl Ask {
    /// Returns the value that the request writes.
    pub fn value(self) -> Option<u64> {
        match self {
            Ask::Set(value)
            | Ask::Create(value)
            | Ask::SwapValue { value, .. }
            | Ask::SwapIndex { value, .. } => Some(value),
            Ask::Get | Ask::Delete => None,
        }
    }
}

/// The store's response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreAnswer {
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
pub type KeyOperation = (Ask, Option<StoreAnswer>);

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
    fn least(self) -> u64 {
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
    fresh: bool,
}

impl KeyState {
    fn shows(&self, seen: SeenValue) -> bool {
        self.value == Some(seen.value) && self.index.can_be(seen.index)
    }

    fn was(&self, prev: Option<SeenValue>) -> bool {
        prev.map_or(self.value.is_none(), |seen| self.shows(seen))
    }

    fn answered(&self) -> KeyState {
        KeyState { fresh: false, ..*self }
    }

    /// Returns the state after `request` received this response, or `None` if that is impossible in this
    /// state.
    fn known(&self, ask: Ask, answer: StoreAnswer) -> Option<KeyState> {
        let absent = self.value.is_none();
        match (ask, answer) {
            (Ask::Get, StoreAnswer::Found(seen)) if self.shows(seen) => {
                Some(KeyState { value: self.value, index: Index::At(seen.index), fresh: false })
            }
            (Ask::Get | Ask::SwapValue { .. } | Ask::SwapIndex { .. } | Ask::Delete, StoreAnswer::Absent)
                if absent =>
            {
                Some(self.answered())
            }
            (Ask::Create(_), StoreAnswer::Exists) if !absent => Some(self.answered()),
            (Ask::SwapValue { prev, .. }, StoreAnswer::Mismatch) if !absent && self.value != Some(prev) => {
                Some(self.answered())
            }
            (Ask::SwapIndex { prev, .. }, StoreAnswer::Mismatch)
                if !absent && self.index != Index::At(prev) =>
            {
                Some(self.answered())
            }
            (_, StoreAnswer::Changed { index, prev }) if self.was(prev) => {
                let before = prev.map_or(self.index.least(), |seen| seen.index);
                let allowed = match ask {
                    Ask::Set(_) => true,
                    Ask::Create(_) => prev.is_none(),
                    Ask::SwapValue { prev: wanted, .. } => prev.is_some_and(|seen| seen.value == wanted),
                    Ask::SwapIndex { prev: wanted, .. } => prev.is_some_and(|seen| seen.index == wanted),
                    Ask::Delete => prev.is_some(),
                    Ask::Get => false,
                };
                let after = KeyState { value: ask.value(), index: Index::At(index), fresh: false };
                (allowed && index > before).then_some(after)
            }
            _ => None,
        }
    }

    /// Returns the state if a request of unknown outcome takes effect now, or `None` if it would change
    /// nothing.
    fn unknown(&self, ask: Ask) -> Option<KeyState> {
        let index = match (ask, self.value) {
            (Ask::Set(_), _) | (Ask::Create(_), None) | (Ask::Delete, Some(_)) => self.index,
            (Ask::SwapValue { prev, .. }, Some(value)) if value == prev => self.index,
            (Ask::SwapIndex { prev, .. }, Some(_)) if self.index.can_be(prev) => Index::At(prev),
            _ => return None,
        };
        Some(KeyState { value: ask.value(), index: Index::Above(index.least()), fresh: true })
    }
}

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
        KeyState { value: None, index: Index::At(0), fresh: false }
    }

    fn step(&self, state: &KeyState, &(ask, answer): &KeyOperation) -> Option<KeyState> {
        match answer {
            Some(answer) => state.known(ask, answer),
            None if state.fresh && !self.try_all && matches!(ask, Ask::Set(_) | Ask::Delete) => None,
            None => state.unknown(ask),
        }
    }
}
