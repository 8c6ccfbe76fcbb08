//! Encodes and decodes the frames in a segment file of the v3 keyspace. The only I/O in this module is
//! reading that file.
//!
//! ```text
//! segment = "weftkv1\n" frame..
//! frame   = length:u32 checksum:u32 kind:u8 body[length]        in network order; CRC-32 of kind and body
//! ```
//!
//! | kind | body |
//! |---|---|
//! | 1 record | [`stored::encode`] |
//! | 2 removed | `main:u64 sub:u32`, repeated: records that were removed, in this segment or an older one |
//! | 3 leases | the v3 leases that were granted, renewed or removed, in postcard |
//! | 4 commit | [`KeyspaceSummary`] in postcard, followed by the lease checkpoint (`i64`) if there is one |
//!
//! A commit makes the frames before it valid, atomically.

use serde::Serialize;

use crate::keyspace::v3::records::{KeyRecord, Revision};
use crate::keyspace::v3::stored::{self, KeyspaceSummary, LeaseChanges, LeaseTimes};
use crate::storage::raft_log::disk::Disk;

/// The first bytes of a segment.
pub(super) const MAGIC: &[u8; 8] = b"weftkv1\n";
/// The size of a frame's header.
pub(super) const HEADER_BYTES: usize = 9;
/// The offset in a frame at which the checksummed data begins.
const CHECKSUM_END: usize = 8;
/// The maximum number of revisions or leases in one frame. That many take about a megabyte.
const MAX_ITEMS_PER_FRAME: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    Record = 1,
    Removed = 2,
    Leases = 3,
    Commit = 4,
}

/// A frame that was read.
pub(super) struct ArchiveFrame<'a> {
    pub(super) kind: FrameKind,
    pub(super) body: &'a [u8],
    /// The offset of the next frame.
    pub(super) next: u64,
}

impl ArchiveFrame<'_> {
    /// Decodes the revisions in a [`FrameKind::Removed`] frame. Each takes 12 bytes.
    pub(super) fn revisions(&self) -> impl Iterator<Item = Revision> {
        self.body.as_chunks::<12>().0.iter().filter_map(|encoded| stored::revision(encoded))
    }

    /// Decodes the body of a [`FrameKind::Leases`] frame.
    pub(super) fn leases(&self) -> Option<LeaseChanges> {
        postcard::from_bytes(self.body).ok()
    }

    /// Decodes the body of a [`FrameKind::Commit`] frame.
    pub(super) fn summary(&self) -> Option<KeyspaceSummary> {
        let (summary, rest) = postcard::take_from_bytes(self.body).ok()?;
        Some(KeyspaceSummary {
            lease_checkpoint: rest.first_chunk().copied().map(i64::from_be_bytes),
            ..summary
        })
    }
}

/// A buffer of encoded frames that are waiting to be written.
#[derive(Default)]
pub(super) struct FrameBuffer(pub(super) Vec<u8>);

impl FrameBuffer {
    fn push(&mut self, kind: FrameKind, body: impl FnOnce(&mut Vec<u8>)) {
        let start = self.0.len();
        self.0.extend_from_slice(&[0; CHECKSUM_END]);
        self.0.push(kind as u8);
        body(&mut self.0);
        let length =
            u32::try_from(self.0.len() - start - HEADER_BYTES).expect("a frame is far smaller than 4 GiB");
        let sum = crc32fast::hash(&self.0[start + CHECKSUM_END..]);
        self.0[start..start + 4].copy_from_slice(&length.to_be_bytes());
        self.0[start + 4..start + CHECKSUM_END].copy_from_slice(&sum.to_be_bytes());
    }

    pub(super) fn record(&mut self, at: Revision, record: &KeyRecord) {
        self.push(FrameKind::Record, |body| stored::encode(at, record, body));
    }

    /// Appends a frame with an already encoded record.
    pub(super) fn encoded_record(&mut self, record: &[u8]) {
        self.push(FrameKind::Record, |body| body.extend_from_slice(record));
    }

