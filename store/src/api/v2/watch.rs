//! Serves v2 watches. A watch first replays past events from the history, and then reads new events from its
//! queue, which the watch hub fills.
//!
//! There are limits on the number of watches and on how far one may lag behind.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use crate::api::admission::Admission;
use crate::api::admission::memory::{ClientMemory, Reservation, with_reservation};
use crate::api::admission::permits::{CONNECTION_FULL, StreamLimit, StreamPermit};
use crate::api::admission::slots::ConnectionState;
use crate::api::authorize::AccessScope;
use crate::api::body::WatchBody;
use crate::api::clients::OpenWatch;
use crate::api::context::ApiContext;
use crate::keyspace::v2::watch::WatcherId;
use crate::keyspace::v2::{Event, Tree, TreeError, WatchRequest};
use crate::shared::SharedState;
use crate::shared::event_queue::{EventQueue, EventSender, NextEvent, QueuedEvent, UnreadEvents, fits};
use crate::wire::v2::{self, ApiError};

/// Removes the watcher from the hub when the watch is dropped.
struct WatchGuard {
    shared: Arc<SharedState>,
    path: String,
    id: WatcherId,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.shared.hub.lock().remove(&self.path, self.id);
    }
}

/// The events that a watcher wants from the history. They are fetched only a little ahead of the client.
/// Fetching all at once would let a slow client keep them in memory long after the history has dropped them.
struct PastEvents {
    path: String,
    recursive: bool,
    /// The first index that has not been searched.
    next: u64,
    /// The last index to replay. The hub delivers all later events.
    last: u64,
    /// Events that were fetched from the history but not sent yet.
    prefetched: VecDeque<Arc<QueuedEvent>>,
}

impl PastEvents {
    /// Fetches more events, up to the backlog limit of a watcher.
    ///
    /// # Errors
    /// Code 401 if the history no longer reaches back that far.
    fn prefetch(&mut self, tree: &Tree, unread: &UnreadEvents) -> Result<(), TreeError> {
        let mut events = 0;
        let mut bytes = 0;
        while self.next <= self.last {
            let found = tree.history().scan(&self.path, self.recursive, self.next, tree.index())?;
            let Some(event) = found.filter(|event| event.index() <= self.last) else {
                self.next = self.last + 1;
                break;
            };
            let slot = unread.hold(&event);
            if !fits(events, bytes, slot.bytes()) {
                break;
            }
            events += 1;
            bytes += slot.bytes();
            self.next = event.index() + 1;
            self.prefetched.push_back(slot);
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.prefetched.is_empty() && self.next > self.last
    }
}

/// A pending memory reservation.
type MemoryWait = Pin<Box<dyn Future<Output = Reservation> + Send>>;

/// An active v2 watch, which serves as the body of the response.
pub(crate) struct V2Watch {
    /// The tree's index when the watch began.
    pub(crate) index: u64,
    past: PastEvents,
    queue: Arc<EventQueue>,
    /// Set while a large event waits for memory.
    waiting: Option<MemoryWait>,
    reservation: Reservation,
    memory: ClientMemory,
    is_stream: bool,
    scope: AccessScope,
    shared: Arc<SharedState>,
    admission: Arc<Admission>,
    from: SocketAddr,
    _guard: Option<WatchGuard>,
    _permit: StreamPermit,
    _counted: OpenWatch,
}

impl V2Watch {
    /// Starts a watch for the client at `from`. If `since` is 0, the watch begins with the next event.
    ///
    /// # Errors
    /// The history no longer reaches back that far (error code 401), or there are too many watches.
    pub(crate) fn start(
        api: &ApiContext,
        (from, connection): (SocketAddr, &ConnectionState),
        (path, scope): (String, AccessScope),
        recursive: bool,
        since: u64,
        is_stream: bool,
    ) -> Result<V2Watch, ApiError> {
        let shared = api.handle.shared();
        let admission = &api.admission;
        let permit = connection.streams.take(&admission.watches).map_err(|limit| match limit {
            StreamLimit::Connection => ApiError::busy(CONNECTION_FULL),
            StreamLimit::Member => {
                let what = format!("this member serves at most {} watches", admission.watches.capacity());
                ApiError::busy_with("watches", what)
            }
        })?;
        let machine = shared.machine.read();
        let index = machine.tree.index();
        let since = if since == 0 { index + 1 } else { since };
        let prefetched = VecDeque::new();
        let mut past = PastEvents { path: path.clone(), recursive, next: since, last: index, prefetched };
        past.prefetch(&machine.tree, &admission.unread)?;
        if !is_stream && !past.prefetched.is_empty() {
            past.prefetched.truncate(1);
            past.next = past.last + 1;
        }
        let queue = Arc::<EventQueue>::default();
        let mut guard = None;
        if is_stream || past.prefetched.is_empty() {
            // The state machine is still locked, so no event can be missed between the history and the hub.
            let since = since.max(index + 1);
            let request = WatchRequest { path: path.clone(), recursive, stream: is_stream, since };
            let sender = EventSender::new(&queue, &admission.unread);
            let id = shared.hub.lock().add(request, sender);
            guard = Some(WatchGuard { shared: Arc::clone(shared), path, id });
        }
        drop(machine);
        Ok(V2Watch {
            index,
            past,
            queue,
            waiting: None,
            reservation: Reservation::default(),
            memory: admission.response_memory(from, connection.id),
            is_stream,
            scope,
            shared: Arc::clone(shared),
            admission: Arc::clone(admission),
            from,
            _guard: guard,
            _permit: permit,
            _counted: OpenWatch::new(&connection.traffic),
        })
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Arc<Event>>> {
        if self.past.prefetched.is_empty() && !self.past.is_done() {
            let read = self.past.prefetch(&self.shared.machine.read().tree, &self.admission.unread);
            if read.is_err() {
                return Poll::Ready(self.end_too_slow());
            }
        }
        let next = match self.past.prefetched.front() {
            Some(slot) => slot.event().map_or(NextEvent::TooSlow, NextEvent::Event),
            None => ready!(self.queue.poll_front(cx)),
        };
        Poll::Ready(match next {
            // The client may not read a file of that name. Its next request gets the error.
            NextEvent::Event(event)
                if self.scope == AccessScope::Content && concerns_file(&event, &self.past.path) =>
            {
                None
            }
            NextEvent::Event(event) => Some(event),
            NextEvent::TooSlow => self.end_too_slow(),
            NextEvent::End => None,
        })
    }

    /// Removes the front event after it has been encoded.
    fn pop_event(&mut self) {
        if self.past.prefetched.pop_front().is_none() {
            self.queue.pop();
        }
    }

    fn end_too_slow(&mut self) -> Option<Arc<Event>> {
        self.admission
            .log_limit(self.from, "watch ended: the client reads events more slowly than they occur");
        None
    }
}

impl WatchBody for V2Watch {
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                self.reservation = ready!(waiting.as_mut().poll(cx));
                self.waiting = None;
            }
            // The event stays in the queue, where it is shared with other watchers, until there is memory for
            // its body.
            let Some(event) = ready!(self.poll_event(cx)) else { return Poll::Ready(None) };
            match try_encode(
                &self.memory,
                std::mem::take(&mut self.reservation),
                &event,
                self.shared.leader_now_ns(),
            ) {
                Ok(body) => {
                    self.pop_event();
                    return Poll::Ready(Some(body));
                }
                Err(needed) => {
                    let memory = self.memory.clone();
                    self.waiting = Some(Box::pin(async move { memory.reserve(needed).await }));
                }
            }
        }
    }

    fn is_waiting(&self) -> bool {
        self.past.is_done() && self.queue.is_empty()
    }

    fn is_stream(&self) -> bool {
        self.is_stream
    }
}

