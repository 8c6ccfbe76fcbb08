//! A small file system for the data of one member. A test can fill it, or freeze it like a disk that stalls.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use nix::sys::statvfs::statvfs;
use tempfile::TempDir;

use crate::command;
use crate::programs::{require_root, tool};

/// Enough for the Raft log, its reserve, the checkpoint, and the free space that the store requires.
const VOLUME_MIB: u64 = 640;
/// The prefix of each volume's directory, which the owner's PID follows. `tests/tools/sweep` relies on it.
const PREFIX: &str = "weft-disk-";

/// A loop-mounted ext4 file system that is unmounted on drop. Volumes that a killed test left mounted are
/// removed when the next process creates its first volume.
#[derive(Debug)]
pub struct Volume {
    dir: TempDir,
    mount: PathBuf,
}

impl Volume {
    /// Creates and mounts a volume of the default size.
    ///
    /// # Errors
    /// Fails if not root, a program is missing, or the kernel refuses.
    pub fn new() -> Result<Self> {
        Self::with_mib(VOLUME_MIB)
    }

    /// Creates and mounts a volume of `mib` MiB.
    ///
    /// # Errors
    /// See [`Volume::new`].
    pub fn with_mib(mib: u64) -> Result<Self> {
        static SWEPT: OnceLock<()> = OnceLock::new();
        require_root()?;
        SWEPT.get_or_init(|| {
            if let Err(error) = sweep() {
                eprintln!("cannot remove the volumes of killed tests: {error:#}");
            }
        });
        Self::owned_by(std::process::id(), mib)
    }

    /// Creates a volume whose name marks it as owned by `pid`.
    fn owned_by(pid: u32, mib: u64) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix(&format!("{PREFIX}{pid}-")).tempdir()?;
        let image = dir.path().join("image");
        let mount = dir.path().join("mount");
        std::fs::File::create(&image)?.set_len(mib << 20)?;
        std::fs::create_dir(&mount)?;
        command::run(Command::new(tool("mkfs.ext4")?).args(["-q", "-F", "-m", "0"]).arg(&image))?.ok()?;
        command::run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&mount))?.ok()?;
        Ok(Self { dir, mount })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    fn free(&self) -> Result<u64> {
        let stat = statvfs(&self.mount)?;
        Ok(stat.blocks_available() * stat.fragment_size())
    }

    /// Allocates filler files until only `left` bytes are free.
    ///
    /// # Errors
    /// Fails if more than that stays free.
    pub fn fill(&self, left: u64) -> Result<()> {
        let free = self.free()?;
        for n in 0.. {
            let file = self.mount.join(format!("filler-{left}-{n}"));
            let excess = self.free()?.saturating_sub(left);
            if excess < 64 << 10 {
                break;
            }
            // Leave a margin, because the file system needs an unknown amount for metadata.
            let length = (excess - excess / 64).to_string();
            command::run(Command::new("fallocate").args(["-l", &length]).arg(&file))?;
        }
        let now = self.free()?;
        ensure!(now <= left + (64 << 10), "{now} of {free} bytes are still free, expected {left}");
        Ok(())
    }

    /// Removes the files that [`Self::fill`] created.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn clear(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.mount)? {
            let path = entry?.path();
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("filler-")) {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Stalls every write and sync until the returned guard is dropped. Drop it before waiting for a process
    /// that writes here, because a process cannot be killed during such a write.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn freeze(&self) -> Result<Frozen<'_>> {
        command::run(Command::new(tool("fsfreeze")?).arg("--freeze").arg(&self.mount))?.ok()?;
        Ok(Frozen(&self.mount))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let umount = |options: &[&str]| {
            let done = command::run(Command::new("umount").args(options).arg(&self.mount));
            done.is_ok_and(|output| output.ok().is_ok())
        };
        if !umount(&[]) && !umount(&["--lazy"]) {
            eprintln!("{} stays mounted", self.dir.path().display());
        }
    }
}

/// A guard that thaws the file system when it is dropped.
#[derive(Debug)]
pub struct Frozen<'a>(&'a Path);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let thawed = command::run(Command::new("fsfreeze").arg("--unfreeze").arg(self.0));
        if let Err(error) = thawed.and_then(|output| output.ok().map(drop)) {
            eprintln!("{} stays frozen: {error:#}", self.0.display());
        }
    }
}

/// Thaws, unmounts and removes the volumes of processes that are gone.
fn sweep() -> Result<()> {
    command::run(&mut Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/sweep")))?.ok().map(drop)
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;
    use crate::wait::{TIMEOUT, wait_for};

    fn is_mounted(path: &Path) -> Result<bool> {
        Ok(std::fs::read_to_string("/proc/self/mounts")?.contains(&path.display().to_string()))
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn volume_of_a_dead_process_is_thawed_and_removed() -> Result<()> {
        require_root()?;
        let mut ended = Command::new("true").spawn()?;
        ended.wait()?;
        let in_use = Volume::new()?;
        let orphaned = Volume::owned_by(ended.id(), VOLUME_MIB)?;
        let dir = orphaned.dir.path().to_owned();
        let frozen = orphaned.freeze()?;
        // This process blocks until the thaw. Not even SIGKILL ends it.
        let mut writer = Command::new("touch").arg(orphaned.path().join("file")).spawn()?;
        ensure!(is_mounted(orphaned.path())? && writer.try_wait()?.is_none());

        sweep()?;
        wait_for("the writer to exit", TIMEOUT, || writer.try_wait()?.context("it is still blocked"))?;
        ensure!(!is_mounted(orphaned.path())?, "{} is still mounted", orphaned.path().display());
        ensure!(!dir.exists(), "{} is still there", dir.display());
        ensure!(is_mounted(in_use.path())?, "a volume that is in use was removed");
        // The sweep has already done the work of these guards.
        std::mem::forget(frozen);
        std::mem::forget(orphaned);
        Ok(())
    }
}
