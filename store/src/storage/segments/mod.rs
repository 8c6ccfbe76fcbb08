//! The archive: log-structured on-disk storage for the v3 keyspace. It holds the records of all revisions in
//! append-only segment files.
//!
//! ```text
//! member/keyspace/0-0/1-4.keys     a segment into which segments 1 to 4 were merged
//! member/keyspace/0-0/5-5.keys     the last segment, which receives the appends
//! ```
//!
//! Revisions only increase, so appending keeps the records sorted. Only the location of each record (16
//! bytes) is kept in memory. [`frame`] describes the file format.
//!
//! The Raft log is the source of truth. A batch is written atomically every few seconds or megabytes. It is
//! durable only after [`DiskArchive::sync`], which runs before the log is compacted. At startup, a member
//! finds the state of that sync or a later one, and replays the log from there.
//!
//! A compaction makes records unreadable. The batch after their pruning lists them as removed, so that none
//! reappears after a restart, regardless of the order in which their space is reclaimed. Once half of a
//! segment is garbage, [`DiskArchive::collect_garbage`] copies its live records into a new file. Garbage
//! counts against a quota, so [`DiskArchive::collect_garbage_for_quota`] does that earlier.
//!
//! Readers use a point-in-time view of the segments, and hold no lock while they read.

pub mod builder;
pub mod files;
mod frame;
mod gc;
mod locations;
mod names;
mod open;
mod segment;

#[cfg(test)]
mod power_tests;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use weft_common::alarm::DISK_FULL;

use self::frame::{FrameBuffer, FrameKind, FrameReader, HEADER_BYTES, MAGIC};
pub use self::open::{ArchiveTail, OpenedArchive};
use self::segment::{Segment, SegmentContent, segment_containing, segment_covering};
use crate::keyspace::v3::records::{Archive, ArchiveError, KeyRecord, RecentRecords, Revision};
use crate::keyspace::v3::stored::{self, KeyspaceSummary, LeaseChanges, StoredLeases};
use crate::storage::checkpoint::space::{LOG_RESERVE_BYTES, free_bytes};
use crate::storage::damage::ADVICE;
use crate::storage::raft_log::disk::{Disk, OsDisk, is_full};

/// The size at which a segment is full.
const SEGMENT_BYTES: u64 = 64 << 20;
/// The amount of buffered data that triggers a write.
const WRITE_CHUNK_BYTES: usize = 1 << 20;
/// The read-ahead size for sequential reads.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// The size of the first read for a record; most records are shorter.
const INITIAL_READ_BYTES: u64 = 4 << 10;
/// Records at most this far apart are fetched with one read, because copying the gap costs about as much as
/// another system call.
const GAP_BYTES: u64 = 4 << 10;
/// The temporary name of a segment that is being written.
const TEMP_NAME: &str = "new";

/// Why the keyspace on disk cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read, written or synced.
    #[error("v3 keyspace: {path}: {source}")]
    File {
        path: String,
        #[source]
        source: io::Error,
    },
    /// The disk has too little space for the write plus the Raft log's reserve. Nothing was changed.
    #[error("v3 keyspace in {dir}: {DISK_FULL}: {free} bytes are free, {needed} are needed")]
    NoSpace {
        dir: String,
        free: u64,
        /// Bytes that must be free for the write.
        needed: u64,
    },
    /// A file is corrupt or missing.
    #[error("v3 keyspace: {path}: {what}. Nothing was changed. {ADVICE}")]
    Damaged { path: String, what: String },
}

impl Error {
    /// Returns whether the error was caused by a full disk.
    pub fn is_full(&self) -> bool {
        match self {
            Error::NoSpace { .. } => true,
            Error::File { source, .. } => is_full(source),
            Error::Damaged { .. } => false,
        }
    }
}