    /// Appends a frame with as many removed revisions as fit. Returns the remaining revisions.
    pub(super) fn removed<'a>(&mut self, revisions: &'a [Revision]) -> &'a [Revision] {
        let (chunk, rest) = revisions.split_at(revisions.len().min(MAX_ITEMS_PER_FRAME));
        self.push(FrameKind::Removed, |body| {
            for at in chunk {
                body.extend_from_slice(&at.main.to_be_bytes());
                body.extend_from_slice(&at.sub.to_be_bytes());
            }
        });
        rest
    }

    pub(super) fn leases(&mut self, leases: impl IntoIterator<Item = (i64, Option<LeaseTimes>)>) {
        let mut leases = leases.into_iter().peekable();
        while leases.peek().is_some() {
            let chunk: LeaseChanges = leases.by_ref().take(MAX_ITEMS_PER_FRAME).collect();
            self.push(FrameKind::Leases, |body| body.extend(encode(&chunk)));
        }
    }

    pub(super) fn commit(&mut self, summary: &KeyspaceSummary) {
        self.push(FrameKind::Commit, |body| {
            body.extend(encode(summary));
            body.extend(summary.lease_checkpoint.into_iter().flat_map(i64::to_be_bytes));
        });
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode integers")
}

/// Reads the frames of a segment file, with configurable read-ahead.
pub(super) struct FrameReader<'a, D: Disk> {
    disk: &'a D,
    file: &'a D::File,
    /// The length of the readable part of the file, in bytes.
    length: u64,
    /// The read-ahead size in bytes.
    ahead: usize,
    /// The read buffer. It never shrinks, so that it need not be zeroed again for each read.
    block: Vec<u8>,
    /// The number of valid bytes in `block`.
    filled: usize,
    /// The file offset at which `block` begins.
    start: u64,
}

impl<'a, D: Disk> FrameReader<'a, D> {
    pub(super) fn new(disk: &'a D, file: &'a D::File, length: u64, ahead: usize) -> FrameReader<'a, D> {
        FrameReader { disk, file, length, ahead, block: Vec::new(), filled: 0, start: 0 }
    }

    /// Reads the frame at `offset`. Returns `None` if it is incomplete or corrupt.
    pub(super) fn frame(&mut self, offset: u64) -> std::io::Result<Option<ArchiveFrame<'_>>> {
        let Some(head) = self.bytes(offset, HEADER_BYTES)? else { return Ok(None) };
        let (length, rest) = head.split_first_chunk().expect("the header is complete");
        let (sum, kind) = rest.split_first_chunk().expect("the header is complete");
        let length = u32::from_be_bytes(*length) as usize;
        let sum = u32::from_be_bytes(*sum);
        let kind = match kind[0] {
            1 => FrameKind::Record,
            2 => FrameKind::Removed,
            3 => FrameKind::Leases,
            4 => FrameKind::Commit,
            _ => return Ok(None),
        };
        let checksummed = self.bytes(offset + CHECKSUM_END as u64, 1 + length)?;
        let next = offset + (HEADER_BYTES + length) as u64;
        Ok(checksummed
            .filter(|checksummed| crc32fast::hash(checksummed) == sum)
            .map(|checksummed| ArchiveFrame { kind, body: &checksummed[1..], next }))
    }

    /// Sets the read-ahead size for subsequent reads.
    pub(super) fn set_read_ahead(&mut self, bytes: usize) {
        self.ahead = bytes;
    }

    /// Returns whether the file starts with a segment's magic bytes.
    pub(super) fn has_magic(&mut self) -> std::io::Result<bool> {
        Ok(self.bytes(0, MAGIC.len())?.is_some_and(|found| found == MAGIC))
    }

    /// Returns `count` bytes at `offset`, or `None` if they extend beyond the end of the file.
    fn bytes(&mut self, offset: u64, count: usize) -> std::io::Result<Option<&[u8]>> {
        let end = offset + count as u64;
        if end > self.length {
            return Ok(None);
        }
        if offset < self.start || end > self.start + self.filled as u64 {
            let left = usize::try_from(self.length - offset).unwrap_or(usize::MAX);
            let wanted = count.max(self.ahead).min(left);
            if self.block.len() < wanted {
                self.block = vec![0; wanted];
            }
            // Invalidate the buffer first, in case the read fails.
            self.start = offset;
            self.filled = 0;
            self.filled = self.disk.read_at(self.file, &mut self.block[..wanted], offset)?;
            if self.filled < count {
                return Ok(None);
            }
        }
        let from = usize::try_from(offset - self.start).expect("the offset is within the buffer");
        Ok(Some(&self.block[from..from + count]))
    }
}
