//! Garbage collection of the v3 keyspace's segment files. It reclaims the space of removed records by copying
//! the live records of consecutive segments into one file that replaces them.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::MutexGuard;

use super::frame::{FrameKind, FrameReader};
use super::segment::{Segment, segment_containing, select_for_merge, select_for_quota};
use super::{
    DiskArchive, Durability, Error, READ_AHEAD_BYTES, SegmentWriter, Segments, TEMP_NAME, WriterState,
    damaged, file_error, names,
};
use crate::keyspace::v3::history::LOCATION_BYTES;
use crate::keyspace::v3::records::Revision;
use crate::storage::checkpoint::space::LOG_RESERVE_BYTES;
use crate::storage::raft_log::disk::Disk;

impl<D: Disk> DiskArchive<D> {
    /// Rewrites one range of consecutive segments that is at least half garbage or consists of many small
    /// segments. Returns whether there was such a range. This blocks writers, but not readers.
    ///
    /// # Errors
    /// Returns [`Error`]; no records are lost.
    pub fn collect_garbage(&self) -> Result<bool, Error> {
        let mut writer = self.writer.lock();
        let sizes: Vec<(u64, u64)> =
            self.published.read().iter().map(|segment| (segment.length, segment.live_bytes)).collect();
        // Even on a full disk, segments without live records can be reclaimed.
        let available =
            (self.free_bytes)(&self.dir).map_or(u64::MAX, |free| free.saturating_sub(LOG_RESERVE_BYTES));
        let Some(range) = select_for_merge(&sizes, self.segment_bytes, available) else { return Ok(false) };
        // The rewrite drops the lease frames of these segments, so the copy in the last segment must be
        // durable first.
        self.sync_last(&mut writer)?;
        self.rewrite(&mut writer, range).map(|()| true)
    }

    /// Rewrites the segment with the most garbage, if garbage uses up too much of `quota` (in bytes). Returns
    /// whether it has done so. This blocks writers, but not readers.
    ///
    /// # Errors
    /// Returns [`Error`]; no records are lost.
    pub fn collect_garbage_for_quota(&self, quota: u64) -> Result<bool, Error> {
        let mut writer = self.writer.lock();
        let sizes: Vec<(u64, u64)> =
            self.published.read().iter().map(|segment| (segment.length, segment.garbage_bytes())).collect();
        let Some(index) = select_for_quota(&sizes, quota) else { return Ok(false) };

        self.sync_last(&mut writer)?;
        self.rewrite(&mut writer, index..index + 1).map(|()| true)
    }

    /// Rewrites the segment with the most removed records, if the locations of all removed records take more
    /// memory than `max_bytes`. Small records can do that without being half of any segment. Returns whether
    /// it has done so. This blocks writers, but not readers.
    ///
    /// # Errors
    /// Returns [`Error`]; no records are lost.
    pub fn collect_garbage_for_memory(&self, max_bytes: usize) -> Result<bool, Error> {
        let mut writer = self.writer.lock();
        let counts: Vec<usize> = self.published.read().iter().map(Segment::removed_count).collect();
        if counts.iter().sum::<usize>() * LOCATION_BYTES <= max_bytes {
            return Ok(false);
        }
        let Some(index) = (0..counts.len()).max_by_key(|index| counts[*index]) else { return Ok(false) };

        self.sync_last(&mut writer)?;
        self.rewrite(&mut writer, index..index + 1).map(|()| true)
    }

    /// Reclaims all space that can be reclaimed. Writes can interleave, and each waits for at most one
    /// segment's rewrite.
    ///
    /// # Errors
    /// Returns [`Error`]; the space reclaimed before the error stays free.
    pub fn defragment(&self) -> Result<(), Error> {
        let mut last_processed = 0;
        loop {
            let mut writer = self.writer.lock();
            let segments = Arc::clone(&self.published.read());
            let Some(at) = segments.iter().position(|segment| segment.numbers.0 > last_processed) else {
                return Ok(());
            };
            last_processed = segments[at].numbers.1;
            // Allow for some overhead, because a segment also holds commit and lease frames.
            if segments[at].length > segments[at].live_bytes + self.segment_bytes / 1024 {
                self.sync_last(&mut writer)?;
                self.rewrite(&mut writer, at..at + 1)?;
            }
            // Otherwise this thread would take the lock again before a waiting write has woken up.
            MutexGuard::unlock_fair(writer);
        }
    }

