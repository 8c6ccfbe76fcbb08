//! Creates, syncs and locks the store's data directories.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// Creates a directory and its parents with mode 0700, as etcd does. It syncs the parent of each new
/// directory to make the creation durable.
pub(crate) fn make_dirs(dir: &Path, flag: &str) -> anyhow::Result<()> {
    let missing: Vec<&Path> =
        dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("--{flag}: cannot create {}", dir.display()))?;
    missing.into_iter().filter_map(Path::parent).try_for_each(|parent| sync_dir(parent, flag))
}

/// Syncs a directory to make its entries durable. `flag` is the flag to name in errors.
pub(crate) fn sync_dir(dir: &Path, flag: &str) -> anyhow::Result<()> {
    // The parent of a single-component relative path is empty.
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let synced = fs::File::open(dir).and_then(|file| file.sync_all());
    synced.with_context(|| format!("--{flag}: cannot sync {}", dir.display()))
}

/// Takes an exclusive `flock` on the directory's `lock` file, so that no other store process uses the
/// directory.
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

/// Takes a shared `flock` on a file, without blocking.
///
/// # Errors
/// Returns [`Errno::EAGAIN`] if a process holds an exclusive lock.
pub(crate) fn lock_for_reading(path: &Path) -> Result<Flock<fs::File>, Errno> {
    let file =
        fs::File::open(path).map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or_default()))?;
    Flock::lock(file, FlockArg::LockSharedNonblock).map_err(|(_, error)| error)
}

/// Returns whether a process holds an exclusive lock on the file.
pub(crate) fn is_locked(path: &Path) -> bool {
    lock_for_reading(path).err() == Some(Errno::EAGAIN)
}
