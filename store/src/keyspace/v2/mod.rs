//! The v2 keyspace: a tree of directories and files, with one index, expiry times and the last events.
//!
//! Everything here is a pure function of the operations applied: no clock, no socket, no file. The same operations in
//! the same order give the same tree, index and events on every member. The rules are those of etcd's v2 store,
//! including the order of its checks, because the error that a client sees depends on it.
//!
//! | module | holds |
//! |---|---|
//! | [`path`] | cleaning and splitting of key paths |
//! | [`node`] | files and directories, and the view of them that responses show |
//! | [`children`] | the children of a directory, cheap to copy for a snapshot |
//! | [`frozen`] | an immutable copy of a tree, or of a part of it |
//! | [`event`] | events, and the history of the last ones |
//! | [`hash`] | a hash of all nodes, updated with each change |
//! | [`ops`] | the operations: set, create, update, compare-and-swap, delete, expire |
//! | [`watch`] | the watchers, and which events each of them gets |
//! | [`image`] | the tree as a list of stored nodes, for disk and for snapshots |

pub mod children;
pub mod event;
pub mod frozen;
pub mod hash;
pub mod image;
pub mod node;
pub mod ops;
pub mod path;
pub mod users;
pub mod watch;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

pub use event::{Action, Event, EventHistory};
pub use frozen::{FrozenNode, ShownNode};
pub use hash::Digest;
pub use node::{Node, NodeView};
pub use ops::{OpOutcome, TreeOp};
pub use watch::{EventSink, Hub, WatchRequest};

/// The most events kept for watchers that ask for an old index; the same as in etcd.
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

/// The error codes that the tree itself gives (docs/reference/etcd-v2.md, "Errors").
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
    /// 209: the key has too many components or bytes; see [`path::MAX_NAMES`].
    KeyTooLong,
    /// 401: the requested events are no longer in the history.
    EventCleared,
}

impl TreeErrorCode {
    /// etcd's number.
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

    /// etcd's text.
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

/// The tree.
///
/// Invariants: `expiries` holds exactly the nodes that have an expiry time; every directory on the way to
/// a node exists; the events in `history` end at `index` whenever there has been one; `sum` is that of all
/// nodes but the root.
#[derive(Debug)]
pub struct Tree {
    root: Node,
    index: u64,
    /// Number of nodes without the root.
    len: usize,
    sum: hash::TreeHash,
    expiries: BTreeSet<(i64, String)>,
    history: EventHistory,
    /// Paths of nodes that have changed since the image on disk was written; taken by [`Tree::take_dirty`].
    dirty: HashSet<Arc<str>>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    /// An empty tree at index 0, with the directories `/0` (the cluster's own data) and `/1` (the users' keys).
    pub fn new() -> Tree {
        let mut root = Node::dir(0, None);
        let mut sum = hash::TreeHash::default();
        for (name, path) in [("0", "/0"), ("1", "/1")] {
            let dir = Node::dir(0, None);
            sum.add(path, &dir);
            root.insert(name, dir);
        }
        Tree {
            root,
            index: 0,
            len: 2,
            sum,
            expiries: BTreeSet::new(),
            history: EventHistory::new(HISTORY_EVENTS),
            dirty: HashSet::from(["/0".into(), "/1".into()]),
        }
    }

    /// The index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Number of nodes without the root, including directories and the cluster's own data.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no nodes. Never true, because `/0` and `/1` always exist.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The hash of every node's path, indexes, expiry time and value. Kept up to date with each change, so
    /// this costs nothing.
    pub fn digest(&self) -> Digest {
        self.sum.digest()
    }

    /// The last events.
    pub fn history(&self) -> &EventHistory {
        &self.history
    }

    /// When the next key expires, in nanoseconds of Unix time, if any does.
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
