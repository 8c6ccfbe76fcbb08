//! Recovers the v3 keyspace at startup: finds the committed data in the segment files and rebuilds the
//! in-memory index. This module changes nothing on disk.
//!
//! Each segment is read twice, and several segments are read at a time. The first pass verifies and indexes
//! the frames. The second pass decodes and hashes the live records. In between, the segments are examined
//! from newest to oldest, because a record's removal is listed after the record itself.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rayon::ThreadPoolBuilder;
use rayon::prelude::*;

use super::frame::{FrameKind, FrameReader, MAGIC};
use super::locations::RecordLocation;
use super::segment::{Segment, SegmentContent};
use super::{
    DiskArchive, Durability, Error, READ_AHEAD_BYTES, TEMP_NAME, WriterState, apply_lease_changes, damaged,
    file_error, names, read,
};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::Revision;
use crate::keyspace::v3::stored::{
    self, KeyspaceRestorer, KeyspaceSummary, LeaseChanges, RecordHash, StoredLeases,
};
use crate::storage::raft_log::disk::Disk;

/// The maximum number of segments that are read at a time. More threads would mostly wait for the index.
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
    leases: StoredLeases,
    removed: Vec<Revision>,
    /// The size of the file. It exceeds the segment's length if there is data after the last commit.
    bytes: u64,
}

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
        let mut newest: Option<(KeyspaceRestorer, KeyspaceSummary, StoredLeases, Option<ArchiveTail>)> = None;
        let mut removed: HashSet<Revision> = HashSet::new();
        let mut segments = Vec::new();
        for ((_, path), scanned) in files.into_iter().zip(scanned).rev() {
            let Some(ScannedSegment { mut segment, leases, removed: more, bytes }) = scanned? else {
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
            newest.get_or_insert_with(|| {
                let summary = segment.summary;
                (KeyspaceRestorer::new(&summary, &leases), summary, leases, tail)
            });
            removed.extend(more);
            for at in
                segment.live(Revision { main: 0, sub: 0 }).map(RecordLocation::revision).collect::<Vec<_>>()
            {
                if removed.remove(&at) {
                    segment.remove(at);
                }
            }
            segments.push(segment);
        }
        let Some((restorer, summary, leases, tail)) = newest else { return Ok(None) };
        segments.reverse();

        let restorer = Mutex::new(restorer);
        segments.par_iter().try_for_each(|segment| self.index_records(segment, &restorer))?;
        let keyspace = restorer.into_inner().finish();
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

    /// Adds the live records of a segment to the keyspace's index.
    fn index_records(
        &self,
        segment: &Segment<D::File>,
        restorer: &Mutex<KeyspaceRestorer>,
    ) -> Result<(), Error> {
        let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, READ_AHEAD_BYTES);
        let mut locations = segment.live(Revision { main: 0, sub: 0 }).peekable();
        while let Some(first) = locations.peek() {
            // Hash a batch of records without the lock.
            let end = first.offset as usize + READ_AHEAD_BYTES;
            let mut batch = Vec::new();
            while let Some(location) = locations.next_if(|location| (location.offset as usize) < end) {
                let (at, record) = read(&mut reader, segment, location.offset.into())?;
                batch.push((at, RecordHash::of(&record), record));
            }

            let mut restorer = restorer.lock();
            for (at, hash, record) in &batch {
                restorer.add_hashed(*at, record, *hash);
            }
        }
        Ok(())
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
        let mut leases = StoredLeases::new();
        let mut changed = Vec::<LeaseChanges>::new();
        let mut removed = Vec::new();
        let mut committed_removals = 0;
        while let Some(frame) = reader.frame(offset).map_err(file_error(path))? {
            let parsed = match frame.kind {
                FrameKind::Record => {
                    stored::revision(frame.body).zip(u32::try_from(offset).ok()).map(|(at, record_offset)| {
                        pending.entries.push(RecordLocation::new(at, record_offset));
                        pending.record_bytes += frame.next - offset;
                    })
                }
                FrameKind::Removed => {
                    pending.removals.push(offset);
                    removed.extend(frame.revisions());
                    Some(())
                }
                FrameKind::Leases => frame.leases().map(|changes| changed.push(changes)),
                FrameKind::Commit => frame.summary().map(|summary| {
                    committed = Some((summary, frame.next));
                    committed_content.entries.append(&mut pending.entries);
                    committed_content.removals.append(&mut pending.removals);
                    committed_content.record_bytes += std::mem::take(&mut pending.record_bytes);
                    changed.drain(..).for_each(|changes| apply_lease_changes(&mut leases, &changes));
                    committed_removals = removed.len();
                }),
            };
            if parsed.is_none() {
                break;
            }
            offset = frame.next;
        }
        let Some((summary, length)) = committed else { return Ok(None) };
        removed.truncate(committed_removals);
        let mut segment = Segment::new(numbers, path, file, summary);
        segment.extend(committed_content, length, summary);
        Ok(Some(ScannedSegment { segment, leases, removed, bytes }))
    }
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