    /// Copies the live records of the segments in `range` into one file. On success, that file is durable and
    /// has replaced them.
    pub(super) fn rewrite(&self, writer: &mut WriterState, range: Range<usize>) -> Result<(), Error> {
        let mut segments = Segments::<D>::clone(&self.published.read());
        let used: u64 = segments[range.clone()].iter().map(|segment| segment.live_bytes).sum();
        let needed = used + LOG_RESERVE_BYTES;
        if used > 0
            && let Some(free) = (self.free_bytes)(&self.dir).filter(|free| *free < needed)
        {
            return Err(Error::NoSpace { dir: self.dir.display().to_string(), free, needed });
        }
        let first = &segments[range.start];
        let last = &segments[range.end - 1];
        let numbers = (first.numbers.0, last.numbers.1);
        let summary = last.summary;
        let temp_path = self.dir.join(TEMP_NAME);
        let path = self.dir.join(names::name(numbers));
        let file = self.disk.create(&temp_path).map_err(file_error(&temp_path))?;
        let mut segment = Segment::new(numbers, &path, file, summary);
        let copied = self.copy(writer, &segments, range.clone(), &segment).and_then(|copied| {
            self.disk.sync(&segment.file).map_err(file_error(&temp_path))?;
            self.disk.rename(&temp_path, &path).map_err(file_error(&path))?;
            Ok(copied)
        });
        let (written, length) = copied.inspect_err(|_| drop(self.disk.remove(&temp_path)))?;
        segment.extend(written, length, summary);
        segment.kept_overhead = length - segment.live_bytes;
        let old = segments.splice(range, [segment]).map(|old| old.path.to_path_buf());
        writer.leftovers.extend(old.filter(|old| *old != path));
        *self.published.write() = Arc::new(segments);
        // The new file may receive appends from now on. If its rename cannot be synced here, the next sync
        // must cover it.
        self.disk.sync_dir(&self.dir).map_err(|error| {
            writer.durability = Durability::Unsynced;
            writer.needs_dir_sync = true;
            file_error(&path)(error)
        })?;
        self.remove_leftovers(writer);
        Ok(())
    }

    /// Copies the live records of `range` to a new segment, along with the removal entries for records that
    /// older segments still contain.
    fn copy(
        &self,
        writer: &WriterState,
        segments: &Segments<D>,
        range: Range<usize>,
        to: &Segment<D::File>,
    ) -> Result<(super::SegmentContent, u64), Error> {
        self.disk.set_len(&to.file, 0).map_err(file_error(&to.path))?;
        let mut output = SegmentWriter::new(&*self.disk, to);
        if range.end == segments.len() {
            output.frames.leases(writer.leases.iter().map(|(id, times)| (*id, Some(*times))));
        }
        let older = &segments[..range.start];
        let mut removed: Vec<Revision> = Vec::new();
        for segment in &segments[range] {
            let corrupt_at =
                |offset: u64| damaged(&segment.path, format!("the record at byte {offset} is damaged"));
            self.visit_frames(segment, &segment.removals, |frame| {
                removed.extend(frame.revisions().filter(|at| segment_containing(older, *at).is_some()));
                (frame.kind == FrameKind::Removed).then_some(())
            })?;
            let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, READ_AHEAD_BYTES);
            for (at, offset) in segment.live(Revision::FIRST) {
                let frame = reader.frame(offset).map_err(file_error(&segment.path))?;
                let frame = frame
                    .filter(|frame| frame.kind == FrameKind::Record)
                    .ok_or_else(|| corrupt_at(offset))?;
                output.record(at, |frames| frames.encoded_record(frame.body))?;
            }
        }
        let mut rest = &removed[..];
        while !rest.is_empty() {
            rest = output.removed(rest)?;
        }
        output.commit(&to.summary)
    }
}
