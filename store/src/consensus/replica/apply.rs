//! Applies committed entries, and decides when the checkpoint (the applied state on disk) must be written and
//! synced.
//!
//! Writing changes to the checkpoint frees memory. A checkpoint sync makes them durable, so that the raft log
//! can be compacted. The apply thread calls this module, which performs no I/O.

use raft::eraftpb::{Entry, EntryType};

use super::compaction::{CHECKPOINT_BYTES, entry_bytes};
use crate::state_machine::voters::Voters;
use crate::state_machine::{Applied, ApplyError, Machine, Position};

/// The memory use of changed v2 paths that triggers a checkpoint write. At twice this amount, applying waits
/// for the write.
const MAX_DIRTY_BYTES: u64 = 8 << 20;
/// The memory use of new v3 records that triggers a checkpoint write. After the write, the kernel's page
/// cache holds them.
const MAX_RECENT_MEMORY: usize = 1 << 20;

/// A committed entry that cannot be applied. The member must stop, because skipping the entry would
/// make its state differ from that of the others.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("raft entry {index} of term {term}: {source}")]
pub struct EntryError {
    /// The index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
    /// Why it cannot be applied.
    #[source]
    pub source: ApplyError,
}

/// How urgently a write to disk is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Due {
    /// Nothing has to be written yet.
    #[default]
    No,
    /// A write should start, but more entries can be applied while it runs.
    Soon,
    /// No more entries may be applied before the write.
    Now,
}

impl Due {
    fn from_thresholds(value: u64, soon: u64, now: u64) -> Due {
        if value >= now {
            Due::Now
        } else if value >= soon {
            Due::Soon
        } else {
            Due::No
        }
    }
}

/// Returns how urgently the changes in memory must be written to the checkpoint. Applying waits for the write
/// once the unwritten v3 records take `max_unwritten` bytes of memory.
pub fn checkpoint_write_due(machine: &Machine, max_unwritten: usize) -> Due {
    let paths =
        Due::from_thresholds(machine.tree.dirty().bytes() as u64, MAX_DIRTY_BYTES, 2 * MAX_DIRTY_BYTES);
    let records = machine.keyspace.records();
    if records.unwritten_memory() >= max_unwritten {
        Due::Now
    } else if records.recent_memory() >= MAX_RECENT_MEMORY {
        paths.max(Due::Soon)
    } else {
        paths
    }
}

/// Applies entries, and decides when a checkpoint sync is due.
#[derive(Debug)]
pub struct EntryApplier {
    snapshot_count: u64,
    /// The applied index at the last checkpoint sync.
    checkpoint: u64,
    /// The size of the entries that were applied since the last checkpoint sync.
    bytes: u64,
}

impl EntryApplier {
    /// Creates an applier for a member whose checkpoint holds the state at index `checkpoint`. A checkpoint
    /// sync is due every `snapshot_count` entries, or every [`CHECKPOINT_BYTES`] of entries if that comes
    /// first.
    pub fn new(snapshot_count: u64, checkpoint: u64) -> EntryApplier {
        EntryApplier { snapshot_count, checkpoint, bytes: 0 }
    }

    /// Also counts the entries after index `checkpoint` that the log holds at startup, whose size is `bytes`.
    /// Otherwise a member that restarts often would never reach the next checkpoint sync.
    #[must_use]
    pub fn with_existing_log(self, (checkpoint, bytes): (u64, u64)) -> EntryApplier {
        EntryApplier { checkpoint: checkpoint.min(self.checkpoint), bytes, ..self }
    }

    /// Applies the next committed entry. Returns `None` if it holds no command.
    ///
    /// # Errors
    /// Returns [`EntryError`]; the member must stop.
    pub fn apply(&mut self, machine: &mut Machine, entry: &Entry) -> Result<Option<Applied>, EntryError> {
        let &Entry { index, term, .. } = entry;
        let position = Position { index, term };
        if entry.entry_type != EntryType::EntryNormal {
            return Ok(Some(machine.reconfigure(position, Voters::decode(&entry.context))));
        }
        self.bytes += entry_bytes(&entry.data);
        machine.apply(position, &entry.data).map_err(|source| EntryError { index, term, source })
    }

