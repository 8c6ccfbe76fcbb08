//! Stores an incoming snapshot in a file under `member/snap-in` in the data directory, so that an interrupted
//! transfer can resume.
//!
//! ```text
//! name   = INDEX-TERM-TOTAL-CRC.part      (hexadecimal: the snapshot's id)
//! record = length:u32 offset:u64 crc:u32 data[length - 12]      repeated: the chunks as they came
//! ```
//!
//! The file only avoids sending data twice, so it is not synced. When a transfer resumes, the file is read up
//! to the first damaged record. There is at most one file, slightly larger than the offered snapshot, and it
//! is deleted once the state has been loaded from it. Loading writes the records of the v3 keyspace to a new
//! directory next to that of the live keyspace.
//!
//! The new state needs memory beside the old one and the clients' buffers. The limit of the data leaves room
//! for that unless clients hold very much, or the member has lost memory. Loading stops if there is none.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use crate::keyspace::v3::records::{ArchiveError, KeyRecord, RecentRecords, Revision};
use crate::os::host_memory;
use crate::shared::inputs::ReceivedState;
use crate::state_machine::Machine;
use crate::storage::checkpoint::space::{LOW_SPACE, checkpoint_bytes, free_bytes};
use crate::storage::segments;
use crate::storage::segments::builder::ArchiveBuilder;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::snapshot::{self, SnapshotError};
use crate::wire::transfer::{
    CHUNK_BYTES, CHUNK_HEADER_BYTES, Incoming, SnapshotChunk, SnapshotId, TransferError,
};

/// The directory for snapshots that arrive from the leader.
#[derive(Debug)]
pub struct Spool {
    dir: PathBuf,
    /// The free disk space that a snapshot needs, in percent of its size. It is raised above
    /// [`DEFAULT_NEEDED_PERCENT`] after a snapshot did not fit, so that the next one is refused before it is
    /// sent.
    needed_percent: u64,
    /// Where the records of v3 keyspaces go; `None` leaves them in memory.
    keyspaces: Option<KeyspaceDirs>,
    /// The memory of this process at which loading a state is given up.
    max_memory: u64,
}

/// The initial estimate of the free disk space that a snapshot needs, in percent of its size. The v3 keyspace
/// is written to its own files before the spool file is deleted. The checkpoint of the v2 keys takes 107 to
/// 255 percent of their size in the snapshot, and more for small values; [`ArrivingSnapshot::finish`] checks
/// the exact amount.
const DEFAULT_NEEDED_PERCENT: u64 = 200;

