//! The watch thread: matches changes against the v3 watches ([`Watches`]), and puts notifications into the
//! outbox of each client's stream. [`watch_inbox`](crate::shared::watch_inbox) holds the queues that connect
//! it with the other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};

use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::request::V3Change;
use crate::keyspace::v3::watch::Watches;
use crate::os::clock::now;
use crate::os::host_memory;
use crate::shared::limits::{MAX_REVISION_EVENT_BYTES, MAX_V3_WATCH_BYTES};
use crate::shared::watch_inbox::{InboxItem, StreamRequest, WatchInbox};
use crate::shared::watch_outbox::StreamOutbox;
use crate::state_machine::Machine;

/// The interval of progress notifications when they are disabled, which effectively means never.
const YEAR: Duration = Duration::from_hours(365 * 24);
/// The maximum number of changes in one read from the history. Such a read blocks writes.
const MAX_HISTORY_BATCH: usize = 256;

/// Runs the thread until the inbox is stopped.
///
/// # Errors
/// Returns [`ArchiveError`]; the member must stop.
pub(in crate::server) fn run(inbox: &WatchInbox, machine: &RwLock<Machine>) -> Result<(), ArchiveError> {
    let mut watches = Watches::new(rand::random(), host_memory::cap_budget(MAX_V3_WATCH_BYTES))
        .with_max_revision_bytes(host_memory::cap_budget(MAX_REVISION_EVENT_BYTES));
    let mut streams = 0usize;
    let period = inbox.progress_interval().unwrap_or(YEAR);
    let next_deadline = || now() + period;
    let mut next_progress_at = next_deadline();

    loop {
        let deadline = if watches.needs_catch_up() { now() } else { next_progress_at };
        let Some(items) = inbox.take(deadline, streams == 0) else { return Ok(()) };

        let mut changes = Vec::new();
        for item in items {
            if let InboxItem::Change(change) = item {
                changes.push(change);
                continue;
            }

            // The changes that were queued before this item must be delivered before it takes effect.
            dispatch_changes(&mut watches, changes, machine)?;
            changes = Vec::new();

            match item {
                InboxItem::Request(stream, StreamRequest::Open(outbox)) => {
                    streams += 1;
                    watches.open(stream, outbox);
                }
                InboxItem::Request(stream, StreamRequest::Create(request, revision)) => {
                    watches.create(stream, &request, revision);
                }
                InboxItem::Request(stream, StreamRequest::Cancel(id)) => watches.cancel(stream, id),
                InboxItem::Request(stream, StreamRequest::Progress) => watches.request_progress(stream),
                InboxItem::Request(stream, StreamRequest::Resume) => watches.resume(stream),
                InboxItem::Request(stream, StreamRequest::Close) => {
                    streams -= 1;
                    watches.close(stream);
                }
                InboxItem::Skip(revision) => watches.skip(revision),
                InboxItem::Change(_) => {}
            }
        }

        dispatch_changes(&mut watches, changes, machine)?;
        if watches.needs_catch_up() {
            let lock = || RwLockReadGuard::map(machine.read(), |machine| &machine.keyspace);
            watches.catch_up(lock, MAX_HISTORY_BATCH)?;
        }

        inbox.totals().watches.store(watches.len(), Ordering::Relaxed);
        inbox.totals().unsynced.store(watches.unsynced(), Ordering::Relaxed);
        if now() >= next_progress_at {
            watches.send_periodic_progress();
            next_progress_at = next_deadline();
        }
    }
}

/// Delivers `changes` to the matching watches, and looks up previous values on demand.
fn dispatch_changes(
    watches: &mut Watches<Arc<StreamOutbox>>,
    changes: Vec<V3Change>,
    machine: &RwLock<Machine>,
) -> Result<(), ArchiveError> {
    watches.dispatch(changes, |change, max_bytes| machine.read().keyspace.prev_kv_within(change, max_bytes))
}

#[cfg(test)]
#[path = "watching_tests.rs"]
mod tests;
