//! Recovers the v3 keyspace at startup: finds the committed data in the segment files and rebuilds the
//! in-memory index. This module changes nothing on disk.
//!
//! Each segment is read twice. The first pass verifies and locates the frames, in several segments at a time.
//! The removed records are then marked. The second pass decodes and hashes the live records on several
//! threads, and adds them to the index in the order of their revisions.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rayon::ThreadPoolBuilder;
use rayon::prelude::*;

use super::frame::{ArchiveFrame, FrameKind, FrameReader, HEADER_BYTES, MAGIC};
use super::segment::{Segment, SegmentContent, segment_covering};
use super::{
    DiskArchive, Durability, Error, READ_AHEAD_BYTES, TEMP_NAME, WriterState, apply_lease_changes, damaged,
    file_error, names, read,
};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::{KeyRecord, Revision};
use crate::keyspace::v3::stored::{self, KeyspaceRestorer, KeyspaceSummary, RecordHash, StoredLeases};
use crate::storage::raft_log::disk::Disk;

/// The maximum number of threads that read. More would mostly wait for the index.
const MAX_THREADS: usize = 4;

/// A keyspace that was found on disk.
pub struct OpenedArchive<D: Disk> {
    /// The on-disk storage of the keyspace's records.
    pub archive: DiskArchive<D>,
    /// The keyspace, without its records.
    pub keyspace: Keyspace,
    /// The summary of the last committed batch.
    pub summary: KeyspaceSummary,
    /// Any bytes after the last complete batch.
    pub tail: Option<ArchiveTail>,
}

/// The bytes after the last complete batch: an interrupted write, or damage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveTail {
    pub path: PathBuf,
    /// The offset at which the last complete batch ends.
    pub offset: u64,
    /// The number of bytes after `offset`.
    pub bytes: u64,
}

/// The result of the first pass over a segment file.
struct ScannedSegment<F> {
    segment: Segment<F>,
    /// The offsets of the committed frames that change leases. Each segment begins with all leases, so only
    /// those of the newest segment are loaded.
    lease_frames: Vec<u64>,
    /// The size of the file. It exceeds the segment's length if there is data after the last commit.
    bytes: u64,
}

/// Live records that lie close together in one segment, and are fetched with one read.
struct RecordBatch<'a, F> {
    segment: &'a Segment<F>,
    offsets: Vec<u64>,
}

type HashedRecord = (Revision, KeyRecord, RecordHash);

