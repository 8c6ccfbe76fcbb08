//! The checkpoint: an on-disk copy of the state machine, with the position of the last applied entry.
//!
//! A checkpoint consists of a full copy of the state and the deltas that were appended since. It may lag
//! behind the Raft log, which is the source of truth: at startup, a member replays the entries after the
//! checkpoint's position. The checkpoint is synced before the log is compacted.

mod changes;
mod checksum;
mod delta;
mod error_context;
mod files;
pub mod mem;
mod record;
pub mod sled;
pub mod space;
mod tail;

use weft_common::alarm::DISK_FULL;

pub use self::delta::Delta;
pub use self::space::CheckpointSpace;
use crate::keyspace::v2::Digest;
use crate::state_machine::Machine;
use crate::storage::raft_log::disk;
use crate::storage::snapshot::Snapshot;

/// The checkpoint format version that all releases write. No release wrote version 1 or 2.
const VERSION: u8 = 3;
/// The database key of the metadata, which is everything except nodes and events. It is the same in all
/// versions.
const KEY_META: &[u8] = b"m";

/// Why the checkpoint could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// sled returned an error.
    #[error("applied state in {dir}: {source}")]
    Engine {
        /// The directory of the checkpoint.
        dir: String,
        #[source]
        source: ::sled::Error,
    },
    /// A file could not be written, read or synced.
    #[error("{path}: {source}")]
    File {
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// The disk has too little space for the write plus the Raft log's reserve. Nothing was changed.
    #[error(
        "applied state in {dir}: {DISK_FULL}: {free_mib} MiB are free, {needed_mib} are needed",
        free_mib = free >> 20,
        needed_mib = needed.div_ceil(1 << 20)
    )]
    NoSpace {
        /// The directory of the checkpoint.
        dir: String,
        free: u64,
        /// Bytes that must be free for the write.
        needed: u64,
    },
    /// The stored data does not form a valid state.
    #[error("applied state in {dir}: {what}")]
    Damaged {
        /// The directory of the checkpoint.
        dir: String,
        what: String,
    },
    /// The state read from disk does not match the digest that was stored with it.
    #[error(
        "applied state in {dir}: its digest is {found}, but {wanted} was written: the data on disk is \
         corrupt or incomplete. Leave this member stopped, keep the directory, and run `cli member replace \
         NAME --peer-url URL`: the other members keep working as long as they have a quorum. See `cli help \
         consistency`"
    )]
    Digest {
        /// The directory of the checkpoint.
        dir: String,
        /// The digest of the state that was read.
        found: Digest,
        /// The digest that was stored with it.
        wanted: Digest,
    },
}

impl StateError {
    /// Returns whether the error was caused by a full disk.
    pub fn is_full(&self) -> bool {
        match self {
            StateError::NoSpace { .. } => true,
            StateError::File { source, .. }
            | StateError::Engine { source: ::sled::Error::Io(source), .. } => disk::is_full(source),
            StateError::Engine { .. } | StateError::Damaged { .. } | StateError::Digest { .. } => false,
        }
    }
}

/// The cluster and the member that a data directory belongs to. Both are fixed at the first start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MemberIdentity {
    pub cluster_id: u64,
    pub member_id: u64,
}

/// The checkpoint of one member's applied state.
pub trait StateStore {
    /// Reads the member's identity and its state. Returns `None` if no checkpoint was ever written.
    ///
    /// # Errors
    /// Returns [`StateError`] if it cannot be read.
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError>;

    /// Replaces the checkpoint with `state`, durably and atomically.
    ///
    /// # Errors
    /// Returns [`StateError`]; the previous checkpoint is unchanged.
    fn replace(&mut self, identity: MemberIdentity, state: &Snapshot) -> Result<(), StateError>;

    /// Writes a delta atomically. It is durable only after [`StateStore::sync`].
    ///
    /// # Errors
    /// Returns [`StateError`]; the previous state is unchanged. If [`StateStore::accepts_deltas`] still
    /// returns `true`, the caller can retry the changes as part of a later delta.
    fn write(&mut self, delta: &Delta) -> Result<(), StateError>;

    /// Returns whether deltas can be written. If not, the checkpoint must be replaced first.
    fn accepts_deltas(&self) -> bool;

    /// Returns the size of the checkpoint and the free space on its file system.
    fn usage(&self) -> CheckpointSpace;

    /// Returns whether the checkpoint should be rewritten from the current state, because the deltas have
    /// grown large or disk space is low.
    fn needs_rewrite(&self) -> bool {
        self.usage().is_rewrite_due()
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// Returns [`StateError`].
    fn sync(&mut self) -> Result<(), StateError>;
}
