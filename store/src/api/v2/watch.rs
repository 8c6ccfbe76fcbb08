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
use crate::api::admission::memory::{ClientMemory, Reservation, holding_memory};
use crate::api::admission::places::StreamPlace;
use crate::api::admission::slots::ConnectionState;
use crate::api::body::WatchBody;
use crate::api::context::ApiContext;
use crate::api::permit::Reach;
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

/// The events that a watcher wants from the history. They are fetched only a little ahead of the client. Fetching all at once would let
/// a slow client keep them in memory long after the history has dropped them.
struct PastEvents {
    path: String,
    recursive: bool,
    /// The first index that has not been searched.
    next: u64,
    /// The last index to replay. The hub delivers all later events.
    last: u64,
    /// Events that were fetched from the history but not sent yet.
    ahead: VecDeque<Arc<QueuedEvent>>,
}

impl PastEvents {
    /// Fetches more events, up to the backlog limit of a watcher.
    ///
    /// # Errors
    /// Code 401 if the history no longer reaches back that far.
    fn read(&mut self, tree: &Tree, unread: &UnreadEvents) -> Result<(), TreeError> {
        let (mut events, mut bytes) = (0, 0);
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
            (events, bytes) = (events + 1, bytes + slot.bytes());
            self.next = event.index() + 1;
            self.ahead.push_back(slot);
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.ahead.is_empty() && self.next > self.last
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
    share: Reservation,
    memory: ClientMemory,
    stream: bool,
    reach: Reach,
    shared: Arc<SharedState>,
    admission: Arc<Admission>,
    from: SocketAddr,
    _guard: Option<WatchGuard>,
    _place: StreamPlace,
}

impl V2Watch {
    /// Starts a watch for the client at `from`. If `since` is 0, the watch begins with the next event.
    ///
    /// # Errors
    /// Code 401 if the history no longer reaches back that far; too many watches.
    pub(crate) fn start(
        api: &ApiContext,
        (from, connection): (SocketAddr, &ConnectionState),
        (path, reach): (String, Reach),
        recursive: bool,
        since: u64,
        stream: bool,
    ) -> Result<V2Watch, ApiError> {
        let (shared, admission) = (api.handle.shared(), &api.admission);
        let place = connection.streams.take(&admission.watches).ok_or_else(|| {
            let what = format!("this member serves at most {} watches", admission.watches.all());
            ApiError::busy_with("watches", what)
        })?;
        let machine = shared.machine.read();
        let index = machine.tree.index();
        let since = if since == 0 { index + 1 } else { since };
        let ahead = VecDeque::new();
        let mut past = PastEvents { path: path.clone(), recursive, next: since, last: index, ahead };
        past.read(&machine.tree, &admission.unread)?;
        if !stream && !past.ahead.is_empty() {
            past.ahead.truncate(1);
            past.next = past.last + 1;
        }
        let queue = Arc::<EventQueue>::default();
        let mut guard = None;
        if stream || past.ahead.is_empty() {
            // Still under the lock on the machine: no event can be missed between the history and the hub.
            let since = since.max(index + 1);
            let request = WatchRequest { path: path.clone(), recursive, stream, since };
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
            share: Reservation::default(),
            memory: admission.answers(from),
            stream,
            reach,
            shared: Arc::clone(shared),
            admission: Arc::clone(admission),
            from,
            _guard: guard,
            _place: place,
        })
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Arc<Event>>> {
        if self.past.ahead.is_empty() && !self.past.is_done() {
            let read = self.past.read(&self.shared.machine.read().tree, &self.admission.unread);
            if read.is_err() {
                return Poll::Ready(self.cut_off());
            }
        }
        let next = match self.past.ahead.front() {
            Some(slot) => slot.event().map_or(NextEvent::TooSlow, NextEvent::Event),
            None => ready!(self.queue.poll_front(cx)),
        };
        Poll::Ready(match next {
            // The client may not read a file of that name. Its next request gets the error.
            NextEvent::Event(event)
                if self.reach == Reach::Content && is_of_file(&event, &self.past.path) =>
            {
                None
            }
            NextEvent::Event(event) => Some(event),
            NextEvent::TooSlow => self.cut_off(),
            NextEvent::End => None,
        })
    }

    /// Removes the front event after it has been encoded.
    fn take(&mut self) {
        if self.past.ahead.pop_front().is_none() {
            self.queue.pop();
        }
    }

