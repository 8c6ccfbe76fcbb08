//! The queue of notifications from the watch thread to one v3 watch stream.
//!
//! Each queue is limited, and so are all queues together. Clients that do not read can exhaust the common
//! limit, so an empty queue may exceed it by one notification. For a large notification, the stream needs the
//! *overdraft* permit of its connection. The memory therefore does not grow with a client's number of
//! streams.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::limits::{MAX_NOTIFICATION_BYTES, SMALL_NOTIFICATION_BYTES, STREAM_NOTIFICATION_BYTES};
use super::watch_totals::WatchTotals;
use crate::keyspace::v3::allowance::{Allowance, ResponseFormat};
use crate::keyspace::v3::watch::{Notification, NotificationContent, NotificationSink};
use crate::os::host_memory;

/// The memory of a queued change, without its key and value.
pub(super) const CHANGE_BYTES: usize = 128;
/// The share of the outboxes that watches may fill while they catch up.
const BACKLOG_PERCENT: usize = 75;

/// The state that the watch streams of one connection share.
#[derive(Debug, Clone)]
pub(crate) struct WatchConnection {
    id: u64,
    overdraft: Arc<Semaphore>,
}

impl WatchConnection {
    pub(crate) fn new(id: u64) -> WatchConnection {
        WatchConnection { id, overdraft: Arc::new(Semaphore::new(1)) }
    }

    /// Returns a connection for one of the store's own streams.
    pub(crate) fn internal() -> WatchConnection {
        WatchConnection::new(u64::MAX)
    }
}

/// A stream's place in the queue for the overdraft permit.
struct OverdraftWait(BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>);

impl fmt::Debug for OverdraftWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OverdraftWait")
    }
}

/// The notifications queued for one stream.
#[derive(Debug)]
pub(crate) struct StreamOutbox {
    connection: WatchConnection,
    /// The memory that building one message of the stream may take.
    allowance: Allowance,
    queue: Mutex<NotificationQueue>,
    /// Counts the notifications of all clients.
    totals: Arc<WatchTotals>,
}

#[derive(Debug, Default)]
struct NotificationQueue {
    /// The notifications, each with the number of bytes that it adds to `bytes`.
    notifications: VecDeque<(Notification, usize)>,
    bytes: usize,
    /// Whether a notification was rejected because the queue was full.
    is_full: bool,
    reader: Option<Waker>,
    /// The size of the large notification that the reader is sending, or 0. It still counts in the totals.
    sending_bytes: usize,
    /// The permit for the next large notification, or for the one that the reader is sending.
    overdraft: Option<OwnedSemaphorePermit>,
    overdraft_wait: Option<OverdraftWait>,
}

impl NotificationQueue {
    /// Drops the trailing events of a canceled watch, so that they do not delay the client's other watches.
    /// Events before a progress notification are kept, because that notification promises that they have been
    /// sent.
    fn drop_events(&mut self, id: i64, totals: &WatchTotals) {
        let is_barrier = |(notification, _): &(Notification, usize)| match notification.content {
            NotificationContent::Events { .. } => false,
            NotificationContent::Progress => true,
            _ => notification.id == id,
        };
        let first = self.notifications.iter().rposition(is_barrier).map_or(0, |barrier| barrier + 1);
        for (notification, bytes) in self.notifications.split_off(first) {
            if notification.id == id {
                self.bytes -= bytes;
                totals.record_dequeued(bytes, event_count(&notification));
            } else {
                self.notifications.push_back((notification, bytes));
            }
        }
    }

    /// Returns the memory that a notification adds. Events that it shares with the previous notification are
    /// not counted again.
    fn weight(&self, notification: &Notification) -> usize {
        let NotificationContent::Events { events, options } = &notification.content else {
            return CHANGE_BYTES;
        };
        let is_shared = self.notifications.back().is_some_and(|(last, _)| match &last.content {
            NotificationContent::Events { events: others, .. } => {
                others.first().zip(events.first()).is_some_and(|(one, other)| Arc::ptr_eq(one, other))
            }
            _ => false,
        });
        let values: usize = events.iter().map(|event| event.loaded_bytes(*options)).sum();
        CHANGE_BYTES + if is_shared { size_of::<usize>() * events.len() } else { values }
    }
}