impl<D: Disk> DiskArchive<D> {
    /// Opens the keyspace in `dir`. Returns `None` if no batch was ever committed there.
    ///
    /// # Errors
    /// Returns [`Error`] if a file is damaged or missing.
    pub fn open(disk: D, dir: &Path) -> Result<Option<OpenedArchive<D>>, Error> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = ThreadPoolBuilder::new().num_threads(cpus.min(MAX_THREADS)).build();
        let threads = threads.map_err(|error| file_error(dir)(std::io::Error::other(error)))?;
        threads.install(|| DiskArchive::new(disk, dir).load())
    }

    fn load(mut self) -> Result<Option<OpenedArchive<D>>, Error> {
        let (files, mut leftovers) = list(&self.dir)?;
        let scanned: Vec<_> =
            files.par_iter().map(|(numbers, path)| self.scan_segment(*numbers, path)).collect();

        // The newest segment with a commit determines the summary and the leases, and only it may have a torn
        // tail.
        let mut newest: Option<(KeyspaceSummary, StoredLeases, Option<ArchiveTail>)> = None;
        let mut segments = Vec::new();
        for ((_, path), scanned) in files.into_iter().zip(scanned).rev() {
            let Some(ScannedSegment { segment, lease_frames, bytes }) = scanned? else {
                if newest.is_none() {
                    // The segment has no committed batch.
                    leftovers.push(path);
                    continue;
                }
                return Err(damaged(&path, "it has no complete record"));
            };
            let length = segment.length;
            let tail = (bytes > length).then(|| ArchiveTail {
                path: path.clone(),
                offset: length,
                bytes: bytes - length,
            });
            if let (Some(_), Some(tail)) = (&newest, &tail) {
                return Err(damaged(&path, format!("the record at byte {} is damaged", tail.offset)));
            }
            if newest.is_none() {
                newest = Some((segment.summary, self.read_leases(&segment, &lease_frames)?, tail));
            }
            segments.push(segment);
        }
        let Some((summary, leases, tail)) = newest else { return Ok(None) };
        segments.reverse();
        self.mark_removed(&mut segments)?;

        let mut restorer = KeyspaceRestorer::new(&summary, &leases);
        self.index_records(&segments, &mut restorer)?;
        let keyspace = restorer.finish();
        let found = keyspace.digest();
        if found != summary.digest {
            let what = format!("its digest is {found}, but {} was written", summary.digest);
            return Err(damaged(&self.dir, what));
        }
        self.published = RwLock::new(Arc::new(segments));
        // A process that was killed may not have synced what it wrote.
        self.writer = Mutex::new(WriterState {
            leases,
            durability: Durability::Unsynced,
            needs_dir_sync: true,
            has_tail: tail.is_some(),
            leftovers,
        });
        Ok(Some(OpenedArchive { archive: self, keyspace, summary, tail }))
    }

    /// Returns the leases that result from the frames at `offsets`.
    fn read_leases(&self, segment: &Segment<D::File>, offsets: &[u64]) -> Result<StoredLeases, Error> {
        let mut leases = StoredLeases::new();
        self.visit_frames(segment, offsets, |frame| {
            apply_lease_changes(&mut leases, &frame.leases()?);
            Some(())
        })?;
        Ok(leases)
    }

    /// Marks the records that any segment lists as removed. It holds only one frame of that list in memory.
    fn mark_removed(&self, segments: &mut [Segment<D::File>]) -> Result<(), Error> {
        for listing in 0..segments.len() {
            let listing = segments[listing].clone();
            self.visit_frames(&listing, &listing.removals, |frame| {
                for at in frame.revisions() {
                    if let Some(index) = segment_covering(segments, at) {
                        segments[index].remove(at);
                    }
                }
                Some(())
            })?;
        }
        Ok(())
    }

    /// Calls `visit` with each frame at `offsets`. It returns `None` if the frame is malformed.
    pub(super) fn visit_frames(
        &self,
        segment: &Segment<D::File>,
        offsets: &[u64],
        mut visit: impl FnMut(&ArchiveFrame<'_>) -> Option<()>,
    ) -> Result<(), Error> {
        let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, HEADER_BYTES);
        for &offset in offsets {
            let frame = reader.frame(offset).map_err(file_error(&segment.path))?;
            if frame.and_then(|frame| visit(&frame)).is_none() {
                return Err(damaged(&segment.path, format!("the record at byte {offset} is damaged")));
            }
        }
        Ok(())
    }

    /// Adds the live records of all segments to the keyspace's index, oldest first. In any other order, each
    /// record of a busy key would be inserted into the middle of its history, which takes quadratic time.
    fn index_records(
        &self,
        segments: &[Segment<D::File>],
        restorer: &mut KeyspaceRestorer,
    ) -> Result<(), Error> {
        let mut batches = segments.iter().flat_map(record_batches);
        let mut hashed: Vec<Vec<HashedRecord>> = Vec::new();
        loop {
            let next: Vec<_> = batches.by_ref().take(2 * rayon::current_num_threads()).collect();
            // One thread indexes the previous batches, while the others read the next ones.
            let index = || {
                for (at, record, hash) in hashed.into_iter().flatten() {
                    restorer.add_hashed(at, &record, hash);
                }
            };
            let read = || next.par_iter().map(|batch| self.read_batch(batch)).collect::<Result<_, _>>();
            hashed = rayon::join(index, read).1?;
            if next.is_empty() {
                return Ok(());
            }
        }
    }

    fn read_batch(&self, batch: &RecordBatch<'_, D::File>) -> Result<Vec<HashedRecord>, Error> {
        let segment = batch.segment;
        let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, READ_AHEAD_BYTES);
        let read_hashed = |offset: &u64| {
            let (at, record) = read(&mut reader, segment, *offset)?;
            let hash = RecordHash::of(&record);
            Ok((at, record, hash))
        };
        batch.offsets.iter().map(read_hashed).collect()
    }

    /// Reads a segment up to its last commit. Returns `None` if it has no commit.
    fn scan_segment(
        &self,
        numbers: (u64, u64),
        path: &Path,
    ) -> Result<Option<ScannedSegment<D::File>>, Error> {
        let file = self.disk.open(path, true).map_err(file_error(path))?;
        let bytes = self.disk.len(&file).map_err(file_error(path))?;
        let mut reader = FrameReader::new(&*self.disk, &file, bytes, READ_AHEAD_BYTES);
        if !reader.has_magic().map_err(file_error(path))? {
            return Ok(None);
        }
        let mut offset = MAGIC.len() as u64;
        let mut committed: Option<(KeyspaceSummary, u64)> = None;
        let mut pending = SegmentContent::default();
        let mut committed_content = SegmentContent::default();
        let mut lease_frames = Vec::new();
        while let Some(frame) = reader.frame(offset).map_err(file_error(path))? {
            let parsed = match frame.kind {
                FrameKind::Record => {
                    stored::revision(frame.body).map(|at| pending.add_record(at, offset..frame.next))
                }
                FrameKind::Removed => {
                    pending.removals.push(offset);
                    Some(())
                }
                FrameKind::Leases => frame.leases().map(|_| lease_frames.push(offset)),
                FrameKind::Commit => frame.summary().map(|summary| {
                    committed = Some((summary, frame.next));
                    committed_content.append(&mut pending);
                }),
            };
            if parsed.is_none() {
                break;
            }
            offset = frame.next;
        }
        let Some((summary, length)) = committed else { return Ok(None) };
        lease_frames.retain(|offset| *offset < length);
        let mut segment = Segment::new(numbers, path, file, summary);
        segment.extend(committed_content, length, summary);
        Ok(Some(ScannedSegment { segment, lease_frames, bytes }))
    }
}

