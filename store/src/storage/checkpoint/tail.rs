//! Classifies the data after the last complete record of the checkpoint's changes file as a torn write or as
//! corruption. This module performs no I/O.
//!
//! Records are not synced individually, so a power loss may leave any subset of those written since the last
//! sync, even a complete record after an incomplete one. The classification is therefore used only in
//! messages. Whether data is lost depends on the Raft log, which holds the unsynced changes: see
//! [`crate::consensus::raft_node::check_log`].

use std::fmt;

use super::record::{HEADER_BYTES, decode_first};
use crate::state_machine::Position;

/// The search for records after a damaged one reads at most this many bytes for each byte of the file.
const SEARCH_FACTOR: usize = 4;

/// The incomplete or damaged data after the last complete record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChangesTail {
    /// The file offset at which the tail begins.
    pub(super) offset: usize,
    /// The length of the tail in bytes.
    pub(super) bytes: usize,
    /// The file offset of an intact record within the tail that is not older than the last record before the
    /// tail.
    pub(super) next: Option<usize>,
}

impl ChangesTail {
    /// Examines `rest`, the data from `offset` on, which is the end of the last complete record. `applied` is
    /// that record's log position. Returns `None` if no data follows.
    pub(super) fn find(rest: &[u8], offset: usize, applied: Position) -> Option<ChangesTail> {
        if rest.is_empty() {
            return None;
        }
        let is_later_record = |at: &usize| {
            rest.get(*at..)
                .and_then(decode_first)
                .is_some_and(|(record, _)| record.applied.index >= applied.index)
        };
        // First try the offset that the damaged record's length field points to, and then search.
        let from_header = body_length(rest).map(|length| HEADER_BYTES + length).filter(is_later_record);
        let next = from_header.or_else(|| search(rest, applied).find(is_later_record)).map(|at| offset + at);
        Some(ChangesTail { offset, bytes: rest.len(), next })
    }
}

impl fmt::Display for ChangesTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.next {
            Some(next) => {
                write!(
                    f,
                    "the record at byte {} is damaged, an intact record follows at byte {next}",
                    self.offset
                )
            }
            None => {
                write!(f, "the {} bytes from byte {} on are an incomplete record", self.bytes, self.offset)
            }
        }
    }
}

/// Returns the body length from a record's header, if the body fits into `bytes`.
fn body_length(bytes: &[u8]) -> Option<usize> {
    let length = usize::try_from(u32::from_be_bytes(*bytes.first_chunk()?)).ok()?;
    (length <= bytes.len().checked_sub(HEADER_BYTES)?).then_some(length)
}

/// Returns the offsets at which a record may begin: the length must fit, and the log position in the body
/// must not be before `applied`.
fn search(bytes: &[u8], applied: Position) -> impl Iterator<Item = usize> {
    let mut budget = bytes.len().saturating_mul(SEARCH_FACTOR);
    (1..bytes.len()).filter(move |&at| {
        let Some(length) = body_length(&bytes[at..]) else { return false };
        let body = &bytes[at + HEADER_BYTES..][..length];
        let position = postcard::take_from_bytes::<Position>(body);
        let is_candidate =
            position.is_ok_and(|(position, _)| position.index >= applied.index && length <= budget);
        budget -= if is_candidate { length } else { 0 };
        is_candidate
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::path::Path;

    use super::super::changes::ChangesFile;
    use super::*;
    use crate::keyspace::v2::TreeOp;
    use crate::state_machine::Machine;
    use crate::state_machine::membership::{Member, Membership};
    use crate::storage::checkpoint::Delta;

    /// Appends a record and returns the offset at which it ends.
    fn push(changes: &mut ChangesFile, machine: &mut Machine, value_bytes: usize) -> usize {
        let since = machine.tree.index();
        let path = "/1/k".to_owned();
        let value = "v".repeat(value_bytes);
        machine
            .tree
            .apply(&TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false })
            .unwrap();
        machine.applied.index += 1000;
        changes.push(&Delta::take(machine, since), u64::MAX).unwrap();
        usize::try_from(changes.length()).unwrap()
    }

    fn machine() -> Machine {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        Machine::bootstrap(Membership::bootstrap(vec![member]))
    }

    fn tail(path: &Path) -> Option<ChangesTail> {
        ChangesFile::open(path).unwrap().tail().map(|(_, tail)| tail)
    }

    #[test]
    fn damage_is_distinguished_from_a_torn_tail_and_both_stay_until_the_next_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("changes-1");
        ChangesFile::create(&path).unwrap();
        let mut changes = ChangesFile::open(&path).unwrap();
        let mut machine = machine();
        let ends = [10, 300, 20].map(|bytes| push(&mut changes, &mut machine, bytes));
        let intact = std::fs::read(&path).unwrap();
        assert_eq!((tail(&path), intact.len()), (None, ends[2]));
        for cut in [ends[1] + 1, ends[1] + 30, ends[2] - 1] {
            std::fs::write(&path, &intact[..cut]).unwrap();
            let torn = ChangesTail { offset: ends[1], bytes: cut - ends[1], next: None };
            assert_eq!(tail(&path), Some(torn), "cut at {cut}");
        }
        // Corrupt the second record's length, checksum or body. The third record must still be found.
        for at in [ends[0], ends[0] + 3, ends[0] + 10, ends[0] + 40, ends[1] - 1] {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x10;
            std::fs::write(&path, &damaged).unwrap();
            let expected = ChangesTail { offset: ends[0], bytes: ends[2] - ends[0], next: Some(ends[1]) };
            assert_eq!(tail(&path), Some(expected), "byte {at}");
            assert!(std::fs::read(&path).unwrap() == damaged, "opening has changed the file");
        }
        let mut changes = ChangesFile::open(&path).unwrap();
        let end = push(&mut changes, &mut machine, 5);
        assert_eq!((changes.read().unwrap().map(Result::unwrap).count(), tail(&path)), (2, None));
        assert_eq!(std::fs::metadata(&path).unwrap().len(), end as u64);
    }

    #[test]
    fn the_search_is_limited() {
        // Every fourth byte looks like the start of a record that spans half of the file.
        let bytes = (1_u32 << 19).to_be_bytes().repeat(1 << 18);
        let mut checked = 0;
        for at in search(&bytes, Position::default()) {
            checked += body_length(&bytes[at..]).unwrap();
        }
        assert!(checked > bytes.len() && checked <= SEARCH_FACTOR * bytes.len(), "{checked}");
    }
}
