//! Directories that this process makes and keeps for itself.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// Makes a directory and its parents, private as etcd's. A new directory is on disk only when the one that
/// holds it is, so that one is synced.
pub(crate) fn make_dirs(dir: &Path, flag: &str) -> anyhow::Result<()> {
    let missing: Vec<&Path> =
        dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("--{flag}: cannot make {}", dir.display()))?;
    missing.into_iter().filter_map(Path::parent).try_for_each(|parent| sync_dir(parent, flag))
}

/// Makes the names in a directory durable. `flag` is what names the directory.
pub(crate) fn sync_dir(dir: &Path, flag: &str) -> anyhow::Result<()> {
    // The parent of a relative path of one part.
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let synced = fs::File::open(dir).and_then(|file| file.sync_all());
    synced.with_context(|| format!("--{flag}: cannot sync {}", dir.display()))
}

/// Keeps every other process from using a directory.
pub(crate) fn lock_dir(dir: &Path) -> anyhow::Result<Flock<fs::File>> {
    let path: PathBuf = dir.join("lock");
    let file = fs::File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("--data-dir: cannot write {}", path.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| {
        anyhow::anyhow!(
            "--data-dir: another process uses {} ({error}); stop it or use another directory",
            dir.display()
        )
    })
}

/// Keeps others from locking this file for themselves.
///
/// # Errors
/// [`Errno::EAGAIN`] if a process has done so.
pub(crate) fn lock_for_reading(path: &Path) -> Result<Flock<fs::File>, Errno> {
    let file =
        fs::File::open(path).map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or_default()))?;
    Flock::lock(file, FlockArg::LockSharedNonblock).map_err(|(_, error)| error)
}

/// Whether a process has locked this file for itself.
pub(crate) fn is_locked(path: &Path) -> bool {
    lock_for_reading(path).err() == Some(Errno::EAGAIN)
}