fn event_count(notification: &Notification) -> usize {
    if let NotificationContent::Events { events, .. } = &notification.content { events.len() } else { 0 }
}

impl NotificationSink for Arc<StreamOutbox> {
    fn connection(&self) -> u64 {
        self.connection.id
    }

    fn send(&self, notification: Notification) -> bool {
        self.send_within(notification, 100)
    }

    fn send_backlog(&self, notification: Notification) -> bool {
        self.send_within(notification, BACKLOG_PERCENT)
    }

    fn fits_one_message(&self, records: usize, bytes: usize) -> bool {
        let mut allowance = self.allowance;
        allowance.charge(records, bytes).is_ok()
    }
}

impl StreamOutbox {
    pub(super) fn new(
        connection: &WatchConnection,
        format: ResponseFormat,
        totals: &Arc<WatchTotals>,
    ) -> Arc<StreamOutbox> {
        totals.streams.fetch_add(1, Ordering::Relaxed);
        Arc::new(StreamOutbox {
            connection: connection.clone(),
            allowance: Allowance::new(host_memory::response_limit(), format),
            queue: Mutex::default(),
            totals: Arc::clone(totals),
        })
    }

    /// Polls for the next notification. Also returns whether the stream's blocked watches must be resumed.
    pub(super) fn poll_next(&self, cx: &mut Context<'_>) -> (Poll<Notification>, bool) {
        let mut queue = self.queue.lock();
        if queue.sending_bytes > 0 {
            self.totals.record_dequeued(std::mem::take(&mut queue.sending_bytes), 0);
            queue.overdraft = None;
        }
        let Some((notification, bytes)) = queue.notifications.pop_front() else {
            queue.reader = Some(cx.waker().clone());
            let has_space = queue.is_full && self.poll_overdraft(&mut queue, cx).is_ready();
            queue.is_full &= !has_space;
            return (Poll::Pending, has_space);
        };
        // A client may leave a small message unread forever, so it must not hold up the permit.
        queue.overdraft_wait = None;
        if bytes > SMALL_NOTIFICATION_BYTES {
            queue.sending_bytes = bytes;
        } else {
            queue.overdraft = None;
        }
        queue.bytes -= bytes;
        self.totals.record_dequeued(bytes - queue.sending_bytes, event_count(&notification));
        let has_space = queue.is_full && queue.bytes <= STREAM_NOTIFICATION_BYTES / 2;
        queue.is_full &= !has_space;
        (Poll::Ready(notification), has_space)
    }

    fn poll_overdraft(&self, queue: &mut NotificationQueue, cx: &mut Context<'_>) -> Poll<()> {
        let acquire = || OverdraftWait(Arc::clone(&self.connection.overdraft).acquire_owned().boxed());
        let acquired = queue.overdraft_wait.get_or_insert_with(acquire).0.poll_unpin(cx);
        acquired.map(|permit| {
            queue.overdraft = permit.ok();
            queue.overdraft_wait = None;
        })
    }

    /// Returns whether an empty queue may take a large notification beyond the common limit.
    fn try_overdraft(&self, queue: &mut NotificationQueue) -> bool {
        let is_reader_waiting = queue.reader.is_some();
        if is_reader_waiting && queue.overdraft.is_none() {
            queue.overdraft = Arc::clone(&self.connection.overdraft).try_acquire_owned().ok();
        }
        is_reader_waiting && queue.overdraft.is_some()
    }

