//! Polls a file for changes, and tells when a poll is worth its cost.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::async_fd;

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

/// Reports that files may have changed. The caller must still poll now and then, because there is no event if
/// the target of a symbolic link changes.
pub(crate) struct DirectoryEvents {
    inotify: Inotify,
    readable: AsyncFd<OwnedFd>,
}

impl DirectoryEvents {
    /// # Errors
    /// Fails if the user has too many inotify instances.
    pub(crate) fn open() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let readable = async_fd::register(inotify.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        Ok(Self { inotify, readable })
    }

    /// Watches the directory of `file`, unless it does so already. Returns false if that is impossible.
    pub(crate) fn watch_beside(&self, file: &Path) -> bool {
        let changes = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_CLOSE_WRITE
            | AddWatchFlags::IN_DELETE;
        file.parent().is_some_and(|directory| self.inotify.add_watch(directory, changes).is_ok())
    }

    /// Waits for an event, and discards all that are queued.
    pub(crate) async fn next(&self) {
        let ready = self.readable.readable().await;
        while self.inotify.read_events().is_ok() {}
        if let Ok(mut ready) = ready {
            ready.clear_ready();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn each_change_of_a_file_ends_one_wait() {
        let directory = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let [file, new] = [&directory, &elsewhere].map(|directory| directory.path().join("list"));
        let events = DirectoryEvents::open().unwrap();
        assert!(events.watch_beside(&file));
        fs::write(&new, "b").unwrap();

        let changes: [&dyn Fn() -> io::Result<()>; 3] =
            [&|| fs::write(&file, "a"), &|| fs::rename(&new, &file), &|| fs::remove_file(&file)];
        for change in changes {
            assert!(events.next().now_or_never().is_none());
            change().unwrap();
            timeout(Duration::from_secs(10), events.next()).await.unwrap();
        }
    }
}
