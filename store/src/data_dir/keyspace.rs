//! Opens the v3 keyspace at startup and replays the Raft log entries that it is missing.
//!
//! The keyspace and the checkpoint, which holds the rest of the state, are written independently. The log
//! keeps the entries that either of them needs. The keyspace may therefore be behind or ahead of the
//! checkpoint, but never behind the start of the log.

use std::sync::Arc;

use anyhow::{Context, bail};
use raft::eraftpb::EntryType;

use super::replay;
use crate::consensus::raft_node::LogAlignment;
use crate::keyspace::v3::stored::UnsavedChanges;
use crate::state_machine::Machine;
use crate::state_machine::membership::ClusterApi;
use crate::storage::damage::ADVICE;
use crate::storage::raft_log::LogStore;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::segments::{self, ArchiveBatch, ArchiveTail, DiskArchive, OpenedArchive};

/// Where the replay keeps the records that it adds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Replayed {
    /// They stay in memory, and nothing is changed on disk.
    InMemory,
    /// They are written to the archive whenever they take this many bytes of memory, as in a running member.
    WrittenAt(usize),
}

/// Loads the v3 keyspace into `machine` and catches it up to the machine's applied index. `alignment`
/// describes how the log relates to the applied state.
pub(crate) fn open(
    keyspace_dirs: &KeyspaceDirs,
    log: &impl LogStore,
    alignment: LogAlignment,
    replayed: Replayed,
    machine: &mut Machine,
) -> anyhow::Result<Arc<DiskArchive>> {
    let applied = machine.applied.index;
    // Entries up to this index cannot be replayed: they are not in the log, or differ from the applied ones.
    let truncated_index = match alignment {
        LogAlignment::Continues => log.truncated().index,
        LogAlignment::NeedsReset => applied,
    };
    let archive =
        if let Some(OpenedArchive { archive, keyspace, summary, tail }) = keyspace_dirs.open(applied)? {
            check_no_gap(&archive, summary.index, truncated_index, tail.as_ref())?;
            machine.set_keyspace(keyspace, summary.index);
            archive
        } else {
            machine.keyspace_index = truncated_index;
            keyspace_dirs.initial_archive()
        };
    let archive = Arc::new(archive);
    machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
    // The log has no v3 requests until all members support v3.
    if machine.membership.api() == ClusterApi::V3 {
        catch_up(log, keyspace_dirs, &archive, replayed, machine)?;
    }
    machine.keyspace_index = machine.keyspace_index.max(applied);
    Ok(archive)
}

/// Loads the v3 keyspace into `machine` without replaying the log. The keyspace may be behind or ahead of the
/// rest of the state, so the result must only be read.
pub(crate) fn open_without_log(keyspace_dirs: &KeyspaceDirs, machine: &mut Machine) -> anyhow::Result<()> {
    if let Some(OpenedArchive { archive, keyspace, summary, .. }) =
        keyspace_dirs.open(machine.applied.index)?
    {
        machine.set_keyspace(keyspace, summary.index);
        machine.keyspace.records_mut().set_archive(Arc::new(archive) as _);
    }
    Ok(())
}

/// Checks that the log has all entries that the keyspace is missing, and logs a torn tail.
fn check_no_gap(
    archive: &DiskArchive,
    index: u64,
    truncated_index: u64,
    tail: Option<&ArchiveTail>,
) -> anyhow::Result<()> {
    let dir = archive.dir().display();
    if index < truncated_index {
        let location = tail.map(|ArchiveTail { path, offset, .. }| {
            format!("{} is damaged at byte {offset}: ", path.display())
        });
        bail!(
            "v3 keyspace in {dir}: {}it ends at raft entry {index}, and the raft log begins after entry \
             {truncated_index}: the entries in between are lost. Nothing was changed. {ADVICE}",
            location.unwrap_or_default()
        );
    }
    if let Some(ArchiveTail { path, offset, bytes }) = tail {
        tracing::warn!(
            path = %path.display(),
            offset,
            bytes,
            "the v3 keyspace ends in an incomplete batch, left by a crash during a write. Nothing is lost: \
             the raft log has it"
        );
    }
    Ok(())
}