/// Divides the live records of a segment into batches, in order.
fn record_batches<F>(segment: &Segment<F>) -> impl Iterator<Item = RecordBatch<'_, F>> {
    let mut live = segment.live(Revision::FIRST).map(|(_, offset)| offset).peekable();
    std::iter::from_fn(move || {
        let end = *live.peek()? + READ_AHEAD_BYTES as u64;
        let offsets = std::iter::from_fn(|| live.next_if(|offset| *offset < end));
        Some(RecordBatch { segment, offsets: offsets.collect() })
    })
}

/// A segment's first and last number, and its path.
type NumberedFile = ((u64, u64), PathBuf);

/// Returns the segments in `dir`, oldest first, and the obsolete files there.
fn list(dir: &Path) -> Result<(Vec<NumberedFile>, Vec<PathBuf>), Error> {
    let mut files = Vec::new();
    let mut leftovers = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(file_error(dir))? {
        let path = entry.map_err(file_error(dir))?.path();
        match names::numbers(&path) {
            Some(numbers) => files.push((numbers, path)),
            None if path.ends_with(TEMP_NAME) => leftovers.push(path),
            None => {}
        }
    }
    // Among segments with the same first number, sort the one with the widest range first.
    files.sort_by_key(|((first, last), _)| (*first, std::cmp::Reverse(*last)));
    let mut kept: Vec<NumberedFile> = Vec::new();
    for (numbers, path) in files {
        let next = kept.last().map_or(1, |((_, last), _)| last + 1);
        if numbers.1 < next {
            // A merged segment has replaced this one.
            leftovers.push(path);
        } else if numbers.0 == next {
            kept.push((numbers, path));
        } else {
            let missing = dir.join(names::name((next, numbers.0 - 1)));
            return Err(damaged(&missing, "missing"));
        }
    }
    Ok((kept, leftovers))
}
