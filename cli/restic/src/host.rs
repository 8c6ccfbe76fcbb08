//! Checks that this host has restic, and that a repository is outside it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::cluster::packages::{PackageManager, Software};
use nix::sys::statfs::statfs;

/// The types of file systems that can be on another machine: NFS, CIFS, SMB2, Ceph, 9P and FUSE.
const REMOTE_FILE_SYSTEMS: [i128; 6] =
    [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997, 0x6573_5546];

/// Returns the path of this host's restic, or fails with the command that installs it.
pub fn require_installed() -> Result<PathBuf> {
    if let Ok(program) = which::which("restic") {
        return Ok(program);
    }

    let manager = PackageManager::detect(|path| Path::new(path).exists());
    bail!("restic is not installed. Run there: {}", Software::Restic.install_advice(manager))
}

/// Fails unless a directory is on another machine. A share that is not mounted looks like a local directory.
pub(crate) fn require_remote(directory: &str) -> Result<()> {
    ensure!(directory.starts_with('/'), "the repository {directory} is neither a URL nor an absolute path");

    let existing = Path::new(directory).ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let kind = statfs(existing).with_context(|| existing.display().to_string())?.filesystem_type();
    ensure!(
        REMOTE_FILE_SYSTEMS.contains(&kind.0.into()),
        "the repository {directory} is on this host's own disk, and would be lost with it: mount a network \
         file system there, or choose another location"
    );
    Ok(())
}
