//! Encodes and decodes point-in-time snapshots of the whole state machine. The leader streams a snapshot to a
//! member that needs entries which were already compacted out of the Raft log.
//!
//! ```text
//! snapshot = version:u8 record..    record = length:u32 body[length]    (postcard; lengths in network order)
//! records:   one Head, the events, the nodes (directories before their children); version 4 continues with
//!            the v3 keyspace: its summary with the leases, its records in revision order (encoded by
//!            `keyspace::v3::stored`), an empty record
//! ```
//!
//! If the v3 keyspace was never written to, the snapshot uses version 3, so that builds which predate the v3
//! keyspace can also read it.
//!
//! A [`Snapshot`] shares its data with the live state machine (copy-on-write). The cost of taking one
//! therefore does not depend on the size of the keyspace, and encoding it needs no copy in memory. Decoding
//! rebuilds the state machine record by record. The encoding is deterministic: two members write the same
//! bytes for the same index.

use std::io::{self, Read, Write};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::keyspace::v2::checkpoint::{StoredNode, TreeCheckpointError};
use crate::keyspace::v2::frozen::{FrozenTree, StoredRef};
use crate::keyspace::v2::{Digest, Event, Tree};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::{ArchiveError, KeyRecord, RecentRecords, Revision};
use crate::keyspace::v3::stored::{self, FrozenKeyspace, KeyspaceRestorer, KeyspaceSummary, StoredLeases};
use crate::state_machine::membership::Membership;
use crate::state_machine::{Alarms, Machine, Position};

/// The version of a snapshot without a v3 keyspace.
const VERSION_V2: u8 = 3;
/// The version of a snapshot with a v3 keyspace.
const VERSION: u8 = 4;
/// The maximum size of a record. An event holds a node before and after the change, so it may hold two values
/// of at most 10 MiB each.
const MAX_RECORD_BYTES: usize = 64 << 20;

/// An immutable view of the state machine at one log position.
#[derive(Debug)]
pub struct Snapshot {
    membership: Membership,
    alarms: Alarms,
    applied: Position,
    digest: Digest,
    tree: FrozenTree,
    keyspace: Option<FrozenKeyspace>,
}

/// The first record of a snapshot.
#[derive(Serialize, Deserialize)]
struct Head {
    membership: Membership,
    alarms: Alarms,
    applied: Position,
    digest: Digest,
    /// The index of the v2 tree.
    index: u64,
    /// The number of event records that follow.
    events: u64,
    /// The number of node records that follow the events.
    nodes: u64,
}

/// Why a snapshot cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot has an unsupported format version.
    #[error(
        "the snapshot has format version {0}, but this binary supports only versions {VERSION_V2} and \
         {VERSION}"
    )]
    Version(u8),
    /// A record cannot be decoded.
    #[error("damaged snapshot: the record at byte {offset} is unreadable")]
    Damaged {
        /// The position in the snapshot, in bytes.
        offset: u64,
    },
    /// There are bytes after the last record.
    #[error("damaged snapshot: unexpected data after the last record, at byte {offset}")]
    Trailing {
        /// The position in the snapshot, in bytes.
        offset: u64,
    },
    #[error("reading the snapshot at byte {offset}: {error}")]
    Read {
        /// The position in the snapshot, in bytes.
        offset: u64,
        error: String,
    },
    /// The decoded state does not match the digest that the snapshot records.
    #[error("damaged snapshot: the digest of its state is {found}, not {wanted}")]
    Digest {
        /// The digest in the snapshot.
        wanted: Digest,
        /// The digest of the state that was read.
        found: Digest,
    },
    /// The records of the v3 keyspace cannot be stored.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The stored nodes do not form a valid tree.
    #[error(transparent)]
    InvalidTree(#[from] TreeCheckpointError),
}

impl Machine {
    /// Takes a snapshot for the on-disk checkpoint. It omits the v3 keyspace if the keyspace has its own
    /// on-disk archive.
    ///
    /// This is cheap for a state of any size, because the snapshot shares its data with the state machine.
    /// While the snapshot exists, each change copies the part that it modifies.
    pub fn freeze(&self) -> Snapshot {
        self.take_snapshot(!self.keyspace.records().has_archive())
    }

    /// Takes a snapshot of the whole state, for another member or for a backup. See
    /// [`crate::keyspace::v3::Keyspace::freeze`] for the cost.
    pub fn freeze_whole(&self) -> Snapshot {
        self.take_snapshot(true)
    }

