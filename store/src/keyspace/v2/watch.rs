//! Dispatches the events of the v2 tree to watchers.
//!
//! The [`Hub`] indexes watchers by path and passes each event to the watchers that match it. An [`EventSink`]
//! then sends the event to the client. A sink that does not accept an event is removed, so a slow client
//! never blocks the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::event::Event;
use super::ops::OpOutcome;
use super::path;

/// The receiver of a watcher's events.
pub trait EventSink {
    /// Delivers the event. Returns `false` if the client has disconnected or is too slow.
    fn deliver(&self, event: &Arc<Event>) -> bool;
}

/// The parameters of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// The clean path in the tree.
    pub path: String,
    /// Whether to include the events of descendants.
    pub recursive: bool,
    /// Whether to keep sending events instead of stopping after the first.
    pub stream: bool,
    /// The lowest event index to deliver.
    pub since: u64,
}

/// Identifies a watcher. Ids are not reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatcherId(u64);

struct Watcher<S> {
    request: WatchRequest,
    sink: S,
}

/// All watchers of a tree.
pub struct Hub<S> {
    by_path: BTreeMap<String, BTreeMap<WatcherId, Watcher<S>>>,
    next: u64,
    count: usize,
}

impl<S> Default for Hub<S> {
    fn default() -> Hub<S> {
        Hub { by_path: BTreeMap::new(), next: 0, count: 0 }
    }
}

impl<S: EventSink> Hub<S> {
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no watchers.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a watcher for future events. Past events must be read from the
    /// [`EventHistory`](super::EventHistory) first.
    pub fn add(&mut self, request: WatchRequest, sink: S) -> WatcherId {
        let id = WatcherId(self.next);
        self.next += 1;
        self.count += 1;
        self.by_path.entry(request.path.clone()).or_default().insert(id, Watcher { request, sink });
        id
    }

    /// Removes a watcher of `path`, if it still exists.
    pub fn remove(&mut self, path: &str, id: WatcherId) {
        if let Some(watchers) = self.by_path.get_mut(path) {
            self.count -= usize::from(watchers.remove(&id).is_some());
            if watchers.is_empty() {
                self.by_path.remove(path);
            }
        }
    }

    pub fn clear(&mut self) {
        self.by_path.clear();
        self.count = 0;
    }

    /// Sends the event of an operation to all watchers that it matches, once to each: watchers of the key,
    /// recursive watchers above it unless it is hidden from them, and watchers of every path that was removed
    /// with it.
    pub fn notify(&mut self, outcome: &OpOutcome) {
        let event = &outcome.event;
        if event.refresh || self.by_path.is_empty() {
            return;
        }
        let key = &*event.node.path;
        if event.node.dir {
            self.notify_removed_below(outcome);
        }
        self.notify_at("/", event, false);
        for (end, _) in path::components(key) {
            self.notify_at(&key[..end], event, end == key.len());
        }
    }

    /// Notifies the watchers of the paths that were removed with a directory.
    fn notify_removed_below(&mut self, outcome: &OpOutcome) {
        // The character `0` follows the slash, so this range has all paths below the directory.
        let dir = &outcome.event.node.path;
        let below = self.by_path.range(format!("{dir}/")..format!("{dir}0")).map(|(path, _)| path);
        let removed: Vec<String> = below.filter(|path| outcome.has_removed(path)).cloned().collect();
        for path in removed {
            self.notify_at(&path, &outcome.event, true);
        }
    }

    fn notify_at(&mut self, watched_path: &str, event: &Arc<Event>, exact: bool) {
        let Some(watchers) = self.by_path.get_mut(watched_path) else { return };
        let key = &*event.node.path;
        let before = watchers.len();
        watchers.retain(|_, watcher| {
            let is_match = (exact || (watcher.request.recursive && !path::is_hidden_from(watched_path, key)))
                && event.index() >= watcher.request.since;
            // A watcher that is not a stream is removed after one event, and so is one whose sink did not
            // accept the event.
            !is_match || (watcher.sink.deliver(event) && watcher.request.stream)
        });
        self.count -= before - watchers.len();
        if watchers.is_empty() {
            self.by_path.remove(watched_path);
        }
    }
}
