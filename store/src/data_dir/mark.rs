//! Marker files in the member's directory: facts that a start needs, and that neither the state nor the raft log holds.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::os::dirs::sync_dir;

/// A fact that holds as long as its empty file exists.
pub(crate) struct Marker(PathBuf);

impl Marker {
    /// `--force-new-cluster` has been carried out.
    pub(crate) fn forced_new_cluster(member_dir: &Path) -> Marker {
        Marker(member_dir.join("forced-new-cluster"))
    }

    /// The state is that of a backup, and no member has run with it.
    pub(crate) fn restored(member_dir: &Path) -> Marker {
        Marker(member_dir.join("restored"))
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