    fn take_snapshot(&self, with_keyspace: bool) -> Snapshot {
        let includes_keyspace = with_keyspace && !self.keyspace.is_untouched();
        Snapshot {
            keyspace: includes_keyspace
                .then(|| self.keyspace.freeze(self.applied.index.max(self.keyspace_index))),
            membership: self.membership.clone(),
            alarms: self.alarms.clone(),
            applied: self.applied,
            digest: self.digest(),
            tree: self.tree.freeze(),
        }
    }

    /// Encodes the whole state as a snapshot in memory.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.freeze_whole().write_to(&mut bytes).expect("writing to memory does not fail");
        bytes
    }

    /// Decodes a state machine from the bytes of a snapshot.
    ///
    /// # Errors
    /// Returns [`SnapshotError`] if any part of it cannot be read.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Machine, SnapshotError> {
        let mut records = RecentRecords::new();
        let mut machine = read(bytes, &mut |at, record| {
            records.insert(at, Arc::new(record));
            Ok(())
        })?;
        machine.keyspace.records_mut().load(records);
        Ok(machine)
    }
}

impl Snapshot {
    /// Returns the position of the last applied entry.
    pub fn applied(&self) -> Position {
        self.applied
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Returns the digest of the state. See [`Machine::digest`].
    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub fn tree(&self) -> &FrozenTree {
        &self.tree
    }

    /// Returns the v3 keyspace, if the snapshot includes it.
    pub fn keyspace(&self) -> Option<&FrozenKeyspace> {
        self.keyspace.as_ref()
    }

    /// Encodes the snapshot. Only one record is buffered in memory at a time.
    ///
    /// # Errors
    /// Fails if writing to `to` or reading the v3 keyspace from disk fails.
    pub fn write_to(&self, to: &mut impl Write) -> io::Result<()> {
        self.write(self.keyspace.as_ref(), to)
    }

    /// Encodes the snapshot without the v3 keyspace.
    ///
    /// # Errors
    /// Fails if writing to `to` fails.
    pub fn write_v2_to(&self, to: &mut impl Write) -> io::Result<()> {
        self.write(None, to)
    }

    fn write(&self, keyspace: Option<&FrozenKeyspace>, to: &mut impl Write) -> io::Result<()> {
        let mut buffer = Vec::new();
        to.write_all(&[if keyspace.is_some() { VERSION } else { VERSION_V2 }])?;
        let head = Head {
            membership: self.membership.clone(),
            alarms: self.alarms.clone(),
            applied: self.applied,
            digest: self.digest,
            index: self.tree.index(),
            events: self.tree.events().len() as u64,
            nodes: self.tree.len() as u64,
        };
        write_record(to, &mut buffer, &head)?;
        for event in self.tree.events() {
            write_record(to, &mut buffer, &**event)?;
        }
        self.tree
            .for_each(&mut |path: &str, node: StoredRef<'_>| write_record(to, &mut buffer, &(path, node)))?;
        let Some(keyspace) = keyspace else { return Ok(()) };
        write_record(to, &mut buffer, &(keyspace.summary(), keyspace.leases()))?;
        let written = keyspace.for_each(|at, record| {
            buffer.clear();
            stored::encode(at, record, &mut buffer);
            write_body(to, &buffer).map_err(WriteFailure::Output)
        });
        written.map_err(|error| match error {
            WriteFailure::Output(error) => error,
            WriteFailure::Archive(error) => io::Error::other(error),
        })?;
        write_body(to, &[])
    }
}

/// The reason why a v3 record could not be written.
enum WriteFailure {
    Output(io::Error),
    Archive(ArchiveError),
}

impl From<ArchiveError> for WriteFailure {
    fn from(error: ArchiveError) -> WriteFailure {
        WriteFailure::Archive(error)
    }
}

fn write_record(to: &mut impl Write, buffer: &mut Vec<u8>, record: &impl Serialize) -> io::Result<()> {
    buffer.clear();
    *buffer = postcard::serialize_with_flavor(record, std::mem::take(buffer)).map_err(io::Error::other)?;
    write_body(to, buffer)
}

fn write_body(to: &mut impl Write, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    to.write_all(&length.to_be_bytes())?;
    to.write_all(body)
}

/// A callback that receives the records of a v3 keyspace in revision order.
pub type RecordSink<'a> = dyn FnMut(Revision, KeyRecord) -> Result<(), ArchiveError> + 'a;

/// Reads a snapshot to its end. The v3 records are passed to `sink`, and the caller must make them available
/// to the returned keyspace.
///
/// # Errors
/// Returns [`SnapshotError`].
pub fn read(from: impl Read, sink: &mut RecordSink<'_>) -> Result<Machine, SnapshotError> {
    let mut records = SnapshotRecords { from, offset: 0, buffer: Vec::new(), error: None };
    let mut version = [0];
    records.fill(&mut version)?;
    if ![VERSION_V2, VERSION].contains(&version[0]) {
        return Err(SnapshotError::Version(version[0]));
    }
    let head: Head = records.next()?;
    let events = (0..head.events).map(|_| records.next()).collect::<Result<Vec<Event>, _>>()?;
    let nodes = (0..head.nodes).map_while(|_| records.next_or_stop::<(String, StoredNode)>());
    let tree = Tree::from_stored(head.index, nodes, events);
    // Report a read error first, because it would be the cause of any error in `tree`.
    records.error.take().map_or(Ok(()), Err)?;
    let keyspace = if version[0] == VERSION { Some(read_keyspace(&mut records, sink)?) } else { None };
    records.expect_eof()?;
    let mut machine = Machine::new(tree?, head.membership, head.alarms, head.applied);
    check_digest(head.digest, machine.digest())?;
    if let Some((keyspace, summary)) = keyspace {
        check_digest(summary.digest, keyspace.digest())?;
        machine.set_keyspace(keyspace, summary.index);
    }
    Ok(machine)
}

fn check_digest(wanted: Digest, found: Digest) -> Result<(), SnapshotError> {
    if found == wanted { Ok(()) } else { Err(SnapshotError::Digest { wanted, found }) }
}

fn read_keyspace(
    records: &mut SnapshotRecords<impl Read>,
    sink: &mut RecordSink<'_>,
) -> Result<(Keyspace, KeyspaceSummary), SnapshotError> {
    let (summary, leases): (KeyspaceSummary, StoredLeases) = records.next()?;
    let mut restorer = KeyspaceRestorer::new(&summary, &leases);
    loop {
        let damaged = SnapshotError::Damaged { offset: records.offset };
        let body = records.next_body()?;
        if body.is_empty() {
            return Ok((restorer.finish(), summary));
        }
        let (at, record) = stored::decode(body).ok_or(damaged)?;
        restorer.add(at, &record);
        sink(at, record)?;
    }
}

/// A sequential reader for the length-prefixed records of a snapshot.
struct SnapshotRecords<R> {
    from: R,
    offset: u64,
    buffer: Vec<u8>,
    /// The error that made `next_or_stop` return `None`.
    error: Option<SnapshotError>,
}

impl<R: Read> SnapshotRecords<R> {
    fn next<T: for<'a> Deserialize<'a>>(&mut self) -> Result<T, SnapshotError> {
        let damaged = SnapshotError::Damaged { offset: self.offset };
        match postcard::take_from_bytes(self.next_body()?) {
            Ok((record, [])) => Ok(record),
            Ok(_) | Err(_) => Err(damaged),
        }
    }

    fn next_body(&mut self) -> Result<&[u8], SnapshotError> {
        let damaged = SnapshotError::Damaged { offset: self.offset };
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_RECORD_BYTES {
            return Err(damaged);
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        // The buffer grows only as bytes arrive, so a corrupt length cannot cause a large allocation.
        let bytes_read = (&mut self.from).take(length as u64).read_to_end(&mut buffer);
        let bytes_read = bytes_read.map_err(|error| self.read_error(&error))?;
        self.offset += bytes_read as u64;
        self.buffer = buffer;
        if bytes_read == length { Ok(&self.buffer) } else { Err(damaged) }
    }

    fn next_or_stop<T: for<'a> Deserialize<'a>>(&mut self) -> Option<T> {
        self.next().map_err(|error| self.error = Some(error)).ok()
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        match self.from.read_exact(bytes) {
            Ok(()) => {
                self.offset += bytes.len() as u64;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(SnapshotError::Damaged { offset: self.offset })
            }
            Err(error) => Err(self.read_error(&error)),
        }
    }

    fn expect_eof(&mut self) -> Result<(), SnapshotError> {
        match self.from.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(SnapshotError::Trailing { offset: self.offset }),
            Err(error) => Err(self.read_error(&error)),
        }
    }

    fn read_error(&self, error: &io::Error) -> SnapshotError {
        SnapshotError::Read { offset: self.offset, error: error.to_string() }
    }
}

#[cfg(test)]
#[path = "snapshot_tests.rs"]
mod tests;
