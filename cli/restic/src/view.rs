//! Shows restic the data under the paths that it has in an archive, in a mount namespace of its own.
//!
//! restic opens files by their paths. A container that replaces a directory with a symbolic link at the right
//! moment could therefore get the host's files into its backup. The data is mounted with `nosymfollow`, which
//! Linux has since 5.10.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use nix::{
    libc,
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

/// The mount point of the view. It is empty for all other processes.
pub(crate) const ROOT: &str = "/run/weft-live-copies";
/// The flag of `statvfs` for a mount with `nosymfollow`.
const ST_NOSYMFOLLOW: u64 = 0x2000;

/// A directory or a file of the host.
pub struct Tree {
    pub root: PathBuf,
    /// Its path in the snapshot.
    pub prefix: String,
    /// The mount points inside it, relative to its root.
    pub mounts: Vec<PathBuf>,
}

/// Moves this thread and its children to a namespace in which [`ROOT`] has the `trees`.
pub(crate) fn enter(trees: &[Tree]) -> Result<()> {
    fs::create_dir_all(ROOT)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    change(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
    mount(Some("tmpfs"), ROOT, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))?;

    for Tree { root, prefix, mounts } in trees {
        let target = Path::new(ROOT).join(prefix);
        if root.is_dir() {
            fs::create_dir_all(&target)?;
        } else {
            fs::create_dir_all(target.parent().context("the path has no directory")?)?;
            File::create(&target)?;
        }

        mount(Some(root), &target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
        confine(&target)?;
        mounts.iter().try_for_each(|inner| confine(&target.join(inner)))?;
    }
    Ok(())
}

fn change(target: &Path, flags: MsFlags) -> Result<()> {
    Ok(mount(None::<&str>, target, None::<&str>, flags, None::<&str>)?)
}

fn confine(target: &Path) -> Result<()> {
    // A user namespace may not clear these flags.
    let harmless = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let no_links = MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW);
    change(target, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | harmless | no_links)?;

    // An older kernel ignores the flag.
    let flags = rustix::fs::statvfs(target)?.f_flag;
    ensure!(flags.bits() & ST_NOSYMFOLLOW != 0, "the kernel lacks the mount option nosymfollow");
    Ok(())
}
