//! The disk space policy of the checkpoint. It estimates a checkpoint's size, reserves space for the Raft
//! log, and decides when the checkpoint should be rewritten in full.

use std::io::{self, Write};
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::StateError;
use crate::storage::snapshot::Snapshot;

/// The disk space in bytes that the checkpoint never uses. It is reserved for the Raft log, without which the
/// member cannot make progress.
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// The free disk space, in bytes, below which a member raises the `NOSPACE` alarm.
pub const LOW_SPACE: u64 = 32 << 20;

/// The estimated size of a new checkpoint, as a percentage of a snapshot of the same state. With values of 1
/// kB to 1 MB the actual size is 107 to 255 percent, plus [`NODE_BYTES`] for each node.
pub const CHECKPOINT_SIZE_PERCENT: u64 = 275;
/// sled's overhead for each node, in bytes.
const NODE_BYTES: u64 = 200;
/// The size of an empty database, in bytes.
const EMPTY_BYTES: u64 = 1 << 20;

/// The checkpoint is rewritten when the changes file exceeds both this size and the size of the database. On
/// average, each change is therefore written at most about twice.
const REWRITE_THRESHOLD: u64 = 32 << 20;
/// When disk space is tight, the checkpoint is rewritten once the changes file exceeds both this size and a
/// quarter of the database.
const TIGHT_REWRITE_THRESHOLD: u64 = 8 << 20;
/// Disk space is tight when the free space is less than another checkpoint needs plus this margin. A later
/// rewrite might then no longer fit.
const TIGHT_MARGIN: u64 = 96 << 20;

/// The size of the checkpoint, and the free disk space, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSpace {
    /// The size of the checkpoint's database, without the changes file.
    pub database: u64,
    /// The size of the changes file.
    pub changes: u64,
    /// Free disk space; `u64::MAX` if unknown.
    pub free: u64,
}

impl CheckpointSpace {
    /// Returns whether the checkpoint should be rewritten, because the changes file has grown large or will
    /// soon leave too little space for a rewrite.
    pub fn is_rewrite_due(self) -> bool {
        let tight = self.is_tight() && self.changes > TIGHT_REWRITE_THRESHOLD.max(self.database / 4);
        tight || self.changes > REWRITE_THRESHOLD.max(self.database)
    }

    /// Returns whether there will soon be too little space for another checkpoint.
    pub fn is_tight(self) -> bool {
        // A new checkpoint is at most as large as the old one with its changes.
        self.free < self.database.saturating_add(self.changes).saturating_add(TIGHT_MARGIN)
    }
}

/// Returns an upper bound for the size of a new checkpoint, given the size of the state's snapshot and its
/// number of nodes.
pub fn checkpoint_bytes(snapshot_bytes: u64, nodes: u64) -> u64 {
    (snapshot_bytes / 100 * CHECKPOINT_SIZE_PERCENT)
        .saturating_add(nodes.saturating_mul(NODE_BYTES))
        .saturating_add(EMPTY_BYTES)
}

/// Returns an upper bound for the size of a new checkpoint of `state`, in bytes. Encodes the whole state to
/// measure it.
pub fn checkpoint_bytes_of(state: &Snapshot) -> u64 {
    let mut count = ByteCounter(0);
    state.write_to(&mut count).expect("counting does not fail");
    checkpoint_bytes(count.0, state.tree().len() as u64)
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the number of bytes available to this process on the file system of `dir`, or `None` if that
/// cannot be determined.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let stat = statvfs(dir).ok()?;
    #[allow(
        clippy::useless_conversion,
        reason = "the statvfs fields are narrower than u64 on some platforms"
    )]
    Some(u64::from(stat.blocks_available()).saturating_mul(stat.fragment_size().into()))
}

/// Checks that `needed` bytes fit into the `free` bytes of `dir` and leave [`LOG_RESERVE_BYTES`].
///
/// # Errors
/// Returns [`StateError::NoSpace`].
pub(super) fn check(dir: &Path, free: u64, needed: u64) -> Result<(), StateError> {
    let needed = needed.saturating_add(LOG_RESERVE_BYTES);
    if free >= needed {
        return Ok(());
    }
    Err(StateError::NoSpace { dir: dir.display().to_string(), free, needed })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn is_due(database_mib: u64, changes_mib: u64, free_mib: u64) -> bool {
        let usage = CheckpointSpace {
            database: database_mib * MIB,
            changes: changes_mib * MIB,
            free: free_mib * MIB,
        };
        usage.is_rewrite_due()
    }

    #[test]
    fn rewrite_is_due_when_the_changes_outgrow_the_database() {
        assert!(!is_due(1, 32, 9000) && is_due(1, 33, 9000));
        assert!(!is_due(160, 160, 9000) && is_due(160, 161, 9000));
    }

    /// On a 480 MiB disk, a 160 MiB checkpoint is rewritten before its changes and the log use up the space
    /// for the rewrite.
    #[test]
    fn rewrite_is_due_earlier_when_space_is_tight() {
        assert!(!is_due(160, 40, 240), "a small changes file must not trigger a rewrite");
        assert!(is_due(160, 41, 240));
        assert!(!is_due(160, 41, 9000));
        assert!(!is_due(1, 8, 40) && is_due(1, 9, 40));
    }
}
