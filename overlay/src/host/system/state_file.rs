//! Keeps a copy of a changing value in a JSON file, without making the value's owner wait for the disk.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use super::file;
use crate::problem::log_warn;

/// The average rate at which a file is rewritten at most, so that a busy cluster does not wear out disks.
const BYTES_PER_SECOND: u64 = 32 << 10;
/// The time after which a failed write is repeated. Nothing announces that a full disk has space again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads a value that [`keep_saved`] has written. Returns `None` if the file is missing or damaged.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    match file::read(path, true).and_then(|text| Ok(serde_json::from_str(&text)?)) {
        Ok(value) => Some(value),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            info!("ignoring the saved state in {}: {error}", path.display());
            None
        }
    }
}

/// Returns a task that writes the file after each change of `value`, and when the task is dropped.
pub(crate) fn keep_saved<T: Serialize>(path: PathBuf, value: watch::Receiver<T>) -> impl Future<Output = ()> {
    let mut writer = Writer { path, value, has_failed: false };
    async move {
        while writer.value.changed().await.is_ok() {
            let Some(bytes) = writer.write() else {
                writer.value.mark_changed();
                sleep(RETRY_DELAY).await;
                continue;
            };
            sleep(Duration::from_millis(1000 * bytes / BYTES_PER_SECOND)).await;
        }
    }
}

struct Writer<T: Serialize> {
    path: PathBuf,
    value: watch::Receiver<T>,
    has_failed: bool,
}

impl<T: Serialize> Writer<T> {
    /// Writes the current value. Returns its size, or `None` after a failure.
    fn write(&mut self) -> Option<u64> {
        let written = self.try_write();
        if let Err(error) = &written
            && !self.has_failed
        {
            log_warn(&format!("{} cannot be written for the next start: {error}", self.path.display()));
        }

        self.has_failed = written.is_err();
        written.ok()
    }

    fn try_write(&mut self) -> io::Result<u64> {
        let text = serde_json::to_string(&*self.value.borrow_and_update())?;
        file::persist_secret(&self.path, &text)?;
        Ok(text.len() as u64)
    }
}

impl<T: Serialize> Drop for Writer<T> {
    fn drop(&mut self) {
        if self.value.borrow().has_changed() {
            self.write();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_write_is_repeated_without_another_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        std::fs::create_dir(&path).unwrap();

        let value = watch::Sender::new(1);
        let mut task = Box::pin(keep_saved(path.clone(), value.subscribe()));
        value.send_replace(2);
        timeout(RETRY_DELAY / 2, &mut task).await.unwrap_err();

        std::fs::remove_dir(&path).unwrap();
        timeout(RETRY_DELAY * 2, &mut task).await.unwrap_err();
        assert_eq!(load(&path), Some(2));
    }
}
