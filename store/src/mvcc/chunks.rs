//! A range in chunks, for `RangeStream`.
//!
//! Between two chunks only a [`RangeCursor`] is kept: no records, and no view of the archive. So a slow reader does not hold back
//! a compaction, and its next chunk is refused if a compaction has passed its revision. Each chunk is read in the two steps of
//! [`super::read`]. Merged, the chunks equal the answer of [`Keyspace::range`] at the moment the cursor was opened.

use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::index::KeyRange;
use super::read::{LoadCost, SelectedRecord};
use super::records::{Archive, ArchiveError};
use super::{Keyspace, V3Refusal};

/// When a chunk is full.
#[derive(Debug, Clone, Copy)]
pub struct ChunkSize {
    /// The most keys; at least 1.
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
    at: i64,
    /// Keys that are still to be sent.
    left: usize,
    /// What the last chunk says about the whole range.
    summary: Summary,
}

#[derive(Debug, Clone, Copy)]
struct Summary {
    /// The keyspace's revision when the cursor was opened.
    revision: i64,
    count: usize,
    more: bool,
}

/// The records from which the next chunk is made.
#[derive(Debug)]
pub struct ChunkSelection {
    cursor: RangeCursor,
    most_bytes: usize,
    rows: Vec<SelectedRecord>,
    archive: Option<Arc<dyn Archive>>,
}

impl Keyspace {
    /// Begins to read a range in the order of its keys. The request's order and revision filters are ignored.
    ///
    /// # Errors
    /// [`V3Refusal`]: a revision that cannot be read.
    pub fn open_range(&self, request: &RangeRequest) -> Result<RangeCursor, V3Refusal> {
        let at = self.readable(request.revision)?;
        let count = self.index.count(KeyRange::new(&request.key, &request.range_end), at);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let (left, more) = if request.count_only { (0, false) } else { (count.min(limit), count > limit) };
        Ok(RangeCursor {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            keys_only: request.keys_only,
            at,
            left,
            summary: Summary { revision: self.revision, count, more },
        })
    }

    /// Finds the records of the next chunk.
    ///
    /// # Errors
    /// [`V3Refusal::Compacted`]: the cursor's revision cannot be read any more.
    pub fn select_chunk(&self, cursor: RangeCursor, size: ChunkSize) -> Result<ChunkSelection, V3Refusal> {
        let at = self.readable(cursor.at)?;
        let keys = self.index.range(KeyRange::new(&cursor.key, &cursor.range_end));
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for found in keys.filter_map(|(_, history)| history.at(at)).take(cursor.left.min(size.keys)) {
            let row = self.select_record(found);
            bytes += row.work().bytes;
            rows.push(row);
            if bytes >= size.bytes {
                break;
            }
        }
        let archive = self.archive_for(&rows);
        Ok(ChunkSelection { cursor, most_bytes: size.bytes, rows, archive })
    }
}

impl ChunkSelection {
    /// An upper bound for the cost of loading it.
    pub fn work(&self) -> LoadCost {
        self.rows.iter().map(SelectedRecord::work).sum()
    }

    /// Reads records until the chunk is full: the size of an archived one is not known before. Also returns the rest of the range,
    /// or `None` with the last chunk, which alone has the header, `more` and `count`.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn load(&self) -> Result<(RangeResponse, Option<RangeCursor>), ArchiveError> {
        let (cursor, mut kvs, mut bytes) = (&self.cursor, Vec::new(), 0);
        for row in &self.rows {
            let mut kv = row.load(self.archive.as_deref())?;
            // A value that is not sent counts too: it may share its buffer with the key.
            bytes += kv.key.len() + kv.value.len();
            if cursor.keys_only {
                kv.value.clear();
            }
            kvs.push(kv);
            if bytes >= self.most_bytes {
                break;
            }
        }
        let left = cursor.left - kvs.len();
        if let Some(last) = kvs.last().filter(|_| left > 0) {
            let rest = RangeCursor { key: [&last.key[..], &[0]].concat().into(), left, ..cursor.clone() };
            return Ok((RangeResponse { kvs, ..RangeResponse::default() }, Some(rest)));
        }
        let Summary { revision, count, more } = cursor.summary;
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Ok((RangeResponse { header, kvs, more, count: i64::try_from(count).unwrap_or(i64::MAX) }, None))
    }
}
