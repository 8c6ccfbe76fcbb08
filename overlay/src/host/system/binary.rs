//! Detects that an upgrade or a rollback has replaced this process's binary.

use std::fs;
use std::path::Path;

/// Returns whether another file has taken the place of the running binary.
pub(crate) fn is_replaced() -> bool {
    let Ok(link) = fs::read_link("/proc/self/exe") else { return false };
    let path = link.to_str().and_then(|link| link.strip_suffix(" (deleted)"));
    path.is_some_and(|path| Path::new(path).exists())
}
