//! Brings the v3 keyspace to disk, beside the image.
//!
//! Both follow the raft log on their own, and entries are dropped from it when both have them. So neither has to wait for the
//! other, and a start applies to each what it lacks. A member whose v3 keyspace was never written to does nothing here.

use std::sync::Arc;

use super::pause::Pause;
use crate::keyspace::v3::records::RecentRecords;
use crate::keyspace::v3::stored::LeaseChanges;
use crate::os::clock::now;
use crate::shared::SharedState;
use crate::state_machine::Machine;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::segments::{ArchiveBatch, DiskArchive, Error};

/// Keys that are looked at under one lock to remove what a compaction has made unreadable.
const PRUNED_KEYS: usize = 1000;

/// The v3 keyspace on disk, and what it lacks.
pub struct KeyspaceWriter {
    home: KeyspaceDirs,
    archive: Arc<DiskArchive>,
    /// Leases that have changed and are not written yet.
    leases: LeaseChanges,
    /// The raft index up to which the log is not needed for it.
    durable: u64,
    /// Whether it is noted that there is a keyspace.
    is_marked: bool,
    /// Before it is written again.
    pause: Pause,
}

impl KeyspaceWriter {
    /// For a member that keeps its keyspace in `archive`.
    pub fn new(home: KeyspaceDirs, archive: Arc<DiskArchive>) -> KeyspaceWriter {
        let (leases, pause) = (LeaseChanges::new(), Pause::default());
        KeyspaceWriter { home, archive, leases, durable: 0, is_marked: false, pause }
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    pub(super) fn pause(&mut self) -> &mut Pause {
        &mut self.pause
    }

    pub(super) fn has_failed(&self) -> bool {
        self.pause.has_failed()
    }

    /// Whether a write may be tried, after one that has failed.
    pub(super) fn is_due(&self) -> bool {
        self.pause.is_over(now())
    }

    /// Writes what has changed. For a checkpoint, it also makes it durable and notes how far the keyspace has come.
    pub(super) fn write(&mut self, shared: &SharedState, checkpoint: bool) -> Result<(), Error> {
        let before = self.archive.summary();
        let mut compaction = Some(shared.metrics.disk.compaction());
        let changes = loop {
            let mut machine = shared.machine.write();
            let begun = now();
            // Prunes to the end: a batch that records a compaction must list all that it has removed.
            if let Some(removed) = machine.keyspace.prune(PRUNED_KEYS) {
                if let Some(compaction) = &mut compaction {
                    compaction.step(begun, removed);
                }
                continue;
            }
            drop(compaction.take());
            let index = machine.applied.index.max(machine.keyspace_index);
            if before.is_none() && machine.keyspace.is_untouched() {
                self.durable = index;
                return Ok(());
            }
            break machine.keyspace.take_changes(index);
        };
        if !shared.log.wait() {
            // This member is about to end, and the log has what the keyspace lacks.
            return Ok(());
        }
        self.leases.extend(changes.leases);
        let (added, removed) = (&*changes.records.added, &*changes.records.removed);
        let is_same = added.is_empty()
            && removed.is_empty()
            && self.leases.is_empty()
            && before.is_some_and(|before| before.digest == changes.summary.digest);
        if !is_same || checkpoint && before.is_some_and(|before| before.index < changes.summary.index) {
            if before.is_none() {
                self.home.prepare(self.archive.dir())?;
            }
            // Or it would count twice for a moment, and a write be refused for that.
            shared.note_unwritten(0);
            self.archive.write(&ArchiveBatch {
                summary: &changes.summary,
                added,
                removed,
                leases: &self.leases,
            })?;
        }
        self.leases.clear();
        {
            let mut machine = shared.machine.write();
            machine.keyspace.records_mut().forget_written();
            shared.note_unwritten(machine.keyspace.records().unwritten_bytes());
        }
        if checkpoint {
            self.archive.sync()?;
            self.durable = changes.summary.index;
            if !self.is_marked {
                self.home.mark();
                self.is_marked = true;
            }
        }
        Ok(())
    }

    /// Frees disk space in one place, where that is worth it.
    pub(super) fn clean(&self) {
        match self.archive.clean() {
            Err(error) if !error.is_full() => {
                tracing::error!(%error, "cannot free the space of old v3 revisions; check the disk");
            }
            _ => {}
        }
    }

    /// Where the keyspace of a snapshot is to be kept: it is on disk there, but not yet the one in use. `arrived` has it,
    /// unless it was never written to.
    pub(super) fn prepare(
        &self,
        machine: &mut Machine,
        arrived: Option<&Arc<DiskArchive>>,
    ) -> Result<Arc<DiskArchive>, Error> {
        let archive = match arrived {
            Some(arrived) => Arc::clone(arrived),
            None if self.archive.summary().is_none() => Arc::clone(&self.archive),
            // A start must not find the old one beside the new state.
            None => {
                let index = machine.applied.index;
                let new = self.home.arriving(index)?;
                let summary = &machine.keyspace.summary(index);
                let (added, leases) = (&RecentRecords::new(), &LeaseChanges::new());
                new.write(&ArchiveBatch { summary, added, removed: &[], leases })?;
                new.sync()?;
                Arc::new(new)
            }
        };
        machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
        Ok(archive)
    }

    /// The image of the state has been replaced, at raft index `index`, and this is the keyspace that goes with it.
    pub(super) fn replace(&mut self, archive: Arc<DiskArchive>, index: u64) {
        if !Arc::ptr_eq(&self.archive, &archive) {
            archive.keep();
            self.archive.discard();
            self.archive = archive;
        }
        self.leases.clear();
        self.durable = index;
        self.pause.succeed();
    }
}
