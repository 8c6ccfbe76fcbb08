//! Limits the number of client connections. Each connection holds a slot, and at the limit the longest-idle
//! connection is evicted.
//!
//! An operator can therefore still connect to a member whose connections are all in use. Connections that
//! never sent a request are closed first, then those kept open for another request. A new connection is
//! refused only when every other has a request in progress. Watches count as requests in progress, so they
//! may take only part of the slots ([`crate::api::admission`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::activity::Activity;
use super::permits::StreamCount;
use crate::api::clients::Traffic;
use crate::os::clock::now;
use crate::shared::watch_outbox::WatchConnection;

/// The maximum number of evicted connections that may be closing at the same time.
pub(super) const MAX_CLOSING: usize = 64;

/// The state of a connection that is shared with its requests and with admission control.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    /// An ID that is unique within this process.
    pub(crate) id: u64,
    /// The connection's current activity, which determines its timeouts.
    pub(crate) activity: Mutex<Activity>,
    /// Notified when the connection is evicted and must close.
    pub(crate) evicted: Notify,
    /// The budget for bytes that stay unread while their requests wait for memory. These bytes must not fill
    /// the window of an HTTP/2 connection, or the requests that hold memory could not finish arriving and
    /// would never release it.
    pub(crate) unread: Semaphore,
    /// How many bytes a client can send on a stream that is not being read. It is 0 with HTTP/1, where unread
    /// bytes block no other request.
    pub(crate) stream_window: AtomicU32,
    pub(crate) streams: StreamCount,
    pub(crate) watches: WatchConnection,
    /// The counters for the table of clients.
    pub(crate) traffic: Arc<Traffic>,
    drain_started: Notify,
}

impl ConnectionState {
    pub(crate) fn new(id: u64, activity: Activity) -> Arc<ConnectionState> {
        Arc::new(ConnectionState {
            id,
            activity: Mutex::new(activity),
            evicted: Notify::new(),
            unread: Semaphore::new(0),
            stream_window: AtomicU32::new(0),
            streams: StreamCount::default(),
            watches: WatchConnection::new(id),
            traffic: Traffic::new(id),
            drain_started: Notify::new(),
        })
    }

    /// Makes the connection send its client elsewhere, answer the accepted requests, and close.
    pub(crate) fn drain(&self) {
        self.activity.lock().begin_draining(now());
        self.drain_started.notify_waiters();
    }

    /// Returns once [`ConnectionState::drain`] has been called. A request that could wait forever must then
    /// end.
    pub(crate) async fn draining(&self) {
        let started = self.drain_started.notified();
        if !self.activity.lock().is_draining() {
            started.await;
        }
    }
}

/// The slots of all client connections.
#[derive(Debug)]
pub(crate) struct Slots {
    capacity: usize,
    inner: Mutex<OpenSlots>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct OpenSlots {
    open: BTreeMap<u64, Arc<ConnectionState>>,
    /// Evicted, but not closed yet.
    closing: BTreeMap<u64, Arc<ConnectionState>>,
    next: u64,
}

/// The slot of one connection. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    /// The state of the connection that holds the slot.
    pub(crate) state: Arc<ConnectionState>,
}

impl Slots {
    /// Creates `capacity` free slots.
    pub(crate) fn new(capacity: usize) -> Arc<Slots> {
        Arc::new(Slots { capacity, inner: Mutex::default(), freed: Notify::new() })
    }

    /// Returns the connection limit, which does not include connections that are closing.
    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns how many connections may be closing at once. The batch is large enough to avoid a scan for
    /// each new connection, and small enough to bound the file descriptors that closing connections still
    /// hold.
    fn batch_size(&self) -> usize {
        (self.capacity / 16).clamp(1, MAX_CLOSING)
    }

    /// Waits until a slot is freed. Returns immediately if no connection is closing.
    pub(crate) async fn slot_freed(&self) {
        let freed = self.freed.notified();
        if !self.inner.lock().closing.is_empty() {
            freed.await;
        }
    }

    /// Drains all connections, and waits until they have closed.
    pub(super) async fn drain(&self) {
        self.inner.lock().open.values().for_each(|state| state.drain());
        loop {
            let freed = self.freed.notified();
            if self.inner.lock().open.is_empty() {
                return;
            }
            freed.await;
        }
    }