/// Why a snapshot cannot be stored or used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpoolError {
    #[error("{path}: {source}", path = path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "{dir} has {free} bytes left, and a snapshot of {total} bytes needs {needed} for the snapshot file, \
         the checkpoint that is created from it, and the raft log",
        dir = dir.display()
    )]
    NoSpace { dir: PathBuf, free: u64, total: u64, needed: u64 },
    #[error(
        "this member has not enough memory to load the snapshot, and will try again. If that keeps failing, \
         restart it with more memory, or delete keys and compact the v3 history"
    )]
    NoMemory,
    #[error(transparent)]
    Chunk(#[from] TransferError),
    #[error("{path}: {source}", path = path.display())]
    State { path: PathBuf, source: SnapshotError },
    #[error("the snapshot holds the state at index {found}, not at {offered} as was offered")]
    Position { found: u64, offered: u64 },
    #[error(transparent)]
    Keyspace(#[from] segments::Error),
}

impl Spool {
    /// Creates the directory if needed, and deletes all files in it except the newest partial snapshot whose
    /// index is above `applied`.
    ///
    /// # Errors
    /// Any error of the file system.
    pub fn open(dir: &Path, applied: u64) -> io::Result<Spool> {
        fs::create_dir_all(dir)?;
        let mut kept: Option<SnapshotId> = None;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let id = path.file_name().and_then(|name| parse_name(name.to_str()?));
            match id.filter(|id| id.index > applied) {
                Some(id) if kept.is_none_or(|kept| id > kept) => {
                    if let Some(older) = kept.replace(id) {
                        fs::remove_file(dir.join(name(older)))?;
                    }
                }
                _ => fs::remove_file(path)?,
            }
        }
        let max_memory = host_memory::critical_limit();
        Ok(Spool { dir: dir.to_owned(), needed_percent: DEFAULT_NEEDED_PERCENT, keyspaces: None, max_memory })
    }

    /// Makes the spool write the v3 records of a snapshot to a directory in `keyspaces`, instead of keeping
    /// them in memory.
    #[must_use]
    pub fn with_keyspaces(self, keyspaces: KeyspaceDirs) -> Spool {
        Spool { keyspaces: Some(keyspaces), ..self }
    }

    /// Where this snapshot is kept.
    fn path(&self, id: SnapshotId) -> PathBuf {
        self.dir.join(name(id))
    }

    /// Deletes the files of all snapshots except `id`.
    fn clear_others(&self, id: SnapshotId) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path != self.path(id) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn name(id: SnapshotId) -> String {
    let SnapshotId { index, term, total, crc } = id;
    format!("{index:016x}-{term:016x}-{total:016x}-{crc:08x}.part")
}

fn parse_name(text: &str) -> Option<SnapshotId> {
    let mut parts = text.strip_suffix(".part")?.split('-');
    let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
    let id =
        SnapshotId { index: number()?, term: number()?, total: number()?, crc: number()?.try_into().ok()? };
    (name(id) == text).then_some(id)
}

/// A snapshot that is being received. It holds the lock on the spool.
#[derive(Debug)]
pub(super) struct ArrivingSnapshot {
    incoming: Incoming,
    file: File,
    path: PathBuf,
    spool: OwnedMutexGuard<Spool>,
}

impl ArrivingSnapshot {
    /// Resumes the snapshot `id` from its partial file, or starts a new file.
    ///
    /// # Errors
    /// Returns [`SpoolError::Io`] or [`SpoolError::NoSpace`].
    pub(super) fn begin(
        spool: OwnedMutexGuard<Spool>,
        id: SnapshotId,
    ) -> Result<ArrivingSnapshot, SpoolError> {
        let path = spool.path(id);
        let fail = |source| SpoolError::Io { path: path.clone(), source };
        spool.clear_others(id).map_err(fail)?;
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false).open(&path).map_err(fail)?;
        let mut arriving = ArrivingSnapshot { incoming: Incoming::new(id), file, path: path.clone(), spool };
        let end = arriving.scan().map_err(fail)?;
        arriving.file.set_len(end).map_err(fail)?;
        arriving.file.seek(SeekFrom::Start(end)).map_err(fail)?;
        match arriving.check_space_to_receive() {
            Ok(()) => Ok(arriving),
            Err(error) => {
                arriving.remove();
                Err(error)
            }
        }
    }

    /// Returns the progress of the transfer.
    pub(super) fn incoming(&self) -> &Incoming {
        &self.incoming
    }

    /// Reads the existing file up to the first truncated or damaged record. Returns the length of the valid
    /// part.
    fn scan(&mut self) -> io::Result<u64> {
        let mut records = FileRecords { file: BufReader::new(&self.file), record: Vec::new() };
        let mut incoming = self.incoming.clone();
        let mut end = 0;
        while let Some(chunk) = records.next()? {
            if incoming.add_chunk(&chunk).is_err() {
                break;
            }
            end += 4 + CHUNK_HEADER_BYTES as u64 + chunk.data.len() as u64;
            self.incoming = incoming.clone();
        }
        Ok(end)
    }

    /// Checks that the rest of the snapshot fits on the disk, because a full disk would stop the raft log.
    fn check_space_to_receive(&self) -> Result<(), SpoolError> {
        let needed = (self.incoming.id().total / 100).saturating_mul(self.spool.needed_percent);
        self.check_free_space(needed.saturating_sub(self.incoming.have()))
    }

    /// Checks that the checkpoint of the received state fits on the disk. The log may have grown during the
    /// transfer, or the values may be smaller than estimated. Without enough space, the installation would
    /// wait and block this member.
    fn check_space_to_install(&mut self, restored: &ReceivedState) -> Result<(), SpoolError> {
        // The v3 keyspace is on the disk already.
        let on_disk = restored.archive.as_ref().map_or(0, |archive| archive.usage().size);
        let total = self.incoming.id().total;
        let checkpoint_size =
            checkpoint_bytes(total.saturating_sub(on_disk), restored.machine.tree.len() as u64);
        self.check_free_space(checkpoint_size).inspect_err(|_| {
            let percent = on_disk.saturating_add(checkpoint_size).saturating_mul(100).div_ceil(total.max(1));
            self.spool.needed_percent = percent.max(DEFAULT_NEEDED_PERCENT);
        })
    }

    fn check_free_space(&self, bytes: u64) -> Result<(), SpoolError> {
        let Some(free) = free_bytes(&self.spool.dir) else { return Ok(()) };
        let needed = bytes.saturating_add(LOW_SPACE);
        if free >= needed {
            return Ok(());
        }
        Err(SpoolError::NoSpace {
            dir: self.spool.dir.clone(),
            free,
            total: self.incoming.id().total,
            needed,
        })
    }

    /// Verifies the body of a chunk frame, and appends it to the file.
    ///
    /// # Errors
    /// Returns [`SpoolError`]. An invalid chunk leaves the file unchanged. After any other error the file is
    /// deleted.
    pub(super) fn write_chunk(&mut self, body: &[u8]) -> Result<(), SpoolError> {
        let chunk = SnapshotChunk::decode(body)?;
        if let Err(error) = self.incoming.add_chunk(&chunk) {
            if matches!(error, TransferError::SnapshotChecksum { .. }) {
                self.remove();
            }
            return Err(error.into());
        }
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes();
        let written = self.file.write_all(&length).and_then(|()| self.file.write_all(body));
        written.map_err(|source| {
            // The log must not run out of space because of this file.
            self.remove();
            SpoolError::Io { path: self.path.clone(), source }
        })
    }

    /// Loads the state from the complete snapshot, and deletes the file.
    ///
    /// # Errors
    /// Returns [`SpoolError`] if the data is not a valid state or not the one that was offered, or if there
    /// is no memory for it or no space for its checkpoint.
    pub(super) fn finish(mut self) -> Result<ReceivedState, SpoolError> {
        let read = self.read();
        self.remove();
        let restored = read?;
        self.check_space_to_install(&restored)?;
        Ok(restored)
    }

    fn read(&self) -> Result<ReceivedState, SpoolError> {
        let fail = |source| SpoolError::Io { path: self.path.clone(), source };
        let mut file = &self.file;
        file.seek(SeekFrom::Start(0)).map_err(fail)?;
        let records = FileRecords { file: BufReader::with_capacity(CHUNK_BYTES, file), record: Vec::new() };
        let chunks = ChunkDataReader { records, at: 0 };
        let mut guarded =
            MemoryGuard { inner: chunks, max_memory: self.spool.max_memory, has_stopped: false };
        let data = BufReader::with_capacity(CHUNK_BYTES, &mut guarded);
        let id = self.incoming.id();
        let mut target = match &self.spool.keyspaces {
            Some(dirs) => RecordsTarget::Disk(dirs, None),
            None => RecordsTarget::Memory(RecentRecords::new()),
        };
        let mut failed = None;
        let read = snapshot::read(data, &mut |at, record| {
            target.add(id.index, at, record).map_err(|error| {
                let archive_error = ArchiveError(error.to_string());
                failed = Some(error);
                archive_error
            })
        });
        failed.map_or(Ok(()), Err)?;
        if guarded.has_stopped {
            return Err(SpoolError::NoMemory);
        }
        let machine = read.map_err(|source| SpoolError::State { path: self.path.clone(), source })?;
        let found = machine.applied;
        if (found.index, found.term) != (id.index, id.term) {
            return Err(SpoolError::Position { found: found.index, offered: id.index });
        }
        Ok(target.finish(machine)?)
    }

    fn remove(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the file of an incoming \
                snapshot");
        }
    }
}

