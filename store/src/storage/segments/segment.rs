//! The in-memory index of one segment file of the v3 keyspace: the locations of its records, and which of
//! them are removed. This module also selects segments for garbage collection. It performs no I/O.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::locations::{Locations, RecordLocation};
use crate::keyspace::v3::records::Revision;
use crate::keyspace::v3::stored::KeyspaceSummary;

/// The first record in each 4 GiB of a file after the first 4 GiB, and the offset at which that part begins.
/// A segment grows that large only if one request deletes gigabytes of keys, because a batch is never split.
type OffsetBases = Vec<(Revision, u64)>;

/// A file of records, sorted by revision. `F` is the type of the file handle.
pub(super) struct Segment<F> {
    /// The first and last number of the segments that were merged into this one. They are equal for an
    /// unmerged segment.
    pub(super) numbers: (u64, u64),
    pub(super) path: Arc<Path>,
    pub(super) file: Arc<F>,
    /// The length of the committed part of the file, in bytes.
    pub(super) length: u64,
    /// The summary in the segment's last commit.
    pub(super) summary: KeyspaceSummary,
    entries: Arc<Locations>,
    offset_bases: Arc<OffsetBases>,
    /// A bitmap with one bit for each entry, which is set if the record was removed.
    removed: Arc<Vec<u64>>,
    /// The number of bits that are set in `removed`.
    removed_count: usize,
    /// The total size of the records that are not removed.
    pub(super) live_bytes: u64,
    /// The bytes other than records that a rewrite has kept, such as the leases. This is 0 unless this
    /// process has rewritten the segment.
    pub(super) kept_overhead: u64,
    /// The file offsets of the frames that list removed records.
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
            offset_bases: Arc::clone(&self.offset_bases),
            removed: Arc::clone(&self.removed),
            removed_count: self.removed_count,
            live_bytes: self.live_bytes,
            kept_overhead: self.kept_overhead,
            removals: Arc::clone(&self.removals),
        }
    }
}

/// The locations of the frames that were appended to a segment or found in it.
#[derive(Default)]
pub(super) struct SegmentContent {
    entries: Vec<RecordLocation>,
    offset_bases: OffsetBases,
    record_bytes: u64,
    pub(super) removals: Vec<u64>,
}

impl SegmentContent {
    /// Adds the record that takes the given part of the file.
    pub(super) fn add_record(&mut self, at: Revision, bytes: Range<u64>) {
        #[expect(clippy::cast_possible_truncation, reason = "the upper half is kept in `offset_bases`")]
        let low = bytes.start as u32;
        let base = bytes.start - u64::from(low);
        if base > self.offset_bases.last().map_or(0, |(_, last)| *last) {
            self.offset_bases.push((at, base));
        }
        self.entries.push(RecordLocation::new(at, low));
        self.record_bytes += bytes.end - bytes.start;
    }

