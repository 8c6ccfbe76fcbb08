//! The watch thread: matches changes against the v3 watches ([`Watches`]), and puts notifications into the
//! outbox of each client's stream. [`watch_inbox`](crate::shared::watch_inbox) holds the queues that connect
//! it with the other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::RwLock;

use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::request::V3Change;
use crate::keyspace::v3::watch::Watches;
use crate::os::clock::now;
use crate::os::host_memory;
use crate::shared::limits::MAX_V3_WATCH_BYTES;
use crate::shared::watch_inbox::{InboxItem, StreamOutbox, StreamRequest, WatchInbox};
use crate::state_machine::Machine;

/// The interval of progress notifications when they are disabled, which effectively means never.
const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// The maximum number of changes in one read from the history. Such a read blocks writes.
const READ_MOST: usize = 256;

/// Runs the thread until the inbox is stopped.
///
/// # Errors
/// [`ArchiveError`]; the member must stop.
pub(in crate::server) fn run(inbox: &WatchInbox, machine: &RwLock<Machine>) -> Result<(), ArchiveError> {
    let mut watches = Watches::new(rand::random(), host_memory::within(MAX_V3_WATCH_BYTES));
    let mut streams = 0usize;
    let period = inbox.reminder_period().unwrap_or(YEAR);
    let next = || now() + period;
    let mut remind_at = next();
    loop {
        let by = if watches.are_reading() { now() } else { remind_at };
        let Some(items) = inbox.take(by, streams == 0) else { return Ok(()) };
        let mut changes = Vec::new();
        for item in items {
            if let InboxItem::Change(change) = item {
                changes.push(change);
                continue;
            }
            tell(&mut watches, std::mem::take(&mut changes), machine)?;
            match item {
                InboxItem::Ask(stream, StreamRequest::Open(outbox)) => {
                    streams += 1;
                    watches.open(stream, outbox);
                }
                InboxItem::Ask(stream, StreamRequest::Create(request, revision)) => {
                    watches.create(stream, &request, revision);
                }
                InboxItem::Ask(stream, StreamRequest::Cancel(id)) => watches.cancel(stream, id),
                InboxItem::Ask(stream, StreamRequest::Progress) => watches.progress(stream),
                InboxItem::Ask(stream, StreamRequest::Resume) => watches.resume(stream),
                InboxItem::Ask(stream, StreamRequest::Close) => {
                    streams -= 1;
                    watches.close(stream);
                }
                InboxItem::Skip(revision) => watches.skip(revision),
                InboxItem::Change(_) => {}
            }
        }
        tell(&mut watches, changes, machine)?;
        if watches.are_reading() {
            watches.read(&machine.read().keyspace, READ_MOST)?;
        }
        inbox.totals().watches.store(watches.len(), Ordering::Relaxed);
        inbox.totals().late.store(watches.behind(), Ordering::Relaxed);
        if now() >= remind_at {
            watches.remind();
            remind_at = next();
        }
    }
}

/// Delivers `changes` to the matching watches, and looks up previous values on demand.
fn tell(
    watches: &mut Watches<Arc<StreamOutbox>>,
    changes: Vec<V3Change>,
    machine: &RwLock<Machine>,
) -> Result<(), ArchiveError> {
    watches.changes(changes, |change| machine.read().keyspace.before(&change.kv().key, change.at.main))
}

#[cfg(test)]
#[path = "watching_tests.rs"]
mod tests;
