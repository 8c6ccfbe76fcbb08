//! Opens the v3 keyspace at a start, and applies to it what it lacks from the raft log.
//!
//! The keyspace and the image of the rest are written apart from each other, and the log is kept for both. So the keyspace
//! may be behind the image or ahead of it, but never behind the beginning of the log.

use std::sync::Arc;

use anyhow::{Context, bail};
use raft::eraftpb::EntryType;

use super::replay;
use crate::consensus::raft_node::Fit;
use crate::state_machine::Machine;
use crate::state_machine::membership::ClusterApi;
use crate::storage::damage::ADVICE;
use crate::storage::raft_log::LogStore;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::segments::{ArchiveTail, DiskArchive, OpenedArchive};

/// Gives `machine` its v3 keyspace, up to where it stands itself. `fit` says how the log goes with it. Changes nothing on
/// disk.
pub(crate) fn open(
    home: &KeyspaceDirs,
    log: &impl LogStore,
    fit: Fit,
    machine: &mut Machine,
) -> anyhow::Result<Arc<DiskArchive>> {
    let applied = machine.applied.index;
    // Entries up to this one are not in the log, or not those that were applied.
    let dropped = match fit {
        Fit::Continues => log.truncated().index,
        Fit::Begins => applied,
    };
    let archive = if let Some(OpenedArchive { archive, keyspace, summary, tail }) = home.open(applied)? {
        check(&archive, summary.index, dropped, tail.as_ref())?;
        machine.set_keyspace(keyspace, summary.index);
        archive
    } else {
        machine.keyspace_index = dropped;
        home.first()
    };
    let archive = Arc::new(archive);
    machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
    // Before all members can serve v3 there are no requests for it.
    if machine.membership.api() == ClusterApi::V3 {
        catch_up(log, machine)?;
    }
    machine.keyspace_index = machine.keyspace_index.max(applied);
    Ok(archive)
}

/// The same without a log: `machine` gets the v3 keyspace as it is on disk, which may be behind or ahead of the rest. The result is
/// only for reading.
pub(crate) fn open_alone(home: &KeyspaceDirs, machine: &mut Machine) -> anyhow::Result<()> {
    if let Some(OpenedArchive { archive, keyspace, summary, .. }) = home.open(machine.applied.index)? {
        machine.set_keyspace(keyspace, summary.index);
        machine.keyspace.records_mut().set_archive(Arc::new(archive) as _);
    }
    Ok(())
}

/// Whether the log has everything that the keyspace lacks.
fn check(archive: &DiskArchive, index: u64, dropped: u64, tail: Option<&ArchiveTail>) -> anyhow::Result<()> {
    let dir = archive.dir().display();
    if index < dropped {
        let place = tail.map(|ArchiveTail { path, offset, .. }| {
            format!("{} is damaged at byte {offset}: ", path.display())
        });
        bail!(
            "v3 keyspace in {dir}: {}it ends at raft entry {index}, and the raft log begins after entry {dropped}: what is \
             between them is lost. Nothing was changed. {ADVICE}",
            place.unwrap_or_default()
        );
    }
    if let Some(ArchiveTail { path, offset, bytes }) = tail {
        tracing::warn!(
            path = %path.display(),
            offset,
            bytes,
            "the v3 keyspace ends in an incomplete batch, left by a crash during a write. Nothing is lost: the raft log has it"
        );
    }
    Ok(())
}

fn catch_up(log: &impl LogStore, machine: &mut Machine) -> anyhow::Result<()> {
    replay::for_each(log, machine.keyspace_index, machine.applied.index, |entry| {
        let data: &[u8] = if entry.entry_type == EntryType::EntryNormal { &entry.data } else { &[] };
        let caught_up = machine.catch_up(entry.index, data);
        caught_up.with_context(|| format!("raft entry {}, for the v3 keyspace", entry.index))
    })
}
