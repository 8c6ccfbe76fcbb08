//! Streams the v3 records of a snapshot into a new on-disk archive, in batches, as they are read. Another
//! thread writes each batch while the next one is collected.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use super::{ArchiveBatch, DiskArchive, Error, file_error};
use crate::keyspace::v2::Digest;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::{KeyRecord, RecentRecords, Revision};
use crate::keyspace::v3::stored::{KeyspaceSummary, LeaseChanges};

/// The memory of the buffered records at which a batch is written.
const BATCH_BYTES: usize = 4 << 20;

/// Builds an on-disk archive from a stream of records.
pub struct ArchiveBuilder {
    archive: Arc<DiskArchive>,
    /// The thread that writes the previous batch.
    writing: Option<JoinHandle<Result<(), Error>>>,
    records: RecentRecords,
}

impl ArchiveBuilder {
    /// Creates a builder that writes to `archive`, which must be empty.
    pub fn new(archive: DiskArchive) -> ArchiveBuilder {
        ArchiveBuilder { archive: Arc::new(archive), writing: None, records: RecentRecords::new() }
    }

    /// Adds a record. Records must be added in revision order.
    ///
    /// # Errors
    /// Returns [`Error`]; the snapshot has to be read again.
    pub fn add(&mut self, at: Revision, record: KeyRecord) -> Result<(), Error> {
        self.records.insert(at, Arc::new(record));
        if self.records.memory() < BATCH_BYTES {
            return Ok(());
        }
        // Index 0 marks the archive as incomplete, in case the member restarts before it is finished.
        let unfinished = KeyspaceSummary {
            index: 0,
            revision: 0,
            compacted: 0,
            digest: Digest::default(),
            lease_checkpoint: None,
        };
        self.start_write(unfinished, LeaseChanges::new())
    }

    fn start_write(&mut self, summary: KeyspaceSummary, leases: LeaseChanges) -> Result<(), Error> {
        self.wait_for_write()?;

        let added = std::mem::take(&mut self.records);
        let archive = Arc::clone(&self.archive);
        let write = move || {
            archive.write(&ArchiveBatch { summary: &summary, added: &added, removed: &[], leases: &leases })
        };
        self.writing = Some(thread::Builder::new().spawn(write).map_err(file_error(self.archive.dir()))?);
        Ok(())
    }

    fn wait_for_write(&mut self) -> Result<(), Error> {
        let Some(writing) = self.writing.take() else { return Ok(()) };
        writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Completes the archive and makes it durable. `keyspace` must have been built from the added records,
    /// and reflects the Raft entries up to `index`.
    ///
    /// # Errors
    /// Returns [`Error`]; the snapshot has to be read again.
    pub fn finish(mut self, keyspace: &Keyspace, index: u64) -> Result<Arc<DiskArchive>, Error> {
        let leases = keyspace.leases().iter().map(|(id, lease)| (id, Some(lease.times()))).collect();
        self.start_write(keyspace.summary(index), leases)?;
        self.wait_for_write()?;
        self.archive.sync()?;
        Ok(Arc::clone(&self.archive))
    }
}

impl Drop for ArchiveBuilder {
    /// Waits for the last write, because the caller may reuse or remove the directory next.
    fn drop(&mut self) {
        let _ = self.wait_for_write();
    }
}
