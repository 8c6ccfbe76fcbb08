//! Detects that an upgrade or a rollback has replaced this process's binary.

use std::fs;
use std::path::PathBuf;

/// Returns the path of the running binary, if another file has taken its place.
pub(crate) fn replacement() -> Option<PathBuf> {
    let link = fs::read_link("/proc/self/exe").ok()?;
    let path = PathBuf::from(link.to_str()?.strip_suffix(" (deleted)")?);
    path.exists().then_some(path)
}
