//! Recovers the v3 keyspace at startup: finds the committed data in the segment files and rebuilds the
//! in-memory index. This module changes nothing on disk.
//!
//! Segments are read from newest to oldest, because a record's removal is listed after the record itself.
//! Each segment is read twice. The first pass verifies and indexes its frames. The second pass, served from
//! the page cache, decodes the live records.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::frame::{FrameKind, FrameReader, MAGIC};
use super::locations::RecordLocation;
use super::segment::{Segment, SegmentContent};
use super::{
    AHEAD_BYTES, DiskArchive, Durability, Error, NEW, WriterState, change, damaged, fail, names, read,
};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::Revision;
use crate::keyspace::v3::stored::{self, KeyspaceSummary, LeaseChanges, Restoring, StoredLeases};
use crate::storage::raft_log::disk::Disk;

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
    /// How many bytes follow.
    pub bytes: u64,
}

/// The result of the first pass over a segment file.
struct ReadSegment<F> {
    segment: Segment<F>,
    leases: StoredLeases,
    removed: Vec<Revision>,
    /// The size of the file. It exceeds the segment's length if there is data after the last commit.
    bytes: u64,
}

impl<D: Disk> DiskArchive<D> {
    /// Opens the keyspace in `dir`; `None` if no batch was ever finished there.
    ///
    /// # Errors
    /// [`Error`] if a file is damaged or missing.
    pub fn open(disk: D, dir: &Path) -> Result<Option<OpenedArchive<D>>, Error> {
        let mut archive = DiskArchive::new(disk, dir);
        let (mut files, mut leftovers) = list(dir)?;
        // The newest segment with a commit determines the summary and the leases, and only it may have a torn
        // tail.
        let mut top: Option<(Restoring, KeyspaceSummary, StoredLeases, Option<ArchiveTail>)> = None;
        let mut removed: HashSet<Revision> = HashSet::new();
        let mut segments = Vec::new();
        while let Some((numbers, path)) = files.pop() {
            let Some(ReadSegment { mut segment, leases, removed: more, bytes }) =
                archive.examine(numbers, &path)?
            else {
                if top.is_none() {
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
            if let (Some(_), Some(tail)) = (&top, &tail) {
                return Err(damaged(&path, format!("the record at byte {} is damaged", tail.offset)));
            }
            let (restoring, ..) = top.get_or_insert_with(|| {
                let summary = segment.summary;
                (Restoring::new(&summary, &leases), summary, leases, tail)
            });
            removed.extend(more);
            for at in segment.live(Revision { main: 0, sub: 0 }).map(RecordLocation::at).collect::<Vec<_>>() {
                if removed.remove(&at) {
                    segment.remove(at);
                }
            }
            let mut reader = FrameReader::new(&*archive.disk, &*segment.file, length, AHEAD_BYTES);
            for entry in segment.live(Revision { main: 0, sub: 0 }) {
                let (at, record) = read(&mut reader, &segment, entry.offset.into())?;
                restoring.add(at, &record);
            }
            segments.push(segment);
        }
        let Some((restoring, summary, leases, tail)) = top else { return Ok(None) };
        segments.reverse();
        let keyspace = restoring.finish();
        let found = keyspace.digest();
        if found != summary.digest {
            let what = format!("its digest is {found}, but {} was written", summary.digest);
            return Err(damaged(dir, what));
        }
        archive.shown = RwLock::new(Arc::new(segments));
        // A process that was killed may not have synced what it wrote.
        archive.writer = Mutex::new(WriterState {
            leases,
            state: Durability::Unsynced,
            has_new_name: true,
            has_tail: tail.is_some(),
            leftovers,
        });
        Ok(Some(OpenedArchive { archive, keyspace, summary, tail }))
    }

    /// Reads a segment up to its last commit; `None` if it has none.
    fn examine(&self, numbers: (u64, u64), path: &Path) -> Result<Option<ReadSegment<D::File>>, Error> {
        let file = self.disk.open(path, true).map_err(fail(path))?;
        let bytes = self.disk.len(&file).map_err(fail(path))?;
        let mut reader = FrameReader::new(&*self.disk, &file, bytes, AHEAD_BYTES);
        if !reader.has_magic().map_err(fail(path))? {
            return Ok(None);
        }
        let mut offset = MAGIC.len() as u64;
        let mut committed: Option<(KeyspaceSummary, u64)> = None;
        let (mut written, mut whole) = (SegmentContent::default(), SegmentContent::default());
        let (mut leases, mut changed) = (StoredLeases::new(), Vec::<LeaseChanges>::new());
        let (mut removed, mut removed_whole) = (Vec::new(), 0);
        while let Some(frame) = reader.frame(offset).map_err(fail(path))? {
            let is_sound = match frame.kind {
                FrameKind::Record => {
                    stored::revision(frame.body).zip(u32::try_from(offset).ok()).map(|(at, place)| {
                        written.entries.push(RecordLocation::new(at, place));
                        written.record_bytes += frame.next - offset;
                    })
                }
                FrameKind::Removed => {
                    written.removals.push(offset);
                    removed.extend(frame.revisions());
                    Some(())
                }
                FrameKind::Leases => frame.leases().map(|changes| changed.push(changes)),
                FrameKind::Commit => frame.summary().map(|summary| {
                    committed = Some((summary, frame.next));
                    whole.entries.append(&mut written.entries);
                    whole.removals.append(&mut written.removals);
                    whole.record_bytes += std::mem::take(&mut written.record_bytes);
                    changed.drain(..).for_each(|changes| change(&mut leases, &changes));
                    removed_whole = removed.len();
                }),
            };
            if is_sound.is_none() {
                break;
            }
            offset = frame.next;
        }
        let Some((summary, length)) = committed else { return Ok(None) };
        removed.truncate(removed_whole);
        let mut segment = Segment::new(numbers, path, file, summary);
        segment.extend(whole, length, summary);
        Ok(Some(ReadSegment { segment, leases, removed, bytes }))
    }
}

/// A segment's first and last number, and its path.
type NumberedFile = ((u64, u64), PathBuf);

/// Returns the segments in `dir`, oldest first, and the obsolete files there.
fn list(dir: &Path) -> Result<(Vec<NumberedFile>, Vec<PathBuf>), Error> {
    let (mut files, mut leftovers) = (Vec::new(), Vec::new());
    for entry in std::fs::read_dir(dir).map_err(fail(dir))? {
        let path = entry.map_err(fail(dir))?.path();
        match names::numbers(&path) {
            Some(numbers) => files.push((numbers, path)),
            None if path.ends_with(NEW) => leftovers.push(path),
            None => {}
        }
    }
    // Of segments with the same first number, the one that covers most comes first.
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
