//! The in-memory index of a segment: where its records are, and which are removed. Pure.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::locations::{Locations, RecordLocation};
use crate::keyspace::v3::records::Revision;
use crate::keyspace::v3::stored::KeyspaceSummary;

/// A file of records, in the order of their revisions. `F` is the open file.
pub(super) struct Segment<F> {
    /// The range of segment numbers that were merged into it; its own number twice if none.
    pub(super) numbers: (u64, u64),
    pub(super) path: Arc<Path>,
    pub(super) file: Arc<F>,
    /// Up to where the file is valid, in bytes.
    pub(super) length: u64,
    /// The last summary in it.
    pub(super) summary: KeyspaceSummary,
    entries: Arc<Locations>,
    /// A bit for each entry: whether the record is gone.
    gone: Arc<Vec<u64>>,
    /// Bytes of the records that are not.
    pub(super) live_bytes: u64,
    /// The offsets of the lists of removed records.
    pub(super) removals: Arc<Vec<u64>>,
}

impl<F> Clone for Segment<F> {
    fn clone(&self) -> Segment<F> {
        Segment {
            numbers: self.numbers,
            path: Arc::clone(&self.path),
            file: Arc::clone(&self.file),
            length: self.length,
            summary: self.summary,
            entries: Arc::clone(&self.entries),
            gone: Arc::clone(&self.gone),
            live_bytes: self.live_bytes,
            removals: Arc::clone(&self.removals),
        }
    }
}

/// What was written to a segment, or found in it.
#[derive(Default)]
pub(super) struct SegmentContent {
    pub(super) entries: Vec<RecordLocation>,
    pub(super) record_bytes: u64,
    pub(super) removals: Vec<u64>,
}

impl<F> Segment<F> {
    pub(super) fn new(numbers: (u64, u64), path: &Path, file: F, summary: KeyspaceSummary) -> Segment<F> {
        Segment {
            numbers,
            path: Arc::from(path),
            file: Arc::new(file),
            length: 0,
            summary,
            entries: Arc::default(),
            gone: Arc::default(),
            live_bytes: 0,
            removals: Arc::default(),
        }
    }

    /// Adds written content, which ends at `length`.
    pub(super) fn extend(&mut self, written: SegmentContent, length: u64, summary: KeyspaceSummary) {
        (self.length, self.summary) = (length, summary);
        self.live_bytes += written.record_bytes;
        if !written.removals.is_empty() {
            Arc::make_mut(&mut self.removals).extend(written.removals);
        }
        if !written.entries.is_empty() {
            let entries = Arc::make_mut(&mut self.entries);
            entries.extend(&written.entries);
            let words = entries.len().div_ceil(64);
            Arc::make_mut(&mut self.gone).resize(words, 0);
        }
    }

    pub(super) fn first(&self) -> Option<Revision> {
        self.entries.get(0).map(|entry| entry.at())
    }

    /// The number of the record of a revision, gone or not.
    fn find(&self, at: Revision) -> Option<usize> {
        let number = self.entries.count_before(at);
        self.entries.get(number).filter(|entry| entry.at() == at).map(|_| number)
    }

    fn is_gone(&self, number: usize) -> bool {
        self.gone[number / 64] >> (number % 64) & 1 == 1
    }

    /// Marks a record as gone. Returns whether it was there.
    pub(super) fn remove(&mut self, at: Revision) -> bool {
        let Some(number) = self.find(at).filter(|number| !self.is_gone(*number)) else { return false };
        Arc::make_mut(&mut self.gone)[number / 64] |= 1 << (number % 64);
        // Includes the bytes up to the next record, which are garbage now too.
        self.live_bytes = self.live_bytes.saturating_sub(self.extent(number));
        true
    }

    /// Bytes from a record to the next.
    fn extent(&self, number: usize) -> u64 {
        let end = self.entries.get(number + 1).map_or(self.length, |next| next.offset.into());
        end.saturating_sub(self.entries[number].offset.into())
    }

    /// The offset and approximate length of a record that is not removed.
    pub(super) fn place(&self, at: Revision) -> Option<(u64, u64)> {
        let number = self.find(at).filter(|number| !self.is_gone(*number))?;
        Some((self.entries[number].offset.into(), self.extent(number)))
    }

    /// The records from a revision on that are not gone.
    pub(super) fn live(&self, from: Revision) -> impl Iterator<Item = RecordLocation> {
        let first = self.entries.count_before(from);
        let live = (first..self.entries.len()).filter(|number| !self.is_gone(*number));
        live.map(|number| self.entries[number])
    }
}

/// The last segment that begins at or before a revision: no other can have its record.
pub(super) fn covering<F>(segments: &[Segment<F>], at: Revision) -> Option<usize> {
    segments.iter().rposition(|segment| segment.first().is_some_and(|first| first <= at))
}

/// The segment that has the record of a revision, if any.
pub(super) fn holder<F>(segments: &[Segment<F>], at: Revision) -> Option<usize> {
    let number = covering(segments, at)?;
    segments[number].find(at).map(|_| number)
}

/// Consecutive segments that should be merged into one of at most `most` bytes: because that frees as much as it writes, or because
/// they are small. Never the last one, which is still written to. `sizes` has each segment's size and bytes in use; `room` is the free
/// disk space.
pub(super) fn wasteful(sizes: &[(u64, u64)], most: u64, room: u64) -> Option<Range<usize>> {
    let full = sizes.len().saturating_sub(1);
    (0..full).find_map(|start| {
        let (mut size, mut used, mut found) = (0, 0, None);
        for end in start + 1..=full {
            size += sizes[end - 1].0;
            used += sizes[end - 1].1;
            if end > start + 1 && used > most || used > room {
                break;
            }
            let frees_enough = size >= 2 * used && size > most / 64;
            if frees_enough || end - start == MERGED {
                found = Some(start..end);
            }
        }
        found
    })
}

/// The number of small segments that are merged.
const MERGED: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn wasteful(sizes: &[(u64, u64)], most: u64) -> Option<Range<usize>> {
        super::wasteful(sizes, most, u64::MAX)
    }

    #[test]
    fn segments_are_rewritten_when_half_is_waste_or_they_are_many() {
        assert_eq!(wasteful(&[], 64), None);
        assert_eq!(wasteful(&[(64, 0)], 64), None, "the last is still written to");
        assert_eq!(wasteful(&[(64, 40), (64, 60), (64, 64)], 64), None);
        assert_eq!(wasteful(&[(64, 60), (64, 32), (64, 64)], 64), Some(1..2));
        assert_eq!(wasteful(&[(64, 20), (64, 30), (64, 30), (64, 64)], 64), Some(0..2));
        assert_eq!(wasteful(&[(4, 4); 9], 64), Some(0..8));
        assert_eq!(wasteful(&[(4, 4); 8], 64), None);
        assert_eq!(wasteful(&[(1, 0), (64, 60), (64, 64)], 64), None, "nothing is won by that");
        let full = [(64, 30), (64, 0), (64, 64)];
        assert_eq!((wasteful(&full, 64), super::wasteful(&full, 64, 20)), (Some(0..2), Some(1..2)));
    }
}
