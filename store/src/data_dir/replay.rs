//! Replays entries from the local Raft log, without contacting the other members.

use anyhow::Context;
use pki::identity::Revocation;
use raft::eraftpb::{Entry, EntryType};

use crate::state_machine::{Machine, Position, revocations};
use crate::storage::raft_log::LogStore;

/// The maximum size of one batch of entries read from the log.
const MAX_BATCH_BYTES: u64 = 4 << 20;

/// Calls `visit` for every entry after index `after`, up to index `last`.
pub(crate) fn for_each(
    log: &impl LogStore,
    after: u64,
    last: u64,
    mut visit: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut next = after + 1;
    while next <= last {
        for entry in log.entries(next, last + 1, MAX_BATCH_BYTES)? {
            next = entry.index + 1;
            visit(entry)?;
        }
    }
    Ok(())
}

/// Applies all log entries after the applied index of `machine`. This includes entries that this member does
/// not know to be committed, because other members may have acknowledged them. That is safe only for
/// `--force-new-cluster` and for the offline tools, and not for a normal start.
pub(crate) fn apply_all(log: &impl LogStore, machine: &mut Machine) -> anyhow::Result<()> {
    for_each(log, machine.applied.index, log.last_index(), |entry| {
        let position = Position { index: entry.index, term: entry.term };
        if entry.entry_type == EntryType::EntryNormal {
            machine.apply(position, &entry.data).with_context(|| format!("raft entry {}", entry.index))?;
        } else {
            // Skip the configuration change, because its outcome depends on the other members.
            machine.reconfigure(position, None);
        }
        Ok(())
    })
}

/// Returns the certificate revocations in `machine` and in the log entries after it. The log is included
/// because the checkpoint may be seconds old, and a member without a quorum may not learn which entries are
/// committed.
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
