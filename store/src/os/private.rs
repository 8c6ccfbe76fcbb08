//! Restricts the permissions of the store's files, so that other local users cannot read its data, password
//! hashes or private keys.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use nix::sys::stat::{Mode, umask};

/// Sets the umask to 077, regardless of the inherited one. New files then have mode 0600 and new directories
/// 0700, including those that libraries create.
pub fn make_new_files_private() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// Changes a world-accessible directory to mode 0700. A directory that only grants group access is left
/// unchanged.
///
/// # Errors
/// Fails if the directory's mode cannot be read or changed.
pub fn restrict_if_world_accessible(dir: &Path) -> io::Result<()> {
    let mode = Mode::from_bits_truncate(fs::metadata(dir)?.permissions().mode());
    if !mode.intersects(Mode::S_IRWXO) {
        return Ok(());
    }
    tracing::warn!(
        "{} was readable by every user of this host; now only its owner can read it",
        dir.display()
    );
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_world_accessible_directories_are_restricted() {
        let dir = tempfile::tempdir().unwrap();
        for (before, after) in [(0o755, 0o700), (0o701, 0o700), (0o750, 0o750), (0o700, 0o700)] {
            fs::set_permissions(dir.path(), Permissions::from_mode(before)).unwrap();
            restrict_if_world_accessible(dir.path()).unwrap();
            assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, after, "{before:o}");
        }
    }
}
