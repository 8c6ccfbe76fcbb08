//! Reads a range of v3 keys in chunks, for `RangeStream` and for large `Range` responses.
//!
//! Between two chunks only a [`RangeCursor`] is kept, which holds neither records nor a view of the archive.
//! A stream fails if its revision is compacted. A single message cannot report that once it has begun, so its
//! cursor delays the pruning instead. Each chunk is read in the two steps of [`super::read`]. Together, the
//! chunks equal the response of [`Keyspace::range`] at the time when the cursor was opened.

use bytes::Bytes;
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::index::KeyRange;
use super::pruning::HistoryHold;
use super::read::{LoadCost, SelectedRecord, VisibleKey, load_all, repeated_field_bytes};
use super::records::{ArchiveError, RangeSource, Revision};
use super::{Keyspace, V3Refusal, order};

/// The size limits of a chunk.
#[derive(Debug, Clone, Copy)]
pub struct ChunkSize {
    /// The maximum number of keys, at least 1.
    pub keys: usize,
    /// Bytes of keys and values. The record that reaches this size is the last of its chunk.
    pub bytes: usize,
}

/// The part of a range that has not been read yet.
#[derive(Debug, Clone)]
pub struct RangeCursor {
    /// The next chunk begins at or after this key.
    key: Bytes,
    range_end: Bytes,
    keys_only: bool,
    /// The revision that is read.
    revision: i64,
    /// The number of keys that remain to be sent.
    remaining: usize,
    /// The totals of the whole range, which are sent with the last chunk.
    summary: Summary,
    /// Keeps the revision for a reader that knows the total size in advance. Such a reader continues after a
    /// compaction. If the member prunes all the same, it detects removed keys by the missing bytes.
    hold: Option<HistoryHold>,
}

/// A range whose response is too large to hold in memory, together with its precomputed size.
#[derive(Debug)]
pub struct MeasuredRange {
    /// The response without its key-value pairs.
    pub head: RangeResponse,
    /// The encoded size of the key-value pairs. The chunks total less only if a compaction has removed some
    /// of them.
    pub bytes: usize,
    pub cursor: RangeCursor,
}

#[derive(Debug, Clone, Copy)]
struct Summary {
    /// The keyspace's revision when the cursor was opened.
    revision: i64,
    count: usize,
    more: bool,
}

impl Summary {
    fn into_response(self, kvs: Vec<KeyValue>) -> RangeResponse {
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        RangeResponse { header, kvs, more: self.more, count: i64::try_from(self.count).unwrap_or(i64::MAX) }
    }
}

/// The records from which the next chunk is made.
#[derive(Debug)]
pub struct ChunkSelection {
    cursor: RangeCursor,
    rows: Vec<SelectedRecord>,
    archive: Option<RangeSource>,
}

impl Keyspace {
    /// Opens a cursor that reads a range in key order. The request's sort order and revision filters are
    /// ignored.
    ///
    /// # Errors
    /// Returns a [`V3Refusal`] if the revision cannot be read.
    pub fn open_range(&self, request: &RangeRequest) -> Result<RangeCursor, V3Refusal> {
        let revision = self.resolve_revision(request.revision)?;
        let keys = KeyRange::new(&request.key, &request.range_end);
        let count = self.index.count(keys, Revision::after(revision));
        let limit = order::limit(request);
        let (remaining, more) =
            if request.count_only { (0, false) } else { (count.min(limit), count > limit) };
        Ok(RangeCursor {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            keys_only: request.keys_only,
            revision,
            remaining,
            summary: Summary { revision: self.revision, count, more },
            hold: None,
        })
    }

    /// Opens a cursor if the range has more than `threshold` bytes of keys and values and can be sent in
    /// index order.
    ///
    /// # Errors
    /// Returns a [`V3Refusal`] if the revision cannot be read.
    pub fn open_if_large(
        &self,
        request: &RangeRequest,
        threshold: usize,
    ) -> Result<Option<MeasuredRange>, V3Refusal> {
        if request.range_end.is_empty() || request.count_only || !order::is_index_order(request) {
            return Ok(None);
        }
        let at = self.resolve_revision(request.revision)?;
        // The index cannot tell the size of a past version without its value.
        if request.keys_only && at != self.revision {
            return Ok(None);
        }

        let encoded_bytes = |visible: &VisibleKey<'_>| match visible.metadata() {
            Some(kv) if request.keys_only => kv.encoded_len() + repeated_field_bytes(visible.key.len()),
            _ => visible.bytes,
        };
        let keys = KeyRange::new(&request.key, &request.range_end);
        let listed = self.visible_keys(keys, Revision::after(at)).take(order::limit(request));
        let (last, bytes) = listed.fold((None, 0), |(_, sum), visible| {
            (Some(visible.key), sum + repeated_field_bytes(encoded_bytes(&visible)))
        });
        let Some(last) = last.filter(|_| bytes > threshold) else { return Ok(None) };
        // End the range after the last measured key, so that no later key can replace one that a compaction
        // removes.
        let range_end = [&last[..], &[0]].concat().into();
        let cursor = RangeCursor { range_end, hold: Some(self.pruning.hold()), ..self.open_range(request)? };
        Ok(Some(MeasuredRange { head: cursor.summary.into_response(Vec::new()), bytes, cursor }))
    }

    /// Finds the records of the next chunk.
    ///
    /// # Errors
    /// Returns [`V3Refusal::Compacted`]: the cursor's revision cannot be read any more.
    pub fn select_chunk(&self, cursor: RangeCursor, size: ChunkSize) -> Result<ChunkSelection, V3Refusal> {
        let at =
            if cursor.hold.is_some() { cursor.revision } else { self.resolve_revision(cursor.revision)? };
        let keys = KeyRange::new(&cursor.key, &cursor.range_end);
        let mut rows = Vec::new();
        let mut bytes = 0;
        for key in self.visible_keys(keys, Revision::after(at)).take(cursor.remaining.min(size.keys)) {
            let row = self.select_record(key, cursor.keys_only);
            bytes += row.load_cost().bytes;
            rows.push(row);
            if bytes >= size.bytes {
                break;
            }
        }
        let archive = self.archive_for(&rows);
        Ok(ChunkSelection { cursor, rows, archive })
    }
}

impl ChunkSelection {
    /// Returns the cost of loading the chunk.
    pub fn load_cost(&self) -> LoadCost {
        self.rows.iter().map(SelectedRecord::load_cost).sum()
    }

    /// Loads the chunk, and returns it with the cursor for the rest of the range. The last chunk comes
    /// without a cursor, and is the only one that has the header, `more` and `count`.
    ///
    /// # Errors
    /// Fails if a record cannot be read from the archive.
    pub fn load(&self) -> Result<(RangeResponse, Option<RangeCursor>), ArchiveError> {
        let cursor = &self.cursor;
        let kvs = load_all(&self.rows, self.archive.as_ref(), cursor.keys_only)?;
        let remaining = cursor.remaining - kvs.len();
        if let Some(last) = kvs.last().filter(|_| remaining > 0) {
            let rest =
                RangeCursor { key: [&last.key[..], &[0]].concat().into(), remaining, ..cursor.clone() };
            return Ok((RangeResponse { kvs, ..RangeResponse::default() }, Some(rest)));
        }
        Ok((cursor.summary.into_response(kvs), None))
    }
}
