//! The paths of the v2 tree that have changed since the last checkpoint write.
//!
//! The tree stores only the name of each node, whereas a path repeats the names of all its ancestors. The
//! paths of a removed directory can therefore take far more memory than the directory did.

use std::collections::HashSet;
use std::sync::Arc;

/// The memory beyond which the paths are dropped, and the whole checkpoint must be rewritten.
const MAX_BYTES: usize = 64 << 20;
/// The memory overhead of one path, in addition to its text.
const PATH_BYTES: usize = 48;

/// A set of paths with bounded memory.
#[derive(Debug, Default)]
pub struct DirtyPaths {
    paths: HashSet<Arc<str>>,
    bytes: usize,
    has_overflowed: bool,
}

impl DirtyPaths {
    /// Returns a set that records nothing.
    pub(super) fn overflowed() -> DirtyPaths {
        DirtyPaths { has_overflowed: true, ..DirtyPaths::default() }
    }

    pub(super) fn insert(&mut self, path: impl AsRef<str> + Into<Arc<str>>) {
        if self.has_overflowed || self.paths.contains(path.as_ref()) {
            return;
        }
        self.bytes += path.as_ref().len() + PATH_BYTES;
        self.paths.insert(path.into());
        if self.bytes > MAX_BYTES {
            *self = DirtyPaths::overflowed();
        }
    }

    /// Returns the approximate memory use of the paths.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether paths have been dropped.
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() && !self.has_overflowed
    }

    /// Returns the paths in order, or `None` if some have been dropped.
    pub(super) fn into_sorted(self) -> Option<Vec<Arc<str>>> {
        if self.has_overflowed {
            return None;
        }
        let mut paths: Vec<_> = self.paths.into_iter().collect();
        paths.sort_unstable();
        Some(paths)
    }
}