/// Replays the entries that the keyspace lacks. After a power loss, these can be all entries since the last
/// sync, whose records need not fit into memory.
fn catch_up(
    log: &impl LogStore,
    keyspace_dirs: &KeyspaceDirs,
    archive: &DiskArchive,
    mut replayed: Replayed,
    machine: &mut Machine,
) -> anyhow::Result<()> {
    replay::for_each(log, machine.keyspace_index, machine.applied.index, |entry| {
        let data: &[u8] = if entry.entry_type == EntryType::EntryNormal { &entry.data } else { &[] };
        let caught_up = machine.catch_up(entry.index, data);
        caught_up.with_context(|| format!("raft entry {}, for the v3 keyspace", entry.index))?;
        // The running member freed the compacted history too.
        machine.keyspace.prune(usize::MAX);

        if let Replayed::WrittenAt(max_bytes) = replayed
            && machine.keyspace.records().unwritten_memory() >= max_bytes
            && let Err(error) = write_changes(keyspace_dirs, archive, machine)
        {
            // A member must be able to start on a full disk.
            tracing::warn!(%error, "cannot write the replayed v3 changes; they stay in memory for now");
            replayed = Replayed::InMemory;
        }
        Ok(())
    })
}

fn write_changes(
    keyspace_dirs: &KeyspaceDirs,
    archive: &DiskArchive,
    machine: &mut Machine,
) -> Result<(), segments::Error> {
    if archive.summary().is_none() {
        keyspace_dirs.prepare(archive.dir())?;
    }

    let UnsavedChanges { summary, records, leases } = machine.keyspace.take_changes(machine.keyspace_index);
    let batch =
        ArchiveBatch { summary: &summary, added: &records.added, removed: &records.removed, leases: &leases };
    let written = archive.write(&batch);
    match written {
        Ok(()) => machine.keyspace.records_mut().forget_written(),
        Err(_) => machine.keyspace.keep_unsaved(leases),
    }
    written
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::{CompactionRequest, PutRequest};
    use raft::eraftpb::Entry;

    use super::*;
    use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
    use crate::state_machine::Position;
    use crate::state_machine::membership::Membership;
    use crate::storage::raft_log::mem::MemLog;
    use crate::wire::command::{Command, CommandWithId, RequestId};

    fn entry(index: u64) -> Entry {
        let number = index.cast_signed();
        let op = match index % 10 {
            0 => V3Op::Compact(CompactionRequest { revision: number / 2, physical: false }),
            1 => V3Op::GrantLease(GrantLease { id: number, ttl_s: 60 }),
            key => {
                let key = key.to_string().into();
                V3Op::Put(PutRequest { key, value: vec![7; 1000].into(), ..PutRequest::default() })
            }
        };
        let command = Command::V3(Box::new(V3Request::internal(0, op)));
        let data = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        Entry { index, term: 1, data: data.into(), ..Entry::default() }
    }

    #[test]
    fn a_long_replay_is_written_as_it_goes_and_opens_again() {
        const MAX_BYTES: usize = 10_000;
        let dir = tempfile::tempdir().unwrap();
        let dirs = KeyspaceDirs::new(dir.path());
        let mut log = MemLog::new(Position::default());
        log.append((1..=200).map(entry).collect(), None, true).unwrap();

        let replay = |replayed: Replayed| {
            let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
            machine.applied = Position { index: 200, term: 1 };
            let archive = match dirs.open(200).unwrap() {
                Some(OpenedArchive { archive, keyspace, summary, .. }) => {
                    machine.set_keyspace(keyspace, summary.index);
                    Arc::new(archive)
                }
                None => Arc::new(dirs.initial_archive()),
            };
            machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
            catch_up(&log, &dirs, &archive, replayed, &mut machine).unwrap();
            let keyspace = machine.keyspace;
            let changes = keyspace.changes_since(keyspace.compacted(), usize::MAX).unwrap();
            (keyspace.records().unwritten_memory(), (keyspace.digest(), changes))
        };

        let (memory, expected) = replay(Replayed::InMemory);
        assert!(memory > MAX_BYTES);
        assert!(dirs.open(200).unwrap().is_none());
        for replayed in [Replayed::WrittenAt(MAX_BYTES), Replayed::InMemory] {
            let (memory, state) = replay(replayed);
            assert!(memory < MAX_BYTES, "{replayed:?}");
            assert!(state == expected, "{replayed:?}");
        }
    }
}