impl From<Error> for ArchiveError {
    fn from(error: Error) -> ArchiveError {
        ArchiveError(error.to_string())
    }
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> Error + use<> {
    let path = path.display().to_string();
    move |source| Error::File { path: path.clone(), source }
}

fn damaged(path: &Path, what: impl Into<String>) -> Error {
    Error::Damaged { path: path.display().to_string(), what: what.into() }
}

/// The changes that are written atomically.
#[derive(Debug, Clone, Copy)]
pub struct ArchiveBatch<'a> {
    /// The summary of the keyspace after this batch.
    pub summary: &'a KeyspaceSummary,
    /// New records, with higher revisions than all stored ones.
    pub added: &'a RecentRecords,
    /// Compacted records; some may never have been written.
    pub removed: &'a [Revision],
    /// Leases that have changed.
    pub leases: &'a LeaseChanges,
}

/// The disk usage of an archive, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArchiveSize {
    /// The size of all files.
    pub size: u64,
    /// The bytes that are not garbage.
    pub in_use: u64,
}

type Segments<D> = Vec<Segment<<D as Disk>::File>>;

/// The keyspace on disk. All functions may be called from any thread; writes are serialized.
pub struct DiskArchive<D: Disk = OsDisk> {
    disk: Arc<D>,
    dir: PathBuf,
    segment_bytes: u64,
    /// Measures the free disk space.
    free_bytes: fn(&Path) -> Option<u64>,
    /// The segments that readers use.
    published: RwLock<Arc<Segments<D>>>,
    writer: Mutex<WriterState>,
    /// Whether dropping the archive deletes its directory.
    is_temporary: AtomicBool,
}

/// The sync state of the last segment. All earlier segments are always durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Durability {
    #[default]
    Durable,
    /// The segment has been written to since the last sync.
    Unsynced,
    /// A sync has failed, so the segment has to be rewritten.
    SyncFailed,
}

/// The state that only writers use.
#[derive(Default)]
struct WriterState {
    /// All current leases. They are written at the start of each new segment.
    leases: StoredLeases,
    durability: Durability,
    /// Whether a file has been created since the last sync.
    needs_dir_sync: bool,
    /// Whether the last segment may end with the remains of a failed write.
    has_tail: bool,
    /// Files to remove once everything is durable.
    leftovers: Vec<PathBuf>,
}

impl<D: Disk> fmt::Debug for DiskArchive<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DiskArchive({})", self.dir.display())
    }
}

