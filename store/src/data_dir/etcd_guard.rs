//! Makes etcd refuse a member's directory. etcd would otherwise overlook the store's files, and start without
//! any keys, for example after `kubeadm upgrade` has replaced the store's image.
//!
//! etcd creates the directory `member/snap` before it opens or writes any data, and exits if it cannot. The
//! guard is a regular file of that name. It is inside `member`, so it moves away with the store's data.

use std::fs;
use std::path::Path;

use anyhow::Context;

use crate::os::dirs::sync_dir;

const EXPLANATION: &str = "\
This directory belongs to Weft's store, and etcd cannot read its keys.
This file makes etcd exit, because it would otherwise start with an empty database.
Start the store again. To move the keys to etcd, run `cli backup save`, and restore that file with etcdutl.
";

/// Writes the guard, unless it exists, or etcd has already created its directory in that place.
pub(super) fn set(member_dir: &Path) -> anyhow::Result<()> {
    let path = member_dir.join("snap");
    if path.exists() {
        return Ok(());
    }

    fs::write(&path, EXPLANATION).with_context(|| format!("--data-dir: cannot write {}", path.display()))?;
    sync_dir(member_dir, "data-dir")
}