    /// Takes a slot for a connection, and returns it with the number of connections that were evicted.
    /// Returns `None` if all slots are taken and no connection can be evicted now.
    pub(crate) fn take(self: &Arc<Slots>, activity: Activity) -> Option<(Slot, usize)> {
        let mut inner = self.inner.lock();
        let mut evicted = 0;
        if inner.open.len() >= self.capacity {
            evicted = inner.evict_idle(self.batch_size());
        }
        if inner.open.len() >= self.capacity {
            return None;
        }
        let id = inner.next;
        inner.next += 1;
        let state = ConnectionState::new(id, activity);
        inner.open.insert(id, Arc::clone(&state));
        Some((Slot { slots: Arc::clone(self), state }, evicted))
    }
}

impl OpenSlots {
    /// Evicts the connections that were idle longest; at most `batch` are closing at one time.
    fn evict_idle(&mut self, batch: usize) -> usize {
        let mut idle: Vec<_> = self
            .open
            .iter()
            .filter_map(|(id, state)| state.activity.lock().eviction_rank().map(|rank| (rank, *id)))
            .collect();
        idle.sort_unstable();
        idle.truncate(batch.saturating_sub(self.closing.len()));
        for (_, id) in &idle {
            if let Some(state) = self.open.remove(id) {
                state.evicted.notify_one();
                self.closing.insert(*id, state);
            }
        }
        idle.len()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut inner = self.slots.inner.lock();
        if inner.open.remove(&self.state.id).is_none() {
            inner.closing.remove(&self.state.id);
        }
        drop(inner);
        self.slots.freed.notify_waiters();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Fills all slots. Connection n has been idle for n seconds less than the first.
    fn full(capacity: usize) -> (Arc<Slots>, Vec<Slot>) {
        let slots = Slots::new(capacity);
        let start = now();
        let enter = |n| {
            let at = start + Duration::from_secs(n as u64);
            slots.take(Activity::plain(at)).unwrap().0
        };
        let taken = (0..capacity).map(enter).collect();
        (slots, taken)
    }

    fn is_evicted(slot: &Slot) -> bool {
        slot.slots.inner.lock().closing.contains_key(&slot.state.id)
    }

    #[test]
    fn connection_that_never_sent_a_request_is_evicted_first() {
        let (slots, taken) = full(3);
        for (n, slot) in taken.iter().enumerate() {
            let mut activity = slot.state.activity.lock();
            if n != 1 {
                activity.begin_request();
                activity.end_request(now());
            }
        }
        let (slot, evicted) = slots.take(Activity::plain(now())).unwrap();
        assert_eq!(evicted, 1);
        assert_eq!(taken.iter().map(is_evicted).collect::<Vec<_>>(), [false, true, false]);
        assert!(
            slots.take(Activity::plain(now())).is_none(),
            "no slot may be free before the evicted one closes"
        );
        drop(slot);
        drop(taken);
        let inner = slots.inner.lock();
        assert!(inner.open.is_empty() && inner.closing.is_empty(), "{inner:?}");
    }

    #[test]
    fn busy_connections_are_never_evicted() {
        let (slots, taken) = full(200);
        for slot in &taken {
            slot.state.activity.lock().begin_request();
        }
        assert!(slots.take(Activity::plain(now())).is_none());
        taken[7].state.activity.lock().end_request(now());
        assert!(slots.take(Activity::plain(now())).is_some());
        assert_eq!(taken.iter().filter(|slot| is_evicted(slot)).count(), 1);
        assert!(is_evicted(&taken[7]));
    }

    #[test]
    fn at_most_one_batch_is_evicted_at_a_time() {
        let (slots, mut taken) = full(160);
        let mut admitted = Vec::new();
        for n in 0..10 {
            let (slot, evicted) = slots.take(Activity::plain(now() + Duration::from_secs(9999))).unwrap();
            assert_eq!(evicted, if n == 0 { 10 } else { 0 });
            admitted.push(slot);
        }
        assert!(
            slots.take(Activity::plain(now())).is_none(),
            "no slot may be free while a full batch is closing"
        );
        assert_eq!(taken.iter().map(is_evicted).filter(|was_evicted| *was_evicted).count(), 10);
        taken.drain(..10);
        assert!(slots.take(Activity::plain(now())).is_some());
    }
}
