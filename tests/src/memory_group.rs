//! Runs a program under test in a cgroup with a memory limit, like a systemd service with `MemoryMax=`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

use crate::wait::{TIMEOUT, wait_for};

static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);

/// A cgroup with a memory limit. Dropping it removes the cgroup, once its processes have exited.
#[derive(Debug)]
pub struct MemoryGroup(PathBuf);

impl MemoryGroup {
    /// Creates a cgroup whose processes may use `bytes` of memory in total.
    ///
    /// # Errors
    /// Fails if the process is not root, or cgroups cannot be modified.
    pub fn new(bytes: u64) -> Result<Self> {
        let version_1 = Path::new("/sys/fs/cgroup/memory");
        let (parent, file) = if version_1.exists() {
            (version_1, "memory.limit_in_bytes")
        } else {
            let root = Path::new("/sys/fs/cgroup");
            fs::write(root.join("cgroup.subtree_control"), "+memory")
                .context("enabling the memory controller")?;
            (root, "memory.max")
        };
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let group = parent.join(format!("weft-test-{}-{number}", std::process::id()));
        fs::create_dir_all(&group).with_context(|| format!("{}", group.display()))?;
        let group = Self(group);
        fs::write(group.0.join(file), bytes.to_string())?;
        Ok(group)
    }

    /// Writes a wrapper script into `dir` that runs `program` in this cgroup, and returns its path.
    ///
    /// # Errors
    /// Fails if it cannot be written.
    pub fn program(&self, program: &Path, dir: &Path) -> Result<PathBuf> {
        let file = dir.join("in-group");
        let procs = self.0.join("cgroup.procs");
        fs::write(
            &file,
            format!("#!/bin/sh\necho $$ >{}\nexec {} \"$@\"\n", procs.display(), program.display()),
        )?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        Ok(file)
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // It may take a moment until the last process is gone.
        let _ = wait_for("the cgroup to become empty", TIMEOUT, || Ok(fs::remove_dir(&self.0)?));
    }
}