impl<D: Disk> DiskArchive<D> {
    /// Creates an empty archive for `dir`. Nothing is written before the first batch.
    pub fn new(disk: D, dir: &Path) -> DiskArchive<D> {
        DiskArchive {
            disk: Arc::new(disk),
            dir: dir.to_owned(),
            segment_bytes: SEGMENT_BYTES,
            free_bytes,
            published: RwLock::default(),
            writer: Mutex::default(),
            is_temporary: AtomicBool::new(false),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the summary of the last batch, or `None` if no batch has been written.
    pub fn summary(&self) -> Option<KeyspaceSummary> {
        self.published.read().last().map(|last| last.summary)
    }

    /// Returns the archive's disk usage.
    pub fn usage(&self) -> ArchiveSize {
        let segments = Arc::clone(&self.published.read());
        segments.iter().fold(ArchiveSize::default(), |sum, segment| ArchiveSize {
            size: sum.size + segment.length,
            in_use: sum.in_use + segment.live_bytes,
        })
    }

    /// Writes a batch atomically: after a crash, either all or none of it is found. It is durable after
    /// [`DiskArchive::sync`].
    ///
    /// # Errors
    /// Returns [`Error`]; the archive is unchanged, and the batch can be retried, possibly merged with later
    /// changes.
    pub fn write(&self, batch: &ArchiveBatch<'_>) -> Result<(), Error> {
        let mut writer = self.writer.lock();
        self.check_space(batch)?;
        let mut segments = Segments::<D>::clone(&self.published.read());
        let removed: Vec<Revision> =
            batch.removed.iter().copied().filter(|at| segment_containing(&segments, *at).is_some()).collect();
        if let (true, Some(last)) = (writer.has_tail, segments.last()) {
            self.disk.set_len(&last.file, last.length).map_err(file_error(&last.path))?;
            writer.has_tail = false;
        }
        let needs_new_segment = segments.last().is_none_or(|last| last.length >= self.segment_bytes);
        if needs_new_segment {
            self.sync_last(&mut writer)?;
            segments.push(self.start_segment(&segments, batch.summary)?);
            writer.needs_dir_sync = true;
        }
        let last = segments.last_mut().expect("at least one segment exists");
        // Even a failed write needs a sync, because its truncated data could reappear after a power loss.
        if writer.durability == Durability::Durable {
            writer.durability = Durability::Unsynced;
        }
        let all_leases = needs_new_segment.then_some(&writer.leases);
        let written = self.append(last, batch, &removed, all_leases);
        let (written, length) = written.inspect_err(|_| {
            // If the truncation fails too, it is retried before the next batch.
            writer.has_tail = self.disk.set_len(&last.file, last.length).is_err();
        })?;
        last.extend(written, length, *batch.summary);
        for at in removed {
            let segment_index = segment_containing(&segments, at)
                .expect("`removed` lists only revisions that are in a segment");
            segments[segment_index].remove(at);
        }
        apply_lease_changes(&mut writer.leases, batch.leases);
        *self.published.write() = Arc::new(segments);
        Ok(())
    }

    /// Makes all written batches durable.
    ///
    /// # Errors
    /// Returns [`Error`]; the next call rewrites the last segment, whose unsynced data may have been lost.
    pub fn sync(&self) -> Result<(), Error> {
        self.sync_last(&mut self.writer.lock())
    }

    fn sync_last(&self, writer: &mut WriterState) -> Result<(), Error> {
        if writer.durability == Durability::Durable {
            return Ok(());
        }
        let segments = Arc::clone(&self.published.read());
        let Some(last) = segments.last() else { return Ok(()) };
        if writer.durability == Durability::SyncFailed {
            self.rewrite(writer, segments.len() - 1..segments.len())?;
        } else {
            let synced = self
                .disk
                .sync(&last.file)
                .and_then(|()| if writer.needs_dir_sync { self.disk.sync_dir(&self.dir) } else { Ok(()) });
            synced.map_err(|error| {
                // The kernel may have dropped what it could not write.
                writer.durability = Durability::SyncFailed;
                file_error(&last.path)(error)
            })?;
        }
        writer.durability = Durability::Durable;
        writer.needs_dir_sync = false;
        self.remove_leftovers(writer);
        Ok(())
    }

    fn remove_leftovers(&self, writer: &mut WriterState) {
        for path in writer.leftovers.drain(..) {
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old file of the v3 \
                    keyspace");
            }
        }
    }

    /// Marks the archive as permanent, so that dropping it keeps its directory.
    pub fn keep(&self) {
        self.is_temporary.store(false, Ordering::Release);
    }

    /// Marks the archive as temporary, so that dropping it deletes its directory.
    pub fn discard(&self) {
        self.is_temporary.store(true, Ordering::Release);
    }

    fn check_space(&self, batch: &ArchiveBatch<'_>) -> Result<(), Error> {
        let Some(free) = (self.free_bytes)(&self.dir) else { return Ok(()) };
        // The estimate allows 96 bytes of overhead per record. A removed revision is encoded in 12 bytes.
        let bytes = (batch.added.bytes() + 96 * batch.added.len() + 12 * batch.removed.len()) as u64;
        // Small batches get more leeway, because deletes and compactions free space.
        let needed =
            bytes + if bytes <= WRITE_CHUNK_BYTES as u64 { LOG_RESERVE_BYTES / 2 } else { LOG_RESERVE_BYTES };
        if free >= needed {
            return Ok(());
        }
        Err(Error::NoSpace { dir: self.dir.display().to_string(), free, needed })
    }

    /// Begins the next segment. It becomes valid with its first committed batch.
    fn start_segment(
        &self,
        segments: &Segments<D>,
        summary: &KeyspaceSummary,
    ) -> Result<Segment<D::File>, Error> {
        let number = segments.last().map_or(0, |last| last.numbers.1) + 1;
        let path = self.dir.join(names::name((number, number)));
        let file = self.disk.create(&path).map_err(file_error(&path))?;
        // A failed attempt may have left data in the file.
        self.disk.set_len(&file, 0).map_err(file_error(&path))?;
        Ok(Segment::new((number, number), &path, file, *summary))
    }

    /// Appends a batch after the valid part of a segment. Returns the locations of the written data and the
    /// segment's new length. A new segment starts with `all_leases`, so that the leases do not depend on
    /// older segments.
    fn append(
        &self,
        segment: &Segment<D::File>,
        batch: &ArchiveBatch<'_>,
        mut removed: &[Revision],
        all_leases: Option<&StoredLeases>,
    ) -> Result<(SegmentContent, u64), Error> {
        let mut output = SegmentWriter::new(&*self.disk, segment);
        if let Some(leases) = all_leases {
            output.frames.leases(leases.iter().map(|(id, times)| (*id, Some(*times))));
        }
        output.frames.leases(batch.leases.iter().map(|(id, times)| (*id, *times)));
        while !removed.is_empty() {
            removed = output.removed(removed)?;
        }
        for (at, record) in batch.added.iter() {
            output.record(at, |frames| frames.record(at, &record))?;
        }
        output.commit(batch.summary)
    }

    fn view_now(&self) -> SegmentsView<D> {
        SegmentsView { disk: Arc::clone(&self.disk), segments: Arc::clone(&self.published.read()) }
    }
}

impl<D: Disk> Drop for DiskArchive<D> {
    fn drop(&mut self) {
        if *self.is_temporary.get_mut() {
            files::remove(&self.dir);
        }
    }
}

/// Writes frames to the end of a segment.
struct SegmentWriter<'a, D: Disk> {
    disk: &'a D,
    file: &'a D::File,
    path: &'a Path,
    frames: FrameBuffer,
    /// The file offset at which `frames` will be written.
    offset: u64,
    written: SegmentContent,
}

