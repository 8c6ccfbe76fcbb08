//! Reads the entries of the raft log at a start, without the other members.

use anyhow::Context;
use pki::identity::Revocation;
use raft::eraftpb::{Entry, EntryType};

use crate::state_machine::{Machine, Position, revocations};
use crate::storage::raft_log::LogStore;

/// Bytes of entries that are read at once.
const ENTRIES_BYTES: u64 = 4 << 20;

/// Calls `take` for every entry after index `after`, up to index `last`.
pub(crate) fn for_each(
    log: &impl LogStore,
    after: u64,
    last: u64,
    mut take: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut next = after + 1;
    while next <= last {
        for entry in log.entries(next, last + 1, ENTRIES_BYTES)? {
            next = entry.index + 1;
            take(entry)?;
        }
    }
    Ok(())
}

/// Applies all that the log holds after the state of `machine`, also what this member never heard to be committed: others may
/// have acknowledged it.
pub(crate) fn everything(log: &impl LogStore, machine: &mut Machine) -> anyhow::Result<()> {
    for_each(log, machine.applied.index, log.last_index(), |entry| {
        let position = Position { index: entry.index, term: entry.term };
        if entry.entry_type == EntryType::EntryNormal {
            machine.apply(position, &entry.data).with_context(|| format!("raft entry {}", entry.index))?;
        } else {
            // What it leads to depends on the others.
            machine.reconfigure(position, None);
        }
        Ok(())
    })
}

/// The revocations in the state of `machine`, and in the log after it. The state on disk may be seconds old, and a member that
/// finds no majority may not learn what is committed.
pub(crate) fn all_revocations(log: &impl LogStore, machine: &Machine) -> anyhow::Result<Vec<Revocation>> {
    let mut all = revocations::in_tree(&machine.tree);
    for_each(log, machine.applied.index, log.last_index(), |entry| {
        if entry.entry_type == EntryType::EntryNormal {
            all.extend(revocations::in_entry(&entry.data));
        }
        Ok(())
    })?;
    Ok(all)
}