    /// Queues a notification, unless its events would exceed `percent` of the stream's or the member's limit.
    fn send_within(&self, notification: Notification, percent: usize) -> bool {
        let mut queue = self.queue.lock();
        if matches!(notification.content, NotificationContent::Canceled(0))
            && queue.bytes > STREAM_NOTIFICATION_BYTES / 4
        {
            queue.drop_events(notification.id, &self.totals);
        }
        let bytes = queue.weight(&notification);
        let is_event = matches!(notification.content, NotificationContent::Events { .. });
        let fits_stream = queue.bytes + bytes <= STREAM_NOTIFICATION_BYTES / 100 * percent;
        let fits_member = self.totals.bytes.load(Ordering::Relaxed) + bytes
            <= host_memory::cap_budget(MAX_NOTIFICATION_BYTES) / 100 * percent;
        let is_accepted = if queue.notifications.is_empty() {
            fits_member || bytes <= SMALL_NOTIFICATION_BYTES || self.try_overdraft(&mut queue)
        } else {
            !is_event || fits_stream && fits_member
        };
        if is_accepted {
            queue.bytes += bytes;
            self.totals.record_enqueued(bytes, event_count(&notification));
            queue.notifications.push_back((notification, bytes));
        } else {
            queue.is_full = true;
        }
        // After a rejection, the reader starts to wait for the overdraft permit.
        if let Some(reader) = queue.reader.take() {
            reader.wake();
        }
        is_accepted
    }
}

impl Drop for StreamOutbox {
    fn drop(&mut self) {
        let queue = self.queue.get_mut();
        let unsent_events =
            queue.notifications.iter().map(|(notification, _)| event_count(notification)).sum();
        self.totals.record_dequeued(queue.bytes + queue.sending_bytes, unsent_events);
        self.totals.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::keyspace::v3::Keyspace;
    use crate::keyspace::v3::request::{V3Op, V3Request};
    use crate::keyspace::v3::watch::{EventOptions, PrevKv, WatchEvent};

    fn event(bytes: usize) -> Notification {
        let put = PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
        let changes = Keyspace::default().apply(V3Request::internal(0, V3Op::Put(put))).unwrap().changes;
        let events =
            changes.into_iter().map(|change| Arc::new(WatchEvent::new(change, PrevKv::None))).collect();
        let options = EventOptions { prev_kv: false, fragment: false };
        Notification { id: 0, revision: 2, content: NotificationContent::Events { events, options } }
    }

    /// Returns whether there is a notification, and whether the stream's watches must be resumed.
    fn poll(outbox: &StreamOutbox) -> (bool, bool) {
        let (notification, has_space) = outbox.poll_next(&mut Context::from_waker(Waker::noop()));
        (notification.is_ready(), has_space)
    }

    #[test]
    fn streams_of_a_connection_take_turns_at_exceeding_the_common_limit() {
        let totals = Arc::<WatchTotals>::default();
        let large = event(1 << 20);
        let open = |connection: &WatchConnection| {
            let outbox = StreamOutbox::new(connection, ResponseFormat::PROTOBUF, &totals);
            poll(&outbox);
            outbox
        };
        let greedy = WatchConnection::new(1);
        let streams: Vec<_> = (0..1000).map(|_| open(&greedy)).collect();
        let accepted = streams.iter().filter(|stream| stream.send(large.clone()) & poll(stream).0).count();
        assert!(accepted <= (MAX_NOTIFICATION_BYTES >> 20) + 1, "{accepted}");
        assert!(open(&greedy).send(event(100)), "small events must not wait");
        assert!(open(&WatchConnection::new(2)).send(large.clone()), "other connections must not wait");
        for pair in streams[accepted - 1..].windows(2) {
            assert_eq!(poll(&pair[1]), (false, false));
            poll(&pair[0]);
            assert_eq!(poll(&pair[1]), (false, true));
            assert!(pair[1].send(large.clone()) && poll(&pair[1]).0);
        }
        drop(streams);
        assert_eq!(totals.bytes.load(Ordering::Relaxed), 0);
    }
}
