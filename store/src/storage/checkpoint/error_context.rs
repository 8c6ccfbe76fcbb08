//! Builds errors that name the checkpoint's directory, and converts sled's panics into errors.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::{StateError, VERSION};

/// Creates errors that name the directory of the checkpoint.
#[derive(Debug, Clone)]
pub(super) struct ErrorContext {
    dir: PathBuf,
}

impl ErrorContext {
    pub(super) fn new(dir: &Path) -> ErrorContext {
        ErrorContext { dir: dir.to_owned() }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn engine(&self, source: sled::Error) -> StateError {
        StateError::Engine { dir: self.dir.display().to_string(), source }
    }

    pub(super) fn damaged(&self, what: impl Into<String>) -> StateError {
        StateError::Damaged { dir: self.dir.display().to_string(), what: what.into() }
    }

    pub(super) fn unsupported_version(&self, found: u8) -> StateError {
        self.damaged(format!(
            "it has format version {found}, but this binary supports only version {VERSION}"
        ))
    }

    /// Runs `work` and turns a panic into an error: sled 0.34 panics on files that it does not expect, which
    /// must not terminate the thread.
    ///
    /// # Errors
    /// Returns the error of `work`, or an error with the panic's message.
    pub(super) fn catch_panic<T>(
        &self,
        work: impl FnOnce() -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
            Err(self.damaged(format!("sled failed while accessing its files: {text}")))
        })
    }
}
