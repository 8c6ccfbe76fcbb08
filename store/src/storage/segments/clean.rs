//! Frees the space of records that are gone: copies what is left of some segments into one file, which takes their place.

use std::ops::Range;
use std::sync::Arc;

use super::frame::{FrameKind, FrameReader, HEAD_BYTES};
use super::segment::{Segment, holder, wasteful};
use super::{
    AHEAD_BYTES, DiskArchive, Durability, Error, NEW, SegmentWriter, Segments, WriterState, damaged, fail,
    names,
};
use crate::keyspace::v3::records::Revision;
use crate::storage::checkpoint::room::KEEP_FREE;
use crate::storage::raft_log::disk::Disk;

impl<D: Disk> DiskArchive<D> {
    /// Frees space in one place, if half of it or more is waste there. Returns whether it did. Writes wait for that, readers do
    /// not.
    ///
    /// # Errors
    /// [`Error`]; nothing is changed then.
    pub fn clean(&self) -> Result<bool, Error> {
        let mut writer = self.writer.lock();
        let sizes: Vec<(u64, u64)> =
            self.shown.read().iter().map(|segment| (segment.length, segment.live_bytes)).collect();
        // On a full disk, what is wasted as a whole can go nevertheless.
        let room = (self.free_bytes)(&self.dir).map_or(u64::MAX, |free| free.saturating_sub(KEEP_FREE));
        let Some(run) = wasteful(&sizes, self.segment_bytes, room) else { return Ok(false) };
        // The leases that are left out must stand in a later segment that nothing can undo.
        self.sync_last(&mut writer)?;
        self.rewrite(&mut writer, run).map(|()| true)
    }

    /// Frees all space that can be freed. Writes may come between, each waits for one segment at most.
    ///
    /// # Errors
    /// [`Error`]; what was freed before stays so.
    pub fn defragment(&self) -> Result<(), Error> {
        let mut next = 0;
        loop {
            let mut writer = self.writer.lock();
            let segments = Arc::clone(&self.shown.read());
            let Some(at) = segments.iter().position(|segment| segment.numbers.0 > next) else {
                return Ok(());
            };
            next = segments[at].numbers.1;
            // A commit and the leases stand in each.
            if segments[at].length > segments[at].live_bytes + self.segment_bytes / 1024 {
                self.sync_last(&mut writer)?;
                self.rewrite(&mut writer, at..at + 1)?;
            }
        }
    }

    /// Writes what is left of some segments into one file. It is durable, and has taken their place, when this returns.
    pub(super) fn rewrite(&self, writer: &mut WriterState, run: Range<usize>) -> Result<(), Error> {
        let mut segments = Segments::<D>::clone(&self.shown.read());
        let used: u64 = segments[run.clone()].iter().map(|segment| segment.live_bytes).sum();
        let needed = used + KEEP_FREE;
        if used > 0
            && let Some(free) = (self.free_bytes)(&self.dir).filter(|free| *free < needed)
        {
            return Err(Error::NoRoom { dir: self.dir.display().to_string(), free, needed });
        }
        let (first, last) = (&segments[run.start], &segments[run.end - 1]);
        let numbers = (first.numbers.0, last.numbers.1);
        let summary = last.summary;
        let (new, path) = (self.dir.join(NEW), self.dir.join(names::name(numbers)));
        let file = self.disk.create(&new).map_err(fail(&new))?;
        let mut segment = Segment::new(numbers, &path, file, summary);
        let copied = self.copy(writer, &segments, run.clone(), &segment).and_then(|copied| {
            self.disk.sync(&segment.file).map_err(fail(&new))?;
            self.disk.rename(&new, &path).map_err(fail(&path))?;
            Ok(copied)
        });
        let (written, length) = copied.inspect_err(|_| drop(self.disk.remove(&new)))?;
        segment.extend(written, length, summary);
        let old = segments.splice(run, [segment]).map(|old| old.path.to_path_buf());
        writer.leftovers.extend(old.filter(|old| *old != path));
        *self.shown.write() = Arc::new(segments);
        // From here on it is written to, so its name must be durable with what comes.
        self.disk.sync_dir(&self.dir).map_err(|error| {
            (writer.state, writer.has_new_name) = (Durability::Unsynced, true);
            fail(&path)(error)
        })?;
        self.remove_leftovers(writer);
        Ok(())
    }

    /// Copies to a new segment the records that are there, and the list of those removed ones that older segments still have.
    fn copy(
        &self,
        writer: &WriterState,
        segments: &Segments<D>,
        run: Range<usize>,
        to: &Segment<D::File>,
    ) -> Result<(super::SegmentContent, u64), Error> {
        self.disk.set_len(&to.file, 0).map_err(fail(&to.path))?;
        let mut output = SegmentWriter::new(&*self.disk, to);
        if run.end == segments.len() {
            output.frames.leases(writer.leases.iter().map(|(id, times)| (*id, Some(*times))));
        }
        let older = &segments[..run.start];
        let mut removed: Vec<Revision> = Vec::new();
        for segment in &segments[run] {
            let unsound =
                |offset: u64| damaged(&segment.path, format!("the record at byte {offset} is damaged"));
            let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, HEAD_BYTES);
            for offset in segment.removals.iter().copied() {
                let frame = reader.frame(offset).map_err(fail(&segment.path))?;
                let frame =
                    frame.filter(|frame| frame.kind == FrameKind::Removed).ok_or_else(|| unsound(offset))?;
                removed.extend(frame.revisions().filter(|at| holder(older, *at).is_some()));
            }
            let mut reader = FrameReader::new(&*self.disk, &*segment.file, segment.length, AHEAD_BYTES);
            for entry in segment.live(Revision { main: 0, sub: 0 }) {
                let offset = entry.offset.into();
                let frame = reader.frame(offset).map_err(fail(&segment.path))?;
                let frame =
                    frame.filter(|frame| frame.kind == FrameKind::Record).ok_or_else(|| unsound(offset))?;
                output.record(entry.at(), |frames| frames.stored(frame.body))?;
            }
        }
        let mut rest = &removed[..];
        while !rest.is_empty() {
            rest = output.removed(rest)?;
        }
        output.commit(&to.summary)
    }
}