impl<'a, D: Disk> SegmentWriter<'a, D> {
    fn new(disk: &'a D, segment: &'a Segment<D::File>) -> SegmentWriter<'a, D> {
        let mut frames = FrameBuffer::default();
        if segment.length == 0 {
            frames.0.extend_from_slice(MAGIC);
        }
        let file = &*segment.file;
        let path = &*segment.path;
        let offset = segment.length;
        SegmentWriter { disk, file, path, frames, offset, written: SegmentContent::default() }
    }

    fn position(&self) -> u64 {
        self.offset + self.frames.0.len() as u64
    }

    fn record(&mut self, at: Revision, push: impl FnOnce(&mut FrameBuffer)) -> Result<(), Error> {
        let before = self.position();
        push(&mut self.frames);
        let after = self.position();
        self.written.add_record(at, before..after);
        self.flush_if_at_least(WRITE_CHUNK_BYTES)
    }

    fn removed<'r>(&mut self, revisions: &'r [Revision]) -> Result<&'r [Revision], Error> {
        self.written.removals.push(self.position());
        let rest = self.frames.removed(revisions);
        self.flush_if_at_least(WRITE_CHUNK_BYTES)?;
        Ok(rest)
    }

    fn commit(mut self, summary: &KeyspaceSummary) -> Result<(SegmentContent, u64), Error> {
        self.frames.commit(summary);
        self.flush_if_at_least(0)?;
        Ok((self.written, self.offset))
    }

    fn flush_if_at_least(&mut self, min_bytes: usize) -> Result<(), Error> {
        if self.frames.0.len() >= min_bytes {
            self.disk.write_at(self.file, &self.frames.0, self.offset).map_err(file_error(self.path))?;
            self.offset += self.frames.0.len() as u64;
            self.frames.0.clear();
        }
        Ok(())
    }
}

/// A point-in-time view of the segments.
struct SegmentsView<D: Disk> {
    disk: Arc<D>,
    segments: Arc<Segments<D>>,
}

impl<D: Disk> fmt::Debug for SegmentsView<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "View({} segments)", self.segments.len())
    }
}

/// Reads the record at `offset` of a segment.
fn read<D: Disk>(
    reader: &mut FrameReader<'_, D>,
    segment: &Segment<D::File>,
    offset: u64,
) -> Result<(Revision, KeyRecord), Error> {
    let frame = reader.frame(offset).map_err(|error| file_error(&segment.path)(error))?;
    let record =
        frame.filter(|frame| frame.kind == FrameKind::Record).and_then(|frame| stored::decode(frame.body));
    record.ok_or_else(|| damaged(&segment.path, format!("the record at byte {offset} is damaged")))
}

