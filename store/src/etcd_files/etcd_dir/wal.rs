//! etcd's raft log: records, each with its length before it, and a checksum over all data since the beginning.

use prost::Message;

/// In the highest byte of a length: whether there is padding behind the record, and its bytes.
const IS_PADDED: u8 = 0x80;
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

pub(super) const ENTRY: i64 = 2;
pub(super) const CRC: i64 = 4;

/// An entry of the raft log (`raftpb.Entry`).
#[derive(Clone, PartialEq, Message)]
pub(super) struct WalEntry {
    /// 0 for a request; 1 and 2 for a change of the members.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// Whether a sector was never written of a record that begins at `at` in its file.
fn has_gap(at: usize, record: &[u8]) -> bool {
    let (first, rest) = record.split_at(record.len().min(SECTOR - at % SECTOR));
    std::iter::once(first).chain(rest.chunks(SECTOR)).any(|part| part.iter().all(|byte| *byte == 0))
}

/// The log, file by file.
#[derive(Default)]
pub(super) struct WalContent {
    pub(super) entries: Vec<WalEntry>,
    crc: u32,
}

impl WalContent {
    /// Reads the next file. The last one may end within a record, as etcd may have been killed while it wrote that.
    pub(super) fn read(&mut self, file: &[u8], is_last: bool) -> Result<(), &'static str> {
        let mut rest = file;
        while let Some((length, body)) = rest.split_first_chunk() {
            let mut length: [u8; 8] = *length;
            // Space ahead of use.
            if length == [0; 8] {
                return Ok(());
            }
            let [.., flags] = length;
            length[7] = 0;
            let padding = if flags & IS_PADDED == 0 { 0 } else { usize::from(flags & PADDING) };
            let bytes = usize::try_from(u64::from_le_bytes(length)).unwrap_or(usize::MAX);
            let written = body.get(..bytes);
            let record = written.and_then(|written| WalRecord::decode(written).ok());
            let Some(record) = record.filter(|record| self.check_sum(record)) else {
                let is_torn = written.is_none_or(|written| has_gap(file.len() - body.len(), written));
                return if is_last && is_torn { Ok(()) } else { Err("it is damaged") };
            };
            if record.kind == ENTRY {
                let entry =
                    WalEntry::decode(&*record.data).map_err(|_| "it has an entry that cannot be read")?;
                // Another leader's entry replaces those from its index on.
                let kept = self.entries.partition_point(|known| known.index < entry.index);
                self.entries.truncate(kept);
                self.entries.push(entry);
            }
            rest = body.get(bytes.saturating_add(padding)..).unwrap_or_default();
        }
        Ok(())
    }

    /// Whether the checksum of a record fits to all before it.
    fn check_sum(&mut self, record: &WalRecord) -> bool {
        if record.kind == CRC {
            // Begins a file.
            let fits = self.crc == 0 || self.crc == record.crc;
            self.crc = record.crc;
            return fits;
        }
        self.crc = crc32c::crc32c_append(self.crc, &record.data);
        self.crc == record.crc
    }
}