/// Returns whether the event concerns `path`, and `path` is a file before or after it.
fn concerns_file(event: &Event, path: &str) -> bool {
    *event.node.path == *path && (!event.node.dir || event.prev.as_ref().is_some_and(|before| !before.dir))
}

/// Encodes an event if `reservation` can grow to hold it. Otherwise returns the number of bytes that it
/// needs.
fn try_encode(
    memory: &ClientMemory,
    mut reservation: Reservation,
    event: &Event,
    now_ns: i64,
) -> Result<Bytes, usize> {
    let estimate = v2::event_size(event);
    if !memory.grow(&mut reservation, estimate) {
        return Err(estimate);
    }
    let body = v2::event_body(event, now_ns);
    if memory.grow(&mut reservation, body.len()) {
        Ok(with_reservation(body, reservation))
    } else {
        Err(body.len())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::keyspace::v2::TreeOp;
    use crate::shared::limits::WATCHER_BACKLOG;

    fn set(tree: &mut Tree, key: &str) -> u64 {
        let path = key.to_owned();
        let value = "v".repeat(100);
        let op = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
        tree.apply(&op).unwrap().event.index()
    }

    fn past(tree: &Tree, next: u64) -> PastEvents {
        let path = "/1/a".to_owned();
        PastEvents { path, recursive: false, next, last: tree.index(), prefetched: VecDeque::new() }
    }

    fn replay_all(past: &mut PastEvents, tree: &Tree, unread: &UnreadEvents) -> Vec<u64> {
        let mut seen = Vec::new();
        while !past.is_done() {
            past.prefetch(tree, unread).unwrap();
            assert!(past.prefetched.len() <= WATCHER_BACKLOG);
            seen.extend(past.prefetched.drain(..).filter_map(|slot| slot.event()).map(|event| event.index()));
        }
        seen
    }

    #[test]
    fn file_events_are_distinguished_from_directory_events() {
        let mut tree = Tree::new();
        let mut apply = |op: TreeOp| tree.apply(&op).unwrap().event;
        let set = |path: &str, dir| TreeOp::Set {
            path: path.to_owned(),
            dir,
            value: String::new(),
            expires_ns: None,
            refresh: false,
        };
        assert!(concerns_file(&apply(set("/1/a", false)), "/1/a"));
        let delete = TreeOp::Delete { path: "/1/a".to_owned(), dir: false, recursive: false };
        assert!(
            concerns_file(&apply(delete), "/1/a"),
            "deleting a file must count, because it reveals the old value"
        );
        assert!(!concerns_file(&apply(set("/1/a", true)), "/1/a"));
        assert!(!concerns_file(&apply(set("/1/a/b", false)), "/1/a"));
    }

    #[test]
    fn history_is_replayed_in_batches_up_to_the_start_of_the_watch() {
        let mut tree = Tree::new();
        let unread = UnreadEvents::new(1 << 30);
        let expected: Vec<u64> = (0..450)
            .map(|_| {
                set(&mut tree, "/1/b");
                set(&mut tree, "/1/a")
            })
            .collect();
        let mut past = past(&tree, 1);
        set(&mut tree, "/1/a");
        assert_eq!(replay_all(&mut past, &tree, &unread), expected);
    }

    #[test]
    fn replay_fails_if_the_history_has_dropped_events() {
        let mut tree = Tree::new();
        let unread = UnreadEvents::new(1 << 30);
        for _ in 0..500 {
            set(&mut tree, "/1/a");
        }
        let mut past = past(&tree, 1);
        past.prefetch(&tree, &unread).unwrap();
        past.prefetched.clear();
        for _ in 0..1000 {
            set(&mut tree, "/1/b");
        }
        assert!(past.prefetch(&tree, &unread).is_err());
    }
}
