//! Caches a value that is loaded from files, and reloads it when they change. This allows certificates to be
//! renewed without a restart, as in etcd.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use super::pem::FileError;

/// The modification time, size and inode of each file, or `None` for a missing file. The time alone is not
/// enough, because a replacement may keep it, or may have been written in the same clock tick.
type Stamps = Vec<Option<(SystemTime, u64, u64)>>;

/// Reads the files.
type LoadFiles<T, E> = Box<dyn Fn() -> Result<T, E> + Send + Sync>;

/// A value that is loaded from files, and reloaded when they change.
pub struct FromFiles<T, E = FileError> {
    files: Vec<PathBuf>,
    load: LoadFiles<T, E>,
    state: Mutex<LoadedFiles<T>>,
}

struct LoadedFiles<T> {
    value: T,
    /// The stamps of the files when `value` was loaded.
    stamps: Stamps,
    /// The error of the last failed reload, kept so that it is logged only once.
    last_error: Option<String>,
}

impl<T, E> fmt::Debug for FromFiles<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromFiles").field("files", &self.files).finish_non_exhaustive()
    }
}

impl<T: Clone, E: fmt::Display> FromFiles<T, E> {
    /// Calls `load` for the initial value, and records the state of `files`.
    ///
    /// # Errors
    /// Returns the error of `load`.
    pub fn open(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Record the stamps first, so that a change during loading triggers a reload.
        let stamps = stamps(&files);
        let state = LoadedFiles { value: load()?, stamps, last_error: None };
        Ok(Self { files, load: Box::new(load), state: Mutex::new(state) })
    }

    /// Returns the value, after reloading it if a file has changed. If reloading fails, returns the last good
    /// value.
    pub fn current(&self) -> T {
        let stamps = stamps(&self.files);
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if stamps != state.stamps {
            match (self.load)() {
                Ok(value) => {
                    tracing::info!(files = ?self.files, "loaded changed files for TLS");
                    *state = LoadedFiles { value, stamps, last_error: None };
                }
                // Keep the old stamps so that every call retries: a certificate and its key are not replaced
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

fn stamps(files: &[PathBuf]) -> Stamps {
    let stamp = |path: &PathBuf| {
        let metadata = fs::metadata(path).ok()?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
    };
    files.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_is_loaded_although_it_has_the_same_time_and_size() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        for (path, contents) in [(&old, "old"), (&new, "new")] {
            fs::write(path, contents)?;
            fs::File::open(path)?.set_modified(SystemTime::UNIX_EPOCH)?;
        }
        let path = old.clone();
        let files = FromFiles::open(vec![old.clone()], move || fs::read_to_string(&path))?;

        fs::rename(new, old)?;
        assert_eq!(files.current(), "new");
        Ok(())
    }
}
