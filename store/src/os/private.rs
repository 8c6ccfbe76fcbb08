//! Keeps what the store writes from the machine's other users: keys, hashes of passwords, private keys.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use nix::sys::stat::{Mode, umask};

/// From now on only this process's user can open what the process makes, and what libraries make for it: files have the mode 0600 and
/// directories 0700, whatever umask it was started with.
pub fn make_new_files_private() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// Shuts a directory that every user can enter or list. One that was opened to a group alone stays as it is.
///
/// # Errors
/// Its mode cannot be read or changed.
pub fn shut(dir: &Path) -> io::Result<()> {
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
    fn only_what_every_user_can_enter_is_shut() {
        let dir = tempfile::tempdir().unwrap();
        for (before, after) in [(0o755, 0o700), (0o701, 0o700), (0o750, 0o750), (0o700, 0o700)] {
            fs::set_permissions(dir.path(), Permissions::from_mode(before)).unwrap();
            shut(dir.path()).unwrap();
            assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, after, "{before:o}");
        }
    }
}
