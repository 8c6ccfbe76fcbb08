//! The inbox of the watch thread, and the handle through which a v3 watch stream talks to that thread.
//!
//! The apply thread puts changes into the [`WatchInbox`], and client streams put in their requests. The watch
//! thread (`threads::watching`) responds with notifications in the [`StreamOutbox`] of each stream. The task
//! that serves a stream takes them from its [`WatchStream`], encodes them and sends them.
//!
//! Both queues are bounded. When one is full, the affected watches read the missed changes from the
//! keyspace's history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use etcd_proto::etcdserverpb::WatchCreateRequest;
use parking_lot::{Condvar, Mutex};

use super::watch_outbox::{CHANGE_BYTES, StreamOutbox, WatchConnection};
use super::watch_totals::WatchTotals;
use crate::keyspace::v3::allowance::ResponseFormat;
use crate::keyspace::v3::request::V3Change;
use crate::keyspace::v3::watch::Notification;
use crate::os::clock::time_until;
use crate::os::host_memory;
use crate::shared::limits::MAX_WATCH_INBOX_BYTES;

/// An input of the watch thread.
#[derive(Debug)]
pub(crate) enum InboxItem {
    Change(V3Change),
    /// The changes up to this revision are not queued; watches must read them from the history.
    Skip(i64),
    /// A request from the stream with this number.
    Request(u64, StreamRequest),
}

/// A request from a client's stream.
#[derive(Debug)]
pub(crate) enum StreamRequest {
    Open(Arc<StreamOutbox>),
    /// Creates a watch. The number is the keyspace's revision at the time of the request.
    Create(WatchCreateRequest, i64),
    Cancel(i64),
    Progress,
    Resume,
    Close,
}

/// The inputs of the watch thread, in order.
#[derive(Debug, Default)]
pub struct WatchInbox {
    inner: Mutex<InboxState>,
    filled: Condvar,
    /// Whether the watch thread waits for something to do.
    is_waiting: AtomicBool,
    totals: Arc<WatchTotals>,
}

#[derive(Debug, Default)]
struct InboxState {
    items: VecDeque<InboxItem>,
    /// The size of the queued changes.
    bytes: usize,
    /// The revision of the keyspace.
    revision: i64,
    /// Whether there is any stream. Otherwise changes need not be queued.
    is_watched: bool,
    next_stream: u64,
    is_stopped: bool,
    /// The interval between progress notifications, for watches that ask for them.
    progress_interval: Option<Duration>,
}

impl WatchInbox {
    /// Creates the inbox for a keyspace at `revision`.
    pub(crate) fn new(revision: i64) -> WatchInbox {
        let inner = InboxState { revision, ..InboxState::default() };
        WatchInbox { inner: Mutex::new(inner), ..WatchInbox::default() }
    }

    /// Sets the interval of periodic progress notifications, which the watch thread reads when it starts.
    pub(crate) fn set_progress_interval(&self, period: Duration) {
        self.inner.lock().progress_interval = Some(period);
    }

    /// The interval between progress notifications; `None` for never.
    pub(crate) fn progress_interval(&self) -> Option<Duration> {
        self.inner.lock().progress_interval
    }

    /// Queues all changes of one request. Call this while holding the lock on the state, and call
    /// [`WatchInbox::wake`] after releasing it.
    pub(crate) fn put_changes(&self, changes: &[V3Change]) {
        let Some(last) = changes.last() else { return };
        let mut inner = self.inner.lock();
        inner.revision = last.at.main;
        if !inner.is_watched {
            return;
        }
        if inner.bytes > host_memory::cap_budget(MAX_WATCH_INBOX_BYTES) {
            inner.skip();
        } else {
            for change in changes {
                inner.bytes += bytes(change);
                inner.items.push_back(InboxItem::Change(change.clone()));
            }
        }
    }

    /// Wakes the watch thread if it waits, and has something to do.
    pub(crate) fn wake(&self) {
        // The thread sets this flag before it releases the queue's lock, so no wake-up is lost.
        if self.is_waiting.load(Ordering::SeqCst) && !self.inner.lock().items.is_empty() {
            self.filled.notify_one();
        }
    }

    /// Makes the watches read the changes up to `revision` from the history, because a snapshot has replaced
    /// the state, or a request has made too many. Call this while holding the lock on the state.
    pub(crate) fn skip_to(&self, revision: i64) {
        {
            let mut inner = self.inner.lock();
            inner.revision = revision;
            if inner.is_watched {
                inner.skip();
            }
        }
        self.wake();
    }

