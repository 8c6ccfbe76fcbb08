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
    let mut writer = Writer { path, value };
    async move {
        while writer.value.changed().await.is_ok() {
            let bytes = writer.write();
            sleep(Duration::from_millis(1000 * bytes / BYTES_PER_SECOND)).await;
        }
    }
}

struct Writer<T: Serialize> {
    path: PathBuf,
    value: watch::Receiver<T>,
}

impl<T: Serialize> Writer<T> {
    /// Writes the current value, and returns its size.
    fn write(&mut self) -> u64 {
        self.try_write().unwrap_or_else(|error| {
            log_warn(&format!("{} cannot be written for the next start: {error}", self.path.display()));
            0
        })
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
