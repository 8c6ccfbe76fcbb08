//! Caches a value that is loaded from files, and reloads it when they change. This allows certificates to be
//! renewed without a restart, as in etcd.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use super::pem::FileError;

/// The modification time of each file, or `None` for a missing file.
type ModificationTimes = Vec<Option<SystemTime>>;

/// Reads the files.
type LoadFiles<T, E> = Box<dyn Fn() -> Result<T, E> + Send + Sync>;

/// A value that is loaded from files, and reloaded when their modification times change.
pub struct FromFiles<T, E = FileError> {
    files: Vec<PathBuf>,
    load: LoadFiles<T, E>,
    state: Mutex<LoadedFiles<T>>,
}

struct LoadedFiles<T> {
    value: T,
    /// The modification times of the files when `value` was loaded.
    times: ModificationTimes,
    /// The error of the last failed reload, kept so that it is logged only once.
    last_error: Option<String>,
}

impl<T, E> fmt::Debug for FromFiles<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromFiles").field("files", &self.files).finish_non_exhaustive()
    }
}

impl<T: Clone, E: fmt::Display> FromFiles<T, E> {
    /// Calls `load` for the initial value, and records the modification times of `files`.
    ///
    /// # Errors
    /// Returns the error of `load`.
    pub fn open(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Record the times first, so that a change during loading triggers a reload.
        let times = times(&files);
        let state = LoadedFiles { value: load()?, times, last_error: None };
        Ok(Self { files, load: Box::new(load), state: Mutex::new(state) })
    }

    /// Returns the value, after reloading it if a file has changed. If reloading fails, returns the last good
    /// value.
    pub fn current(&self) -> T {
        let times = times(&self.files);
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if times != state.times {
            match (self.load)() {
                Ok(value) => {
                    tracing::info!(files = ?self.files, "loaded changed files for TLS");
                    *state = LoadedFiles { value, times, last_error: None };
                }
                // Keep the old times so that every call retries: a certificate and its key are not replaced
                // atomically.
                Err(error) => {
                    let why = error.to_string();
                    if state.last_error.as_ref() != Some(&why) {
                        tracing::warn!(
                            error = why,
                            "the changed file cannot be used; keeping its previous contents"
                        );
                        state.last_error = Some(why);
                    }
                }
            }
        }
        state.value.clone()
    }
}

fn times(files: &[PathBuf]) -> ModificationTimes {
    files.iter().map(|path| fs::metadata(path).and_then(|meta| meta.modified()).ok()).collect()
}
