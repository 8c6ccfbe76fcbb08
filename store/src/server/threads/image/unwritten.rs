//! The changed paths whose write failed; they go with the next changes. Pure.

use std::sync::Arc;

/// The most bytes of paths to remember. Beyond that, a whole new image is written once there is space.
const MAX_BYTES: usize = 32 << 20;
/// The memory of a path, without its bytes.
const PATH_BYTES: usize = 48;

#[derive(Debug, Default)]
pub(super) struct UnwrittenPaths {
    paths: Vec<Arc<str>>,
    too_many: bool,
}

impl UnwrittenPaths {
    /// These are to be remembered as well.
    pub(super) fn add(&mut self, paths: Vec<Arc<str>>) {
        if self.too_many || paths.is_empty() {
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
            *self = UnwrittenPaths { paths: Vec::new(), too_many: true };
        }
    }

    /// Whether there is anything.
    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty() && !self.too_many
    }

    /// Whether some are forgotten, so that only everything can be written.
    pub(super) fn are_too_many(&self) -> bool {
        self.too_many
    }

    /// Takes them, to be written or added again.
    pub(super) fn take(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.paths)
    }

    /// Forgets all paths, because they are written.
    pub(super) fn clear(&mut self) {
        *self = UnwrittenPaths::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_is_remembered_once_and_not_without_end() {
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
        assert!(unwritten.are_too_many() && !unwritten.is_empty() && unwritten.take().is_empty());
        unwritten.clear();
        assert!(unwritten.is_empty());
    }
}
