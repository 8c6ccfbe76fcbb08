//! Mounts a small temporary tmpfs, so that a test can fill a disk.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Runs `work` on a tmpfs with these mount options. That needs root.
pub(crate) fn on_tmpfs(options: &str, work: impl FnOnce(&Path)) {
    let disk = tempfile::Builder::new().prefix("weft-small-disk-").tempdir().unwrap();
    let tmpfs = Some("tmpfs");
    mount(tmpfs, disk.path(), tmpfs, MsFlags::empty(), Some(options)).expect("mounting needs root");
    let result = catch_unwind(AssertUnwindSafe(|| work(disk.path())));
    let unmounted = umount2(disk.path(), MntFlags::MNT_DETACH);
    if let Err(panic) = result {
        resume_unwind(panic);
    }
    unmounted.unwrap();
}
