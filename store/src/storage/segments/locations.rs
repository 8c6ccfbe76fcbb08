//! The file offsets of the records in one segment of the v3 keyspace, sorted by revision. This module
//! performs no I/O.
//!
//! Readers hold a clone of the list while records are appended. The list consists of shared blocks, so that
//! an append copies only the last block.

use std::ops::Index;
use std::sync::Arc;

use crate::keyspace::v3::history::LOCATION_BYTES;
use crate::keyspace::v3::records::Revision;

/// The number of locations in every block except the last.
const BLOCK_LEN: usize = 4096;

/// The location of a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordLocation {
    main: i64,
    sub: u32,
    /// The lower half of the file offset. The segment has the rest.
    pub(super) offset: u32,
}

const _: () = assert!(size_of::<RecordLocation>() == LOCATION_BYTES);

impl RecordLocation {
    pub(super) fn new(at: Revision, offset: u32) -> RecordLocation {
        RecordLocation { main: at.main, sub: at.sub, offset }
    }

    pub(super) fn revision(self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }
}

/// A sorted list of record locations, stored in non-empty blocks.
#[derive(Debug, Clone, Default)]
pub(super) struct Locations(Vec<Arc<[RecordLocation]>>);

impl Locations {
    pub(super) fn len(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * BLOCK_LEN + last.len())
    }

    pub(super) fn get(&self, index: usize) -> Option<&RecordLocation> {
        self.0.get(index / BLOCK_LEN)?.get(index % BLOCK_LEN)
    }

    /// Appends locations to the list.
    pub(super) fn extend(&mut self, mut added: &[RecordLocation]) {
        if let Some(last) = self.0.last_mut().filter(|last| last.len() < BLOCK_LEN) {
            let (fitting, rest) = added.split_at(added.len().min(BLOCK_LEN - last.len()));
            *last = last.iter().chain(fitting).copied().collect();
            added = rest;
        }
        self.0.extend(added.chunks(BLOCK_LEN).map(Arc::from));
    }

    /// Returns the number of records whose revision is lower than `at`.
    pub(super) fn count_before(&self, at: Revision) -> usize {
        let Some(block) = self.0.partition_point(|block| block[0].revision() < at).checked_sub(1) else {
            return 0;
        };
        block * BLOCK_LEN + self.0[block].partition_point(|location| location.revision() < at)
    }
}

impl Index<usize> for Locations {
    type Output = RecordLocation;

    fn index(&self, index: usize) -> &RecordLocation {
        &self.0[index / BLOCK_LEN][index % BLOCK_LEN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_found_across_blocks_however_they_were_added() {
        let at = |main| Revision { main, sub: 0 };
        let count = 2 * BLOCK_LEN + 5;
        let all: Vec<_> = (1..).take(count).map(|main| RecordLocation::new(at(2 * main), 0)).collect();
        for size in [100, BLOCK_LEN, BLOCK_LEN + 1, count] {
            let mut list = Locations::default();
            assert_eq!((list.len(), list.count_before(at(9))), (0, 0));
            all.chunks(size).for_each(|added| list.extend(added));
            assert!(list.len() == count && list.get(count).is_none());
            for (number, location) in all.iter().enumerate() {
                assert_eq!(
                    (list[number].revision(), list.count_before(location.revision())),
                    (location.revision(), number)
                );
                assert_eq!(list.count_before(at(location.main + 1)), number + 1);
            }
        }
    }
}
