//! Marker files in the member's directory. They persist flags that are needed at startup and that neither the
//! checkpoint nor the Raft log holds.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::os::dirs::sync_dir;

/// A persistent flag that is set while its empty file exists.
pub(crate) struct Marker(PathBuf);

impl Marker {
    /// Returns the marker which records that `--force-new-cluster` has already been applied.
    pub(crate) fn forced_new_cluster(member_dir: &Path) -> Marker {
        Marker(member_dir.join("forced-new-cluster"))
    }

    /// Returns the marker which records that the state was restored from a backup and that no member has run
    /// with it yet.
    pub(crate) fn restored(member_dir: &Path) -> Marker {
        Marker(member_dir.join("restored"))
    }

    /// Returns the marker which records that a release after 0.4.0 has created the directory of a member or a
    /// proxy. The access flags then restrict clients as they do in etcd.
    pub(crate) fn strict_access(dir: &Path) -> Marker {
        Marker(dir.join("strict-access"))
    }

    /// Returns the marker which records that no client relies on an earlier release having admitted it
    /// without a certificate, despite `--trusted-ca-file`.
    pub(crate) fn strict_client_ca(dir: &Path) -> Marker {
        Marker(dir.join("strict-client-ca"))
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.exists()
    }

    pub(crate) fn set(&self) -> anyhow::Result<()> {
        fs::write(&self.0, "").with_context(|| format!("--data-dir: cannot write {}", self.0.display()))?;
        self.sync()
    }

    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        if !self.is_set() {
            return Ok(());
        }
        fs::remove_file(&self.0)
            .with_context(|| format!("--data-dir: cannot remove {}", self.0.display()))?;
        self.sync()
    }

    fn sync(&self) -> anyhow::Result<()> {
        self.0.parent().map_or(Ok(()), |parent| sync_dir(parent, "data-dir"))
    }
}