/// Where the records of a v3 keyspace go.
enum RecordsTarget<'a> {
    Memory(RecentRecords),
    Disk(&'a KeyspaceDirs, Option<ArchiveBuilder>),
}

impl RecordsTarget<'_> {
    fn add(&mut self, index: u64, at: Revision, record: KeyRecord) -> Result<(), segments::Error> {
        match self {
            RecordsTarget::Memory(records) => {
                records.insert(at, Arc::new(record));
                Ok(())
            }
            RecordsTarget::Disk(dirs, builder) => get_or_create_writer(dirs, builder, index)?.add(at, record),
        }
    }

    fn finish(self, mut machine: Machine) -> Result<ReceivedState, segments::Error> {
        let archive = match self {
            RecordsTarget::Memory(records) => {
                machine.keyspace.records_mut().load(records);
                None
            }
            RecordsTarget::Disk(_, None) if machine.keyspace.is_untouched() => None,
            RecordsTarget::Disk(dirs, mut builder) => {
                get_or_create_writer(dirs, &mut builder, machine.applied.index)?;
                let builder = builder.expect("the builder was just created");
                Some(builder.finish(&machine.keyspace, machine.keyspace_index)?)
            }
        };
        Ok(ReceivedState { machine, archive })
    }
}

/// Returns the writer for the v3 records, and creates it and its directory on first use.
fn get_or_create_writer<'a>(
    dirs: &KeyspaceDirs,
    builder: &'a mut Option<ArchiveBuilder>,
    index: u64,
) -> Result<&'a mut ArchiveBuilder, segments::Error> {
    match builder {
        Some(builder) => Ok(builder),
        None => Ok(builder.insert(ArchiveBuilder::new(dirs.archive_for_snapshot(index)?))),
    }
}