    fn cut_off(&mut self) -> Option<Arc<Event>> {
        self.admission
            .log_limit(self.from, "watch ended: the client reads events more slowly than they occur");
        None
    }
}

impl WatchBody for V2Watch {
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                self.share = ready!(waiting.as_mut().poll(cx));
                self.waiting = None;
            }
            // The event stays in the queue, where it is shared with other watchers, until there is memory for its body.
            let Some(event) = ready!(self.poll_event(cx)) else { return Poll::Ready(None) };
            match fit(&self.memory, std::mem::take(&mut self.share), &event, self.shared.leader_now_ns()) {
                Ok(body) => {
                    self.take();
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
        self.stream
    }
}

/// Returns whether the event concerns `path`, and `path` is a file before or after it.
fn is_of_file(event: &Event, path: &str) -> bool {
    *event.node.path == *path && (!event.node.dir || event.prev.as_ref().is_some_and(|before| !before.dir))
}

/// Encodes an event if `reservation` can grow to hold it. Otherwise returns the number of bytes that it
/// needs.
fn fit(memory: &ClientMemory, mut share: Reservation, event: &Event, now_ns: i64) -> Result<Bytes, usize> {
    let estimate = v2::event_size(event);
    if !memory.grow(&mut share, estimate) {
        return Err(estimate);
    }
    let body = v2::event_body(event, now_ns);
    if memory.grow(&mut share, body.len()) { Ok(holding_memory(body, share)) } else { Err(body.len()) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::keyspace::v2::TreeOp;
    use crate::shared::limits::WATCHER_BACKLOG;

    fn set(tree: &mut Tree, key: &str) -> u64 {
        let (path, value) = (key.to_owned(), "v".repeat(100));
        let op = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
        tree.apply(&op).unwrap().event.index()
    }

    fn past(tree: &Tree, next: u64) -> PastEvents {
        let path = "/1/a".to_owned();
        PastEvents { path, recursive: false, next, last: tree.index(), ahead: VecDeque::new() }
    }

    fn all(past: &mut PastEvents, tree: &Tree, unread: &UnreadEvents) -> Vec<u64> {
        let mut seen = Vec::new();
        while !past.is_done() {
            past.read(tree, unread).unwrap();
            assert!(past.ahead.len() <= WATCHER_BACKLOG);
            seen.extend(past.ahead.drain(..).filter_map(|slot| slot.event()).map(|event| event.index()));
        }
        seen
    }

    #[test]
    fn a_file_is_no_content_of_the_directory_that_it_replaces() {
        let mut tree = Tree::new();
        let mut apply = |op: TreeOp| tree.apply(&op).unwrap().event;
        let set = |path: &str, dir| TreeOp::Set {
            path: path.to_owned(),
            dir,
            value: String::new(),
            expires_ns: None,
            refresh: false,
        };
        assert!(is_of_file(&apply(set("/1/a", false)), "/1/a"));
        let delete = TreeOp::Delete { path: "/1/a".to_owned(), dir: false, recursive: false };
        assert!(is_of_file(&apply(delete), "/1/a"), "it reveals the old value");
        assert!(!is_of_file(&apply(set("/1/a", true)), "/1/a"));
        assert!(!is_of_file(&apply(set("/1/a/b", false)), "/1/a"));
    }

    #[test]
    fn the_past_is_read_a_little_ahead_up_to_where_the_hub_delivers() {
        let (mut tree, unread) = (Tree::new(), UnreadEvents::new(1 << 30));
        let wanted: Vec<u64> = (0..450)
            .map(|_| {
                set(&mut tree, "/1/b");
                set(&mut tree, "/1/a")
            })
            .collect();
        let mut past = past(&tree, 1);
        set(&mut tree, "/1/a");
        assert_eq!(all(&mut past, &tree, &unread), wanted);
    }

    #[test]
    fn what_has_gone_from_the_history_is_not_skipped() {
        let (mut tree, unread) = (Tree::new(), UnreadEvents::new(1 << 30));
        for _ in 0..500 {
            set(&mut tree, "/1/a");
        }
        let mut past = past(&tree, 1);
        past.read(&tree, &unread).unwrap();
        past.ahead.clear();
        for _ in 0..1000 {
            set(&mut tree, "/1/b");
        }
        assert!(past.read(&tree, &unread).is_err());
    }
}
