//! The applied state on disk: an image of the state machine, together with the position of the last applied
//! entry.
//!
//! The image may lag behind the log, which is the source of truth: a start applies the entries after the image's position again. The
//! image is made durable before the log is compacted.

mod changes;
mod delta;
mod faults;
mod files;
pub mod mem;
mod record;
pub mod room;
mod seal;
pub mod sled;
mod tail;

pub use self::delta::Delta;
pub use self::room::ImageSpace;
use crate::keyspace::v2::Digest;
use crate::state_machine::Machine;
use crate::storage::raft_log::disk;
use crate::storage::snapshot::Snapshot;

/// The version of the image that all releases write. No release wrote versions 1 and 2.
const VERSION: u8 = 3;
/// The database key of everything beside nodes and events, in all versions.
const KEY_META: &[u8] = b"m";

/// Why the image could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// sled returned an error.
    #[error("applied state in {dir}: {source}")]
    Engine {
        /// The directory of the image.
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
    /// The disk has too little space for the write and the reserve for the raft log. Nothing was changed.
    #[error(
        "applied state in {dir}: no space: {free_mib} MiB are free, {needed_mib} are needed",
        free_mib = free >> 20,
        needed_mib = needed.div_ceil(1 << 20)
    )]
    NoRoom {
        /// The directory of the image.
        dir: String,
        free: u64,
        /// Bytes that must be free for the write.
        needed: u64,
    },
    /// The stored data does not make a valid state.
    #[error("applied state in {dir}: {what}")]
    Damaged {
        /// The directory of the image.
        dir: String,
        what: String,
    },
    /// The state read from disk has another digest than the one written.
    #[error(
        "applied state in {dir}: its digest is {found} where {wanted} was written: the disk has changed or lost part of it. \
         Leave this member stopped, keep the directory, and run `cli member replace NAME --peer-url URL`: the others go on \
         without it as long as they are a majority. \
         See `cli help consistency`"
    )]
    Digest {
        /// The directory of the image.
        dir: String,
        /// The digest of the state that was read.
        found: Digest,
        /// The digest that was stored with it.
        wanted: Digest,
    },
}

impl StateError {
    /// Whether the error only means that the disk is full.
    pub fn is_full(&self) -> bool {
        match self {
            StateError::NoRoom { .. } => true,
            StateError::File { source, .. }
            | StateError::Engine { source: ::sled::Error::Io(source), .. } => disk::is_full(source),
            StateError::Engine { .. } | StateError::Damaged { .. } | StateError::Digest { .. } => false,
        }
    }
}

/// The owner of a data directory, fixed at the first start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MemberIdentity {
    pub cluster_id: u64,
    pub member_id: u64,
}

/// The image of one member's applied state.
pub trait StateStore {
    /// Reads the owner of the image and the state in it; `None` if no image was ever written.
    ///
    /// # Errors
    /// [`StateError`] if it cannot be read.
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError>;

    /// Replaces the image by `state`, durably and atomically.
    ///
    /// # Errors
    /// [`StateError`]; what was there before is untouched.
    fn replace(&mut self, identity: MemberIdentity, state: &Snapshot) -> Result<(), StateError>;

    /// Writes a delta atomically. It is durable only after [`StateStore::sync`].
    ///
    /// # Errors
    /// [`StateError`]; the previous state is unchanged. If [`StateStore::takes_changes`] still holds, the
    /// same changes can be written together with later ones.
    fn write(&mut self, delta: &Delta) -> Result<(), StateError>;

    /// Whether deltas can be written. If not, the image must be replaced first.
    fn takes_changes(&self) -> bool;

    /// The size of the image on disk, and the free space there.
    fn usage(&self) -> ImageSpace;

    /// Whether the image should be replaced by the current state, because the deltas have grown large or disk
    /// space is short.
    fn has_grown(&self) -> bool {
        self.usage().is_image_due()
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// [`StateError`].
    fn sync(&mut self) -> Result<(), StateError>;
}