/// A reader for the records of a spool file.
struct FileRecords<F> {
    file: F,
    record: Vec<u8>,
}

impl<F: Read> FileRecords<F> {
    /// Returns the next chunk, or `None` at the end of the file or at an invalid record.
    fn next(&mut self) -> io::Result<Option<SnapshotChunk<'_>>> {
        let mut length = [0; 4];
        match self.file.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let length = u32::from_be_bytes(length);
        self.record.clear();
        if length as usize > CHUNK_HEADER_BYTES + CHUNK_BYTES {
            return Ok(None);
        }
        (&mut self.file).take(u64::from(length)).read_to_end(&mut self.record)?;
        let is_complete = self.record.len() == length as usize;
        Ok(if is_complete { SnapshotChunk::decode(&self.record).ok() } else { None })
    }
}

/// A reader for the concatenated data of all chunks in a spool file.
struct ChunkDataReader<F> {
    records: FileRecords<F>,
    /// Bytes of the current record that have been read.
    at: usize,
}

impl<F: Read> Read for ChunkDataReader<F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.at >= self.records.record.len() {
            if self.records.next()?.is_none() {
                return Ok(0);
            }
            self.at = CHUNK_HEADER_BYTES;
        }
        let rest = &self.records.record[self.at..];
        let count = rest.len().min(into.len());
        into[..count].copy_from_slice(&rest[..count]);
        self.at += count;
        Ok(count)
    }
}

/// A reader that fails once this process has more than `max_memory`.
struct MemoryGuard<R> {
    inner: R,
    max_memory: u64,
    has_stopped: bool,
}

impl<R: Read> Read for MemoryGuard<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.has_stopped |= host_memory::allocated_bytes() > self.max_memory;
        if self.has_stopped { Err(io::ErrorKind::OutOfMemory.into()) } else { self.inner.read(into) }
    }
}

#[cfg(test)]
#[path = "spool_tests.rs"]
mod tests;
