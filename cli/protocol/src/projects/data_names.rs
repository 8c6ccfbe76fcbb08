//! Names a project's data as the operator knows it. This module performs no I/O.

use std::path::{Path, PathBuf};

use overlay_api::services::deployment::{DataKey, Ledger};

use super::paths::join;

/// The number of `..` that a path in a Compose file may have.
pub const MAX_DEPTH: usize = 12;

/// Returns the name of data for people, such as `shop_data`, `./uploads` or `db:/data`. `project_dir` ends
/// with a slash.
pub fn shown(key: &DataKey, ledger: &Ledger, project_dir: &str) -> String {
    let path = operators_path(key, project_dir).map(|path| display(&path));
    path.or_else(|| ledger.data.get(key)?.source.clone()).unwrap_or_else(|| key.to_string())
}

/// Returns the path from the operator's project directory for a path in the hosts' tree of data.
pub fn operators_path(key: &DataKey, project_dir: &str) -> Option<PathBuf> {
    from_data_path(key.local_name()?.strip_prefix(project_dir)?)
}

/// Formats a path from the project's directory as the Compose file would have it.
pub fn display(path: &Path) -> String {
    if path.starts_with("..") { path.display().to_string() } else { format!("./{}", path.display()) }
}

/// Works like [`operators_path`], for a path that is relative to the project's directory on a host.
pub fn from_data_path(place: &str) -> Option<PathBuf> {
    let (top, rest) = place.split_once('/').unwrap_or((place, ""));
    let levels = if top == "data" { 0 } else { top.strip_prefix("data-up-")?.parse().ok()? };
    let upwards: PathBuf = std::iter::repeat_n("..", MAX_DEPTH.min(levels)).collect();
    Some(join(&upwards, Path::new(rest)))
}
