//! The part of the checkpoint thread that writes the v3 keyspace to its segment files.
//!
//! The keyspace and the checkpoint follow the Raft log independently, and log entries are dropped only once
//! both contain them. Neither has to wait for the other, because startup replays the missing entries into
//! each. Nothing is written for a v3 keyspace that was never used.

use std::sync::Arc;
use std::time::Instant;

use super::Backoff;
use crate::keyspace::v3::records::RecentRecords;
use crate::keyspace::v3::stored::LeaseChanges;
use crate::os::clock::now;
use crate::os::host_memory;
use crate::shared::SharedState;
use crate::shared::limits::MAX_HISTORY_HOLD;
use crate::state_machine::Machine;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::segments::{ArchiveBatch, DiskArchive, Error};

/// The number of keys that are pruned under one lock acquisition after a compaction.
const PRUNE_BATCH_KEYS: usize = 1000;

/// Writes the changes of the v3 keyspace to its on-disk archive.
pub struct KeyspaceWriter {
    dirs: KeyspaceDirs,
    archive: Arc<DiskArchive>,
    /// The v3 leases whose changes have not been written yet.
    leases: LeaseChanges,
    /// The Raft index up to which the keyspace is durable and no longer needs the log.
    durable: u64,
    /// Whether the marker file, which records that a keyspace exists, has been written.
    is_marked: bool,
    /// The back-off after a failed write.
    backoff: Backoff,
    /// The size limit of the keyspace on disk, in bytes.
    quota: Option<u64>,
    /// The revision at which responses hold up the pruning, and since when they have done so.
    held: Option<(i64, Instant)>,
}

impl KeyspaceWriter {
    /// Creates a writer for the keyspace that is stored in `archive`.
    pub fn new(dirs: KeyspaceDirs, archive: Arc<DiskArchive>) -> KeyspaceWriter {
        let leases = LeaseChanges::new();
        let backoff = Backoff::default();
        KeyspaceWriter {
            dirs,
            archive,
            leases,
            durable: 0,
            is_marked: false,
            backoff,
            quota: None,
            held: None,
        }
    }

    /// Makes the writer collect garbage before that uses up `quota` (in bytes).
    #[must_use]
    pub fn with_quota(self, quota: Option<u64>) -> KeyspaceWriter {
        KeyspaceWriter { quota, ..self }
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    pub(super) fn backoff(&mut self) -> &mut Backoff {
        &mut self.backoff
    }

    pub(super) fn has_failed(&self) -> bool {
        self.backoff.has_failed()
    }

    /// Returns whether a write may be attempted, which is the case unless a back-off is in progress.
    pub(super) fn is_due(&self) -> bool {
        self.backoff.has_elapsed(now())
    }

    /// Writes the pending changes. If `sync` is set, also records the applied index on disk and makes
    /// everything durable.
    pub(super) fn write(&mut self, shared: &SharedState, sync: bool) -> Result<(), Error> {
        let before = self.archive.summary();
        let mut compaction = Some(shared.metrics.disk.compaction());
        self.limit_history_hold(shared);
        let changes = loop {
            let mut machine = shared.machine.write();
            let begun = now();
            if let Some(removed) = machine.keyspace.prune(PRUNE_BATCH_KEYS) {
                if let Some(compaction) = &mut compaction {
                    compaction.step(begun, removed);
                }
                // Otherwise this thread would take the lock again before a waiting request has woken up.
                parking_lot::RwLockWriteGuard::unlock_fair(machine);
                continue;
            }
            drop(compaction.take());
            shared.memory.update(shared.member_id, &machine);
            let index = machine.applied.index.max(machine.keyspace_index);
            if before.is_none() && machine.keyspace.is_untouched() {
                self.durable = index;
                return Ok(());
            }
            break machine.keyspace.take_changes(index);
        };
        if !shared.log.wait() {
            // The member is shutting down. The next start replays the missing entries from the log.
            return Ok(());
        }
        self.leases.extend(changes.leases);
        let added = &*changes.records.added;
        let removed = &*changes.records.removed;
        let is_unchanged = added.is_empty()
            && removed.is_empty()
            && self.leases.is_empty()
            && before.is_some_and(|before| before.digest == changes.summary.digest);
        if !is_unchanged || sync && before.is_some_and(|before| before.index < changes.summary.index) {
            if before.is_none() {
                self.dirs.prepare(self.archive.dir())?;
            }
            // Reset the counter first, or these bytes are briefly counted twice, which could cause a write to
            // be rejected.
            shared.set_unwritten_bytes(0);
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
            shared.set_unwritten_bytes(machine.keyspace.records().unwritten_bytes());
        }
        if sync {
            self.archive.sync()?;
            self.durable = changes.summary.index;
            if !self.is_marked {
                self.dirs.write_marker();
                self.is_marked = true;
            }
        }
        Ok(())
    }

    /// Stops waiting for the responses that hold compacted history, if they take too long or its space is
    /// needed.
    fn limit_history_hold(&mut self, shared: &SharedState) {
        let Some(revision) = shared.machine.read().keyspace.history_held_at() else {
            self.held = None;
            return;
        };
        let since = match self.held {
            Some((held_at, since)) if held_at == revision => since,
            _ => now(),
        };
        self.held = Some((revision, since));

        if shared.memory.is_full() || shared.disk.needs_space() || now() - since >= MAX_HISTORY_HOLD {
            shared.machine.write().keyspace.release_history();
        }
    }

    /// Runs one step of garbage collection, if any segments qualify.
    pub(super) fn collect_garbage(&self) {
        let mut collected = self.archive.collect_garbage();
        if let (Ok(false), Some(quota)) = (&collected, self.quota) {
            collected = self.archive.collect_garbage_for_quota(quota);
        }
        if let Ok(false) = collected {
            collected = self.archive.collect_garbage_for_memory(host_memory::data_limit() / 16);
        }

        match collected {
            Err(error) if !error.is_full() => {
                tracing::error!(%error, "cannot free the space of old v3 revisions; check the disk");
            }
            _ => {}
        }
    }

    /// Attaches an on-disk archive to `machine`, which was received as a snapshot, and returns it. The
    /// archive does not replace the current one yet. `received` is the snapshot's archive, or `None` if its
    /// v3 keyspace was never used.
    pub(super) fn prepare(
        &self,
        machine: &mut Machine,
        received: Option<&Arc<DiskArchive>>,
    ) -> Result<Arc<DiskArchive>, Error> {
        let archive = match received {
            Some(received) => Arc::clone(received),
            None if self.archive.summary().is_none() => Arc::clone(&self.archive),
            // Write an empty archive, so that a restart does not pair the old keyspace with the new state.
            None => {
                let index = machine.applied.index;
                let new = self.dirs.archive_for_snapshot(index)?;
                let summary = &machine.keyspace.summary(index);
                let added = &RecentRecords::new();
                let leases = &LeaseChanges::new();
                new.write(&ArchiveBatch { summary, added, removed: &[], leases })?;
                new.sync()?;
                Arc::new(new)
            }
        };
        machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
        Ok(archive)
    }

    /// Switches to `archive` after the checkpoint was replaced with the snapshot at Raft index `index`.
    pub(super) fn replace(&mut self, archive: Arc<DiskArchive>, index: u64) {
        if !Arc::ptr_eq(&self.archive, &archive) {
            archive.keep();
            self.archive.discard();
            self.archive = archive;
        }
        self.leases.clear();
        self.durable = index;
        self.backoff.reset();
    }
}