    /// Moves all content of `later` to the end of this content.
    pub(super) fn append(&mut self, later: &mut SegmentContent) {
        self.entries.append(&mut later.entries);
        self.offset_bases.append(&mut later.offset_bases);
        self.removals.append(&mut later.removals);
        self.record_bytes += std::mem::take(&mut later.record_bytes);
    }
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
            offset_bases: Arc::default(),
            removed: Arc::default(),
            removed_count: 0,
            live_bytes: 0,
            kept_overhead: 0,
            removals: Arc::default(),
        }
    }

    /// Adds written content, which ends at `length`.
    pub(super) fn extend(&mut self, written: SegmentContent, length: u64, summary: KeyspaceSummary) {
        self.length = length;
        self.summary = summary;
        self.live_bytes += written.record_bytes;
        if !written.removals.is_empty() {
            Arc::make_mut(&mut self.removals).extend(written.removals);
        }
        if !written.offset_bases.is_empty() {
            Arc::make_mut(&mut self.offset_bases).extend(written.offset_bases);
        }
        if !written.entries.is_empty() {
            let entries = Arc::make_mut(&mut self.entries);
            entries.extend(&written.entries);
            let words = entries.len().div_ceil(64);
            Arc::make_mut(&mut self.removed).resize(words, 0);
        }
    }

    /// Returns the estimated number of bytes that a rewrite would free.
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.length.saturating_sub(self.live_bytes + self.kept_overhead)
    }

    /// Returns the number of removed records, whose locations stay in memory until a rewrite.
    pub(super) fn removed_count(&self) -> usize {
        self.removed_count
    }

    pub(super) fn first(&self) -> Option<Revision> {
        self.entries.get(0).map(|entry| entry.revision())
    }

    /// Returns the index of the record with revision `at`, even if it was removed.
    fn find(&self, at: Revision) -> Option<usize> {
        let index = self.entries.count_before(at);
        self.entries.get(index).filter(|entry| entry.revision() == at).map(|_| index)
    }

    fn is_removed(&self, index: usize) -> bool {
        self.removed[index / 64] >> (index % 64) & 1 == 1
    }

    /// Marks a record as removed. Returns whether it was live.
    pub(super) fn remove(&mut self, at: Revision) -> bool {
        let Some(index) = self.find(at).filter(|index| !self.is_removed(*index)) else { return false };
        Arc::make_mut(&mut self.removed)[index / 64] |= 1 << (index % 64);
        self.removed_count += 1;
        // Includes the bytes up to the next record, which are garbage now too.
        self.live_bytes = self.live_bytes.saturating_sub(self.extent(index));
        true
    }

    /// Returns the file offset of a record.
    fn offset(&self, location: RecordLocation) -> u64 {
        let base = self.offset_bases.iter().rfind(|(first, _)| *first <= location.revision());
        base.map_or(0, |(_, base)| *base) + u64::from(location.offset)
    }

    /// Returns the distance in bytes from a record to the next one, or to the end of the segment.
    fn extent(&self, index: usize) -> u64 {
        let end = self.entries.get(index + 1).map_or(self.length, |next| self.offset(*next));
        end.saturating_sub(self.offset(self.entries[index]))
    }

    /// Returns the offset and approximate length of a live record.
    pub(super) fn locate(&self, at: Revision) -> Option<(u64, u64)> {
        let index = self.find(at).filter(|index| !self.is_removed(*index))?;
        Some((self.offset(self.entries[index]), self.extent(index)))
    }

    /// Returns the revision and the offset of each live record from revision `from` on.
    pub(super) fn live(&self, from: Revision) -> impl Iterator<Item = (Revision, u64)> {
        let first = self.entries.count_before(from);
        let live = (first..self.entries.len()).filter(|index| !self.is_removed(*index));
        live.map(|index| (self.entries[index].revision(), self.offset(self.entries[index])))
    }
}

/// Returns the index of the last segment that begins at or before revision `at`. No other segment can contain
/// that record.
pub(super) fn segment_covering<F>(segments: &[Segment<F>], at: Revision) -> Option<usize> {
    segments.iter().rposition(|segment| segment.first().is_some_and(|first| first <= at))
}

/// Returns the index of the segment that contains the record with revision `at`, if any.
pub(super) fn segment_containing<F>(segments: &[Segment<F>], at: Revision) -> Option<usize> {
    let index = segment_covering(segments, at)?;
    segments[index].find(at).map(|_| index)
}

/// Selects consecutive segments to merge into one of at most `max_bytes`. A range qualifies if the merge
/// frees at least as much as it writes, or if it has many small segments. The last segment is never selected,
/// because it still receives appends.
///
/// A single segment may exceed `max_bytes`. To qualify by the space that it frees, a range must be larger
/// than `max_bytes / 64`.
///
/// `sizes` holds each segment's total and live bytes. `available` is the disk space that the merge may use.
pub(super) fn select_for_merge(sizes: &[(u64, u64)], max_bytes: u64, available: u64) -> Option<Range<usize>> {
    let sealed_count = sizes.len().saturating_sub(1);
    (0..sealed_count).find_map(|start| {
        let mut size = 0;
        let mut used = 0;
        let mut found = None;
        for end in start + 1..=sealed_count {
            let (total_bytes, live_bytes) = sizes[end - 1];
            size += total_bytes;
            used += live_bytes;
            if end > start + 1 && used > max_bytes || used > available {
                break;
            }
            let frees_enough = size >= 2 * used && size > max_bytes / 64;
            if frees_enough || end - start == SMALL_SEGMENTS_PER_MERGE {
                found = Some(start..end);
            }
        }
        found
    })
}

