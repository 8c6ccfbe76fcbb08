//! The v2 keyspace: a tree of directories and files, with a global modification index, expiry times and a
//! history of recent events.
//!
//! This module performs no I/O and reads no clock. Applying the same operations in the same order yields the
//! same tree, index and events on every member. The rules are those of etcd's v2 store, including the order
//! of its checks, because that order determines which error a client sees.
//!
//! | module | contents |
//! |---|---|
//! | [`path`] | cleaning and splitting of key paths |
//! | [`node`] | files and directories, and the view of them that responses show |
//! | [`children`] | the children of a directory, cheap to copy for a snapshot |
//! | [`frozen`] | an immutable copy of a tree, or of a part of it |
//! | [`event`] | events, and the history of recent events |
//! | [`hash`] | a hash of all nodes, updated with each change |
//! | `totals` | that hash, and the memory of all nodes |
//! | [`ops`] | the operations: set, create, update, compare-and-swap, delete, expire |
//! | [`watch`] | the watchers, and which events each of them gets |
//! | [`users`] | the users, roles and permission checks of the v2 API |
//! | [`dirty`] | the paths that have changed since the last checkpoint write |
//! | [`checkpoint`] | the tree as a list of stored nodes, for checkpoints and snapshots |

pub mod checkpoint;
pub mod children;
pub mod dirty;
pub mod event;
pub mod frozen;
pub mod hash;
pub mod node;
pub mod ops;
pub mod path;
mod totals;
pub mod users;
pub mod watch;

use std::collections::BTreeSet;

use dirty::DirtyPaths;
pub use event::{Action, Event, EventHistory};
pub use frozen::{FrozenNode, ListedNode};
pub use hash::Digest;
pub use node::{Node, NodeView};
pub use ops::{OpOutcome, TreeOp};
pub use watch::{EventSink, Hub, WatchRequest};

/// The maximum number of events kept for watchers that start at a past index. etcd has the same limit.
pub const HISTORY_EVENTS: usize = 1000;

/// Why the tree refused an operation: one of etcd's error codes with its cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {} ({cause})", .code.number(), .code.message())]
pub struct TreeError {
    /// The rule that the operation violates.
    pub code: TreeErrorCode,
    /// The path or comparison that caused it; may be empty.
    pub cause: String,
    /// The index of the tree at that time.
    pub index: u64,
}

/// The error codes that the tree itself returns (docs/reference/etcd-v2.md, "Errors").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeErrorCode {
    /// 100: there is no such key.
    KeyNotFound,
    /// 101: the key does not have the given value or index.
    CompareFailed,
    /// 102: the key is a directory, and the operation needs a file.
    NotAFile,
    /// 104: the key is a file, and the operation needs a directory.
    NotADirectory,
    /// 105: the key exists already.
    AlreadyExists,
    /// 107: the root cannot be changed.
    RootIsReadOnly,
    /// 108: a directory with children cannot be removed without `recursive`.
    DirectoryNotEmpty,
    /// 209: the key has too many components or bytes; see [`path::MAX_COMPONENTS`].
    KeyTooLong,
    /// 401: the requested events are no longer in the history.
    EventCleared,
}

impl TreeErrorCode {
    /// Returns etcd's numeric error code.
    pub const fn number(self) -> u32 {
        match self {
            TreeErrorCode::KeyNotFound => 100,
            TreeErrorCode::CompareFailed => 101,
            TreeErrorCode::NotAFile => 102,
            TreeErrorCode::NotADirectory => 104,
            TreeErrorCode::AlreadyExists => 105,
            TreeErrorCode::RootIsReadOnly => 107,
            TreeErrorCode::DirectoryNotEmpty => 108,
            TreeErrorCode::KeyTooLong => 209,
            TreeErrorCode::EventCleared => 401,
        }
    }

    /// Returns etcd's error message.
    pub const fn message(self) -> &'static str {
        match self {
            TreeErrorCode::KeyNotFound => "Key not found",
            TreeErrorCode::CompareFailed => "Compare failed",
            TreeErrorCode::NotAFile => "Not a file",
            TreeErrorCode::NotADirectory => "Not a directory",
            TreeErrorCode::AlreadyExists => "Key already exists",
            TreeErrorCode::RootIsReadOnly => "Root is read only",
            TreeErrorCode::DirectoryNotEmpty => "Directory not empty",
            TreeErrorCode::KeyTooLong => "Invalid field",
            TreeErrorCode::EventCleared => "The event in requested index is outdated and cleared",
        }
    }
}

/// The in-memory tree of v2 keys.
///
/// Invariants: `expiries` holds exactly the nodes that have an expiry time; all ancestors of a node exist;
/// the last event in `history`, if any, is at `index`; `sum` covers all nodes except the root.
#[derive(Debug)]
pub struct Tree {
    root: Node,
    index: u64,
    /// Number of nodes without the root.
    len: usize,
    sum: totals::NodeTotals,
    /// The expiry time and path of each node that has a TTL, earliest first.
    expiries: BTreeSet<(i64, String)>,
    history: EventHistory,
    /// The paths that have changed since the last checkpoint. [`Tree::take_dirty`] drains the set.
    dirty: DirtyPaths,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    /// Creates an empty tree at index 0, with the directories `/0` (the cluster's own data) and `/1` (the
    /// users' keys).
    pub fn new() -> Tree {
        let mut root = Node::dir(0, None);
        let mut sum = totals::NodeTotals::default();
        let mut dirty = DirtyPaths::default();
        for (name, path) in [("0", "/0"), ("1", "/1")] {
            let dir = Node::dir(0, None);
            sum.add(path, &dir);
            root.insert(name, dir);
            dirty.insert(path);
        }
        Tree {
            root,
            index: 0,
            len: 2,
            sum,
            expiries: BTreeSet::new(),
            history: EventHistory::new(HISTORY_EVENTS),
            dirty,
        }
    }

    /// Returns the index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the number of nodes except the root, including directories and the cluster's own data.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no nodes. Never true, because `/0` and `/1` always exist.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the hash of every node's path, indexes, expiry time and value. The hash is updated
    /// incrementally, so this takes constant time.
    pub fn digest(&self) -> Digest {
        self.sum.digest()
    }

    /// Returns the memory that all nodes take, in bytes. The history of events has a fixed limit, and is not
    /// included.
    pub fn memory(&self) -> usize {
        self.sum.memory
    }

    /// Returns the history of recent events.
    pub fn history(&self) -> &EventHistory {
        &self.history
    }

    /// Returns the earliest expiry time of any key, in nanoseconds of Unix time.
    pub fn next_expiry(&self) -> Option<i64> {
        self.expiries.first().map(|(at, _)| *at)
    }

    fn error(&self, code: TreeErrorCode, cause: impl Into<String>) -> TreeError {
        TreeError { code, cause: cause.into(), index: self.index }
    }

    /// Finds the node at `path`, which must be clean.
    fn find(&self, path: &str) -> Result<&Node, TreeError> {
        let mut node = &self.root;
        for (end, name) in path::components(path) {
            let Some(children) = node.children() else {
                return Err(self.error(TreeErrorCode::NotADirectory, path::parent(&path[..end])));
            };
            node = children.get(name).ok_or_else(|| self.error(TreeErrorCode::KeyNotFound, &path[..end]))?;
        }
        Ok(node)
    }

    /// Whether `path` is a directory that always exists and cannot be changed.
    fn is_read_only(path: &str) -> bool {
        matches!(path, "/" | "/0" | "/1")
    }
}

#[cfg(test)]
mod tests;
