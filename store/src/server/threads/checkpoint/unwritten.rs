//! Tracks the changed v2 paths that could not be written to the checkpoint, so that the next delta includes
//! them. This module performs no I/O.

use std::sync::Arc;

use crate::keyspace::v2::Tree;

/// The memory limit for tracked paths. Beyond it, the paths are dropped and the whole checkpoint is rewritten
/// once there is space.
const MAX_BYTES: usize = 32 << 20;
/// The memory overhead of one path, in addition to its text.
const PATH_BYTES: usize = 48;

#[derive(Debug, Default)]
pub(super) struct UnwrittenPaths {
    paths: Vec<Arc<str>>,
    overflowed: bool,
}

impl UnwrittenPaths {
    /// Takes over the paths that have changed in `tree`.
    pub(super) fn add_dirty(&mut self, tree: &mut Tree) {
        match tree.take_dirty() {
            Some(paths) => self.add(paths),
            None => *self = UnwrittenPaths { paths: Vec::new(), overflowed: true },
        }
    }

    /// Adds paths to the set. If that exceeds the memory limit, drops all paths and records the overflow.
    pub(super) fn add(&mut self, paths: Vec<Arc<str>>) {
        if self.overflowed || paths.is_empty() {
            return;
        }
        if self.paths.is_empty() {
            self.paths = paths;
        } else {
            self.paths.extend(paths);
            self.paths.sort_unstable();
            self.paths.dedup();
        }
        let bytes: usize = self.paths.iter().map(|path| path.len() + PATH_BYTES).sum();
        if bytes > MAX_BYTES {
            *self = UnwrittenPaths { paths: Vec::new(), overflowed: true };
        }
    }

    /// Returns whether no changes are waiting to be written.
    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty() && !self.overflowed
    }

    /// Returns whether paths were dropped, so that only a full rewrite can bring the checkpoint up to date.
    pub(super) fn has_overflowed(&self) -> bool {
        self.overflowed
    }

    /// Removes and returns the paths. The caller must add them again if its write fails.
    pub(super) fn take(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.paths)
    }

    /// Clears the paths and the overflow flag, after a full checkpoint has been written.
    pub(super) fn clear(&mut self) {
        *self = UnwrittenPaths::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_deduplicated_and_bounded() {
        let mut unwritten = UnwrittenPaths::default();
        unwritten.add(vec!["/1/b".into(), "/1/c".into()]);
        unwritten.add(vec!["/1/a".into(), "/1/c".into()]);
        assert_eq!(unwritten.take(), ["/1/a".into(), "/1/b".into(), "/1/c".into()]);
        assert!(unwritten.is_empty());
        for n in 0..20 {
            unwritten.add((0..100_000).map(|k| format!("/1/queue/{n}/{k:020}").into()).collect());
            let bytes: usize = unwritten.paths.iter().map(|path| path.len() + PATH_BYTES).sum();
            assert!(bytes <= MAX_BYTES);
        }
        assert!(unwritten.has_overflowed() && !unwritten.is_empty() && unwritten.take().is_empty());
        unwritten.clear();
        assert!(unwritten.is_empty());
    }
}
