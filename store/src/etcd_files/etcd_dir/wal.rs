//! The format of etcd's write-ahead log (WAL), which holds its Raft entries. The log is a sequence of
//! length-prefixed records, each with a running checksum over all data since the start of the log.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use prost::Message;

use super::ConfState;

/// The bit in the top byte of a length field which indicates that padding follows the record.
const IS_PADDED: u8 = 0x80;
/// The mask for the padding's length in the top byte of a length field.
const PADDING: u8 = 7;

/// A record (`walpb.Record`).
#[derive(Clone, PartialEq, Message)]
pub(super) struct WalRecord {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) data: Vec<u8>,
}

// The values of `WalRecord::kind`.
pub(super) const IDENTITY: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const HARD_STATE: i64 = 3;
pub(super) const CRC: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;

/// The member that has written the log (`etcdserverpb.Metadata`).
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct WalIdentity {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster: u64,
}

/// The relevant fields of `raftpb.HardState`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct WalHardState {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    /// The highest index that the member knew to be committed.
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

/// The position of a snapshot (`walpb.Snapshot`).
#[derive(Clone, PartialEq, Message)]
pub(super) struct WalSnapshot {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    /// etcd has written it since 3.5.
    #[prost(message, optional, tag = "3")]
    pub(super) members: Option<ConfState>,
}

/// An entry of the raft log (`raftpb.Entry`).
#[derive(Clone, PartialEq, Message)]
pub(super) struct WalEntry {
    /// 0 for a request; 1 and 2 for a membership change.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

/// The field that only a request of the v2 API has, with or without the wrapper `InternalRaftRequest`.
#[derive(Clone, PartialEq, Message)]
struct V2Field {
    #[prost(bytes = "bytes", optional, tag = "2")]
    field: Option<Bytes>,
}

impl WalEntry {
    fn is_v3_request(&self) -> bool {
        self.kind == 0 && V2Field::decode(&*self.data).is_ok_and(|request| request.field.is_none())
    }
}

impl WalRecord {
    /// Returns the record as it is in a file: its length, and its bytes padded to a multiple of eight.
    pub(super) fn framed(&self) -> Vec<u8> {
        let mut body = self.encode_to_vec();
        let mut length = (body.len() as u64).to_le_bytes();
        let padding = length[0].wrapping_neg() & PADDING;
        if padding > 0 {
            length[7] = IS_PADDED | padding;
        }
        body.resize(body.len() + usize::from(padding), 0);
        [&length[..], &body].concat()
    }
}

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// Returns whether a record that starts at file offset `at` has an all-zero sector, which indicates a torn
/// write.
fn has_unwritten_sector(at: usize, record: &[u8]) -> bool {
    let (first, rest) = record.split_at(record.len().min(SECTOR - at % SECTOR));
    std::iter::once(first).chain(rest.chunks(SECTOR)).any(|part| part.iter().all(|byte| *byte == 0))
}

/// Replaces the contents of `buffer` with the next `count` bytes, or with fewer at the end of the file.
fn read_next(file: &mut impl Read, count: usize, buffer: &mut Vec<u8>) -> Result<(), &'static str> {
    buffer.clear();
    file.take(count as u64).read_to_end(buffer).map(drop).map_err(|_| "the disk fails to read it")
}

/// The records and the running checksum of the WAL files that were read so far.
#[derive(Default)]
pub(super) struct WalContent {
    pub(super) identity: WalIdentity,
    pub(super) hard_state: WalHardState,
    pub(super) entries: Vec<WalEntry>,
    /// The checksum of each entry's data, by index.
    pub(super) checksums: BTreeMap<u64, u32>,
    /// The v3 requests up to this index are kept without their data. They are most of a log.
    skipped_v3: u64,
    snapshots: Vec<WalSnapshot>,
    crc: u32,
}

impl WalContent {
    /// Creates a reader that needs only the v3 requests after `index`.
    pub(super) fn with_v3_after(index: u64) -> Self {
        Self { skipped_v3: index, ..Self::default() }
    }

    /// Returns the last snapshot. As in etcd, one beyond the commit index does not count.
    pub(super) fn last_snapshot(&self) -> Option<&WalSnapshot> {
        self.snapshots.iter().rfind(|snapshot| (1..=self.hard_state.commit).contains(&snapshot.index))
    }

    /// Reads the next file. The last file may end in a torn record, because etcd may have been killed while
    /// writing it.
    pub(super) fn read(&mut self, mut file: impl Read, is_last: bool) -> Result<(), &'static str> {
        let mut body = Vec::new();
        let mut offset = 0;
        loop {
            read_next(&mut file, 8, &mut body)?;
            let Ok(mut length) = <[u8; 8]>::try_from(&body[..]) else { return Ok(()) };
            offset += length.len();
            // A zero length marks the start of preallocated space.
            if length == [0; 8] {
                return Ok(());
            }
            let [.., flags] = length;
            length[7] = 0;
            let padding = if flags & IS_PADDED == 0 { 0 } else { usize::from(flags & PADDING) };
            let bytes = usize::try_from(u64::from_le_bytes(length)).unwrap_or(usize::MAX);
            read_next(&mut file, bytes.saturating_add(padding), &mut body)?;
            let written = body.get(..bytes);
            let record = written.and_then(|written| WalRecord::decode(written).ok());
            let Some(record) = record.filter(|record| self.verify_checksum(record)) else {
                let is_torn = written.is_none_or(|written| has_unwritten_sector(offset, written));
                return if is_last && is_torn { Ok(()) } else { Err("it is damaged") };
            };
            self.add(&record).map_err(|_| "it has a record that cannot be read")?;
            offset += body.len();
        }
    }

    fn add(&mut self, record: &WalRecord) -> Result<(), prost::DecodeError> {
        match record.kind {
            IDENTITY => self.identity = WalIdentity::decode(&*record.data)?,
            HARD_STATE => self.hard_state = WalHardState::decode(&*record.data)?,
            SNAPSHOT => self.snapshots.push(WalSnapshot::decode(&*record.data)?),
            ENTRY => self.append(WalEntry::decode(&*record.data)?),
            _ => {}
        }
        Ok(())
    }

    /// Appends an entry. One from a later leader replaces all entries with the same or a higher index.
    pub(super) fn append(&mut self, mut entry: WalEntry) {
        self.checksums.insert(entry.index, crc32c::crc32c(&entry.data));
        if entry.index <= self.skipped_v3 && entry.is_v3_request() {
            entry.data = Vec::new();
        }

        let kept = self.entries.partition_point(|known| known.index < entry.index);
        self.entries.truncate(kept);
        self.entries.push(entry);
    }

    /// Updates the running checksum with a record, and returns whether it matches the record's checksum.
    fn verify_checksum(&mut self, record: &WalRecord) -> bool {
        if record.kind == CRC {
            // A CRC record starts each file and carries the checksum over from the previous file.
            let is_valid = self.crc == 0 || self.crc == record.crc;
            self.crc = record.crc;
            return is_valid;
        }
        self.crc = crc32c::crc32c_append(self.crc, &record.data);
        self.crc == record.crc
    }
}
