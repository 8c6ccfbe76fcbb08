//! Writes the records of a snapshot to a keyspace of their own, as they arrive.

use std::sync::Arc;

use super::{ArchiveBatch, DiskArchive, Error};
use crate::keyspace::v2::Digest;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::{KeyRecord, RecentRecords, Revision};
use crate::keyspace::v3::stored::{KeyspaceSummary, LeaseChanges};

/// Bytes of keys and values that are written at once.
const BATCH_BYTES: usize = 4 << 20;

/// A keyspace that is being written.
pub struct ArchiveFiller {
    archive: DiskArchive,
    records: RecentRecords,
    /// The size of the keys and values in `records`.
    bytes: usize,
}

impl ArchiveFiller {
    /// Begins with an empty one.
    pub fn new(archive: DiskArchive) -> ArchiveFiller {
        ArchiveFiller { archive, records: RecentRecords::new(), bytes: 0 }
    }

    /// Adds a record, after all that were added before.
    ///
    /// # Errors
    /// [`Error`]; the snapshot has to be read anew.
    pub fn add(&mut self, at: Revision, record: KeyRecord) -> Result<(), Error> {
        self.bytes += record.kv.key.len() + record.kv.value.len();
        self.records.insert(at, Arc::new(record));
        if self.bytes < BATCH_BYTES {
            return Ok(());
        }
        // Index 0 marks it as incomplete for a later start.
        let unfinished = KeyspaceSummary {
            index: 0,
            revision: 0,
            compacted: 0,
            digest: Digest::default(),
            lease_checkpoint: None,
        };
        self.write(&unfinished, &LeaseChanges::new())
    }

    fn write(&mut self, summary: &KeyspaceSummary, leases: &LeaseChanges) -> Result<(), Error> {
        let added = &std::mem::take(&mut self.records);
        self.bytes = 0;
        self.archive.write(&ArchiveBatch { summary, added, removed: &[], leases })
    }

    /// Completes the archive and makes it durable. `keyspace` was built from the records, and has the entries up to raft index `index`.
    ///
    /// # Errors
    /// [`Error`]; the snapshot has to be read anew.
    pub fn finish(mut self, keyspace: &Keyspace, index: u64) -> Result<Arc<DiskArchive>, Error> {
        let leases = keyspace.leases().iter().map(|(id, lease)| (id, Some(lease.times()))).collect();
        self.write(&keyspace.summary(index), &leases)?;
        self.archive.sync()?;
        Ok(Arc::new(self.archive))
    }
}