    /// Returns how urgently the checkpoint must be synced, so that the log can be compacted: see
    /// [`EntryApplier::record_checkpoint_sync`].
    pub fn checkpoint_sync_due(&self, machine: &Machine) -> Due {
        // Only the byte limit blocks applying, because the size of the entries fills the disk, not their
        // number.
        let entries =
            Due::from_thresholds(machine.applied.index, self.checkpoint + self.snapshot_count, u64::MAX);
        entries.max(Due::from_thresholds(self.bytes, CHECKPOINT_BYTES, CHECKPOINT_BYTES))
    }

    /// Records a checkpoint sync at `index`, and restarts the count towards the next one.
    pub fn record_checkpoint_sync(&mut self, index: u64) {
        self.checkpoint = index;
        self.bytes = 0;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::state_machine::membership::{Member, Membership};

    /// Applies entries with values of `bytes` bytes until a checkpoint sync is due; returns how many entries
    /// that took.
    fn until_checkpoint(mut applier: EntryApplier, bytes: usize) -> u64 {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let data = command(bytes);
        for count in 1.. {
            let index = machine.applied.index + 1;
            let entry = Entry { index, term: 1, data: data.clone().into(), ..Entry::default() };
            applier.apply(&mut machine, &entry).unwrap();
            if applier.checkpoint_sync_due(&machine) != Due::No {
                return count;
            }
        }
        unreachable!("the loop ends only by returning")
    }

    fn command(bytes: usize) -> Vec<u8> {
        use crate::keyspace::v2::TreeOp;
        use crate::wire::command::{Command, CommandWithId, RequestId};
        let path = "/1/k".to_owned();
        let value = "v".repeat(bytes);
        let op = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
        CommandWithId { id: RequestId { member: 2, number: 1 }, command: Command::V2(op) }.encode()
    }

    #[test]
    fn checkpoint_sync_is_due_after_enough_entries_or_bytes() {
        let applier = || EntryApplier::new(500, 1);
        assert_eq!(until_checkpoint(applier(), 10), 500);
        let large = until_checkpoint(applier(), 1 << 20);
        assert_eq!(large, CHECKPOINT_BYTES.div_ceil(entry_bytes(&command(1 << 20))));
    }

    #[test]
    fn small_v3_records_are_written_before_they_take_much_memory() {
        use etcd_proto::etcdserverpb::PutRequest;

        use crate::keyspace::v3::request::{V3Op, V3Request};
        use crate::wire::command::{Command, CommandWithId, RequestId};
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let put = V3Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        let command = Command::V3(Box::new(V3Request::internal(0, put)));
        let data = CommandWithId { id: RequestId { member: 2, number: 1 }, command }.encode();
        let is_due = (0..20_000).any(|_| {
            machine.apply(Position { index: machine.applied.index + 1, term: 1 }, &data).unwrap();
            checkpoint_write_due(&machine, usize::MAX) == Due::Soon
        });
        assert!(is_due);
        machine.keyspace.records_mut().take_unwritten();
        assert_eq!(
            checkpoint_write_due(&machine, usize::MAX),
            Due::No,
            "records that are being written must not trigger another write"
        );
        assert_eq!(checkpoint_write_due(&machine, MAX_RECENT_MEMORY), Due::Now, "they still take memory");
    }

    #[test]
    fn existing_log_entries_count_towards_the_next_checkpoint_sync() {
        assert_eq!(until_checkpoint(EntryApplier::new(500, 1).with_existing_log((0, 0)), 10), 499);
        assert_eq!(
            until_checkpoint(EntryApplier::new(500, 1).with_existing_log((1, CHECKPOINT_BYTES)), 10),
            1
        );
    }
}