/// Returns how many bytes to read at `start` to cover the first record and the records that follow it
/// closely. `locations` yields each record's offset and extent.
fn coalesced_read_bytes(start: u64, locations: impl Iterator<Item = (u64, u64)>) -> usize {
    let mut end = start;
    for (offset, extent) in locations {
        if end > start && (offset > end + GAP_BYTES || offset + extent > start + READ_AHEAD_BYTES as u64) {
            break;
        }
        end = offset + extent;
    }
    // An extent includes whatever frames follow the record.
    usize::try_from(end - start).map_or(READ_AHEAD_BYTES, |bytes| bytes.min(READ_AHEAD_BYTES))
}

impl<D: Disk> Archive for SegmentsView<D> {
    fn get(&self, at: Revision) -> Result<Option<KeyRecord>, ArchiveError> {
        let Some(number) = segment_covering(&self.segments, at) else { return Ok(None) };
        let segment = &self.segments[number];
        let Some((offset, extent)) = segment.locate(at) else { return Ok(None) };
        let ahead = usize::try_from(extent.min(INITIAL_READ_BYTES)).unwrap_or(HEADER_BYTES);
        let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, ahead);
        Ok(Some(read(&mut reader, segment, offset)?.1))
    }

    fn get_each(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(Option<KeyRecord>),
    ) -> Result<(), ArchiveError> {
        let mut rest = revisions;
        while let Some(first) = rest.first() {
            let Some(number) = segment_covering(&self.segments, *first) else {
                visit(None);
                rest = &rest[1..];
                continue;
            };
            let segment = &self.segments[number];
            let next = self.segments[number + 1..].iter().find_map(Segment::first);
            let in_segment;
            (in_segment, rest) = rest.split_at(rest.partition_point(|at| next.is_none_or(|next| *at < next)));
            let locations: Vec<_> = in_segment.iter().map(|at| segment.locate(*at)).collect();
            let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, 0);
            let mut read_until = 0;
            for (number, location) in locations.iter().enumerate() {
                let Some((offset, _)) = *location else {
                    visit(None);
                    continue;
                };
                if offset >= read_until {
                    let bytes = coalesced_read_bytes(offset, locations[number..].iter().flatten().copied());
                    reader.set_read_ahead(bytes);
                    read_until = offset + bytes as u64;
                }
                visit(Some(read(&mut reader, segment, offset)?.1));
            }
        }
        Ok(())
    }

    fn scan(
        &self,
        from: Revision,
        visit: &mut dyn FnMut(Revision, KeyRecord) -> bool,
    ) -> Result<(), ArchiveError> {
        for segment in &self.segments[segment_covering(&self.segments, from).unwrap_or(0)..] {
            let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, READ_AHEAD_BYTES);
            for (_, offset) in segment.live(from) {
                let (at, record) = read(&mut reader, segment, offset)?;
                if !visit(at, record) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn view(&self) -> Arc<dyn Archive> {
        Arc::new(SegmentsView { disk: Arc::clone(&self.disk), segments: Arc::clone(&self.segments) })
    }
}

impl<D: Disk> Archive for DiskArchive<D> {
    fn get(&self, at: Revision) -> Result<Option<KeyRecord>, ArchiveError> {
        self.view_now().get(at)
    }

    fn scan(
        &self,
        from: Revision,
        visit: &mut dyn FnMut(Revision, KeyRecord) -> bool,
    ) -> Result<(), ArchiveError> {
        self.view_now().scan(from, visit)
    }

    fn view(&self) -> Arc<dyn Archive> {
        Arc::new(self.view_now())
    }
}

/// Applies `changes` to `leases`. A change to `None` removes the lease.
fn apply_lease_changes(leases: &mut StoredLeases, changes: &LeaseChanges) {
    for (id, times) in changes {
        match times {
            Some(times) => leases.insert(*id, *times),
            None => leases.remove(id),
        };
    }
}
