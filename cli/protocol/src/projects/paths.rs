//! Combines paths without asking the file system.

use std::path::{Component, Path, PathBuf};

/// Resolves `.` and `..` without asking the file system, as Compose does.
pub fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if normal.file_name().is_some() => drop(normal.pop()),
            Component::ParentDir if normal.has_root() => {}
            other => normal.push(other),
        }
    }
    normal
}

/// Joins two paths. Unlike [`Path::join`], it adds no slash for an empty `rest`, so `base` may be a file.
pub fn join(base: &Path, rest: &Path) -> PathBuf {
    base.components().chain(rest.components()).collect()
}