    /// The current counts, for metrics.
    pub(crate) fn totals(&self) -> &WatchTotals {
        &self.totals
    }

    /// Whether changes are kept for any stream.
    #[cfg(test)]
    pub(crate) fn is_watched(&self) -> bool {
        self.inner.lock().is_watched
    }

    /// Stops the watch thread.
    pub(crate) fn stop(&self) {
        self.inner.lock().is_stopped = true;
        self.filled.notify_all();
    }

    fn send_request(&self, stream: u64, request: StreamRequest) {
        self.inner.lock().items.push_back(InboxItem::Request(stream, request));
        self.wake();
    }

    /// Takes all queued items, waiting until `deadline` if there are none. Returns `None` once the inbox is
    /// stopped. If there are no items and no streams, changes are no longer queued.
    pub(crate) fn take(&self, deadline: Instant, has_no_streams: bool) -> Option<VecDeque<InboxItem>> {
        let mut inner = self.inner.lock();
        if inner.items.is_empty() && has_no_streams {
            inner.is_watched = false;
        }
        self.is_waiting.store(true, Ordering::SeqCst);
        while inner.items.is_empty() && !inner.is_stopped {
            if self.filled.wait_for(&mut inner, time_until(deadline)).timed_out() {
                break;
            }
        }
        self.is_waiting.store(false, Ordering::SeqCst);
        inner.bytes = 0;
        let items = std::mem::take(&mut inner.items);
        (!inner.is_stopped).then_some(items)
    }
}

impl InboxState {
    /// Queues a marker that the changes up to the current revision were skipped.
    fn skip(&mut self) {
        if let Some(InboxItem::Skip(until)) = self.items.back_mut() {
            *until = self.revision;
        } else {
            self.items.push_back(InboxItem::Skip(self.revision));
        }
    }
}

fn bytes(change: &V3Change) -> usize {
    change.kv().key.len() + change.kv().value.len() + CHANGE_BYTES
}

/// The API handler's end of a watch stream. Dropping it cancels the stream's watches.
#[derive(Debug)]
pub(crate) struct WatchStream {
    number: u64,
    inbox: Arc<WatchInbox>,
    outbox: Arc<StreamOutbox>,
}

impl WatchStream {
    /// Opens a stream without watches on the given connection.
    pub(crate) fn open(inbox: &Arc<WatchInbox>, connection: &WatchConnection) -> WatchStream {
        WatchStream::open_in(ResponseFormat::PROTOBUF, inbox, connection)
    }

    /// Like [`WatchStream::open`], for a client that gets its events in `format`.
    pub(crate) fn open_in(
        format: ResponseFormat,
        inbox: &Arc<WatchInbox>,
        connection: &WatchConnection,
    ) -> WatchStream {
        let outbox = StreamOutbox::new(connection, format, &inbox.totals);
        let number = {
            let mut inner = inbox.inner.lock();
            if !inner.is_watched {
                inner.is_watched = true;
                // The changes so far were not kept.
                inner.skip();
            }
            let number = inner.next_stream;
            inner.next_stream += 1;
            inner.items.push_back(InboxItem::Request(number, StreamRequest::Open(Arc::clone(&outbox))));
            number
        };
        inbox.wake();
        WatchStream { number, inbox: Arc::clone(inbox), outbox }
    }

    /// Requests the creation of a watch.
    pub(crate) fn create(&self, request: WatchCreateRequest) {
        {
            let mut inner = self.inbox.inner.lock();
            let revision = inner.revision;
            inner.items.push_back(InboxItem::Request(self.number, StreamRequest::Create(request, revision)));
        }
        self.inbox.wake();
    }

    /// Requests the cancellation of a watch.
    pub(crate) fn cancel(&self, id: i64) {
        self.inbox.send_request(self.number, StreamRequest::Cancel(id));
    }

    /// Requests a progress notification.
    pub(crate) fn progress(&self) {
        self.inbox.send_request(self.number, StreamRequest::Progress);
    }

    /// Polls for the next notification. The previous one counts against the memory limit until this call.
    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Notification> {
        let (notification, has_space) = self.outbox.poll_next(cx);
        if has_space {
            self.inbox.send_request(self.number, StreamRequest::Resume);
        }
        notification
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.inbox.send_request(self.number, StreamRequest::Close);
    }
}
