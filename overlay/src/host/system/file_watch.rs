//! Polls a file for changes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Detects that a file was written, replaced or removed. It follows symbolic links.
pub(crate) struct FileWatch {
    pub path: PathBuf,
    /// The file's inode, size and ctime (seconds and nanoseconds). They are zero if the file is missing, and
    /// `None` before the first check.
    stamp: Option<(u64, u64, i64, i64)>,
}

impl FileWatch {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), stamp: None }
    }

    pub(crate) fn has_changed(&mut self) -> bool {
        let stamp = fs::metadata(&self.path).map_or_default(|metadata| {
            (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
        });
        self.stamp.replace(stamp) != Some(stamp)
    }
}