/// Selects a segment to rewrite so that garbage does not use up `quota`. Unlike [`select_for_merge`], this
/// also considers the last segment, which can be larger than the whole quota.
///
/// `sizes` holds each segment's total bytes and its garbage.
pub(super) fn select_for_quota(sizes: &[(u64, u64)], quota: u64) -> Option<usize> {
    let total_bytes: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
    let total_garbage: u64 = sizes.iter().map(|(_, garbage)| garbage).sum();
    let (index, &(bytes, garbage)) = sizes.iter().enumerate().max_by_key(|(_, (_, garbage))| *garbage)?;

    let is_worthwhile = if total_bytes > quota {
        // Writes are refused, so any amount of copying is justified if it ends that.
        total_bytes - total_garbage <= quota
    } else {
        // Act before writes are refused, but only if the rewrite frees more than it copies.
        total_bytes > quota / 2 && garbage >= quota / 8 && 2 * garbage >= bytes
    };
    is_worthwhile.then_some(index)
}

/// The number of consecutive small segments that triggers a merge.
const SMALL_SEGMENTS_PER_MERGE: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn select_for_merge(sizes: &[(u64, u64)], max_bytes: u64) -> Option<Range<usize>> {
        super::select_for_merge(sizes, max_bytes, u64::MAX)
    }

    #[test]
    fn records_are_located_beyond_4_gib() {
        const RECORD_BYTES: u64 = 3 << 30;
        let summary = crate::keyspace::v3::Keyspace::default().summary(1);
        let mut segment = Segment::new((1, 1), Path::new("1-1.keys"), (), summary);
        let records: Vec<(Revision, u64)> =
            (0..6).map(|sub| (Revision { main: 2, sub }, 8 + u64::from(sub) * RECORD_BYTES)).collect();

        for batch in records.chunks(3) {
            let mut content = SegmentContent::default();
            for (at, offset) in batch {
                content.add_record(*at, *offset..*offset + RECORD_BYTES);
            }
            segment.extend(content, batch[2].1 + RECORD_BYTES, summary);
        }

        assert_eq!(segment.live(Revision::FIRST).collect::<Vec<_>>(), records);
        for (at, offset) in records {
            assert_eq!(segment.locate(at), Some((offset, RECORD_BYTES)));
        }
    }

    #[test]
    fn garbage_is_selected_when_it_threatens_the_quota() {
        // Each pair is a segment's total size and its garbage.
        for (sizes, expected, case) in [
            (&[][..], None, "an empty archive"),
            (&[(40, 40)], None, "far below the quota"),
            (&[(60, 40)], Some(0), "near the quota, with mostly garbage"),
            (&[(90, 20)], None, "near the quota, with mostly live records"),
            (&[(85, 0), (10, 10)], None, "near the quota, with little garbage"),
            (&[(64, 4), (42, 5)], Some(1), "over the quota because of garbage"),
            (&[(64, 4), (64, 5)], None, "over the quota even without garbage"),
        ] {
            assert_eq!(select_for_quota(sizes, 100), expected, "{case}");
        }
    }

    #[test]
    fn half_garbage_or_many_small_segments_are_selected() {
        // Each pair is a segment's total size and its live bytes.
        assert_eq!(select_for_merge(&[], 64), None);
        assert_eq!(select_for_merge(&[(64, 0)], 64), None, "the last segment must never be selected");
        assert_eq!(select_for_merge(&[(64, 40), (64, 60), (64, 64)], 64), None);
        assert_eq!(select_for_merge(&[(64, 60), (64, 32), (64, 64)], 64), Some(1..2));
        assert_eq!(select_for_merge(&[(64, 20), (64, 30), (64, 30), (64, 64)], 64), Some(0..2));
        assert_eq!(select_for_merge(&[(4, 4); 9], 64), Some(0..8));
        assert_eq!(select_for_merge(&[(4, 4); 8], 64), None);
        assert_eq!(
            select_for_merge(&[(1, 0), (64, 60), (64, 64)], 64),
            None,
            "a merge that frees too little must not be selected"
        );
        let sizes = [(64, 30), (64, 0), (64, 64)];
        assert_eq!(
            (select_for_merge(&sizes, 64), super::select_for_merge(&sizes, 64, 20)),
            (Some(0..2), Some(1..2))
        );
    }
}
