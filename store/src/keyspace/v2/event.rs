//! The events that describe changes to the v2 tree, and the bounded history from which watchers read past
//! events.

use std::collections::VecDeque;
use std::sync::Arc;

use super::node::NodeView;
use super::{TreeError, TreeErrorCode};

/// The kind of an event, as in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Action {
    Get,
    /// Created; the key did not exist.
    Create,
    /// Created or replaced.
    Set,
    /// Changed; the key existed.
    Update,
    Delete,
    /// Written after a comparison.
    CompareAndSwap,
    /// Removed after a comparison.
    CompareAndDelete,
    /// Removed because it has expired.
    Expire,
}

impl Action {
    /// The value of the `action` field in responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Action::Get => "get",
            Action::Create => "create",
            Action::Set => "set",
            Action::Update => "update",
            Action::Delete => "delete",
            Action::CompareAndSwap => "compareAndSwap",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Expire => "expire",
        }
    }
}

/// One change of the tree.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Event {
    /// The kind of change.
    pub action: Action,
    /// The node after the change; `node.modified` is the index of the event.
    pub node: NodeView,
    /// The node before the change; `None` if it did not exist.
    pub prev: Option<NodeView>,
    /// Whether the operation only refreshed a TTL. Such an event has an index and is kept in the history, but
    /// is not sent to watchers.
    pub refresh: bool,
}

impl Event {
    /// Returns the index of the tree after this event.
    pub fn index(&self) -> u64 {
        self.node.modified
    }

    /// Returns the approximate memory use of the event, which counts towards [`HISTORY_BYTES`]. The size
    /// depends only on the content, so that it is the same on all members.
    fn bytes(&self) -> usize {
        let view = |node: &NodeView| node.path.len() + node.value.as_ref().map_or(0, |value| value.len());
        EVENT_BYTES + view(&self.node) + self.prev.as_ref().map_or(0, view)
    }

    /// Whether the response has status 201 (created) and not 200.
    pub fn is_creation(&self) -> bool {
        matches!(self.action, Action::Create) || (matches!(self.action, Action::Set) && self.prev.is_none())
    }

    /// Returns whether this past event matches a watch on `path`.
    ///
    /// As in etcd, the path of a removed directory is compared as a plain prefix: the removal of `/foo` is
    /// also returned to a watcher of `/foobar` that asks for past events.
    fn matches(&self, path: &str, recursive: bool) -> bool {
        let key = &*self.node.path;
        let below = |dir: &str| dir == "/" || key.strip_prefix(dir).is_some_and(|rest| rest.starts_with('/'));
        let removed_dir = matches!(self.action, Action::Delete | Action::Expire)
            && self.prev.as_ref().is_some_and(|prev| prev.dir);
        !self.refresh && (key == path || (recursive && below(path)) || (removed_dir && path.starts_with(key)))
    }
}

/// The maximum total size of the history, although a single larger event is kept. Each event holds the value
/// of a key before and after the change, so 1000 events could otherwise take gigabytes.
///
/// This number and [`EVENT_BYTES`] determine the replicated state and must not change. A member with
/// different values would keep different events than its peers, and would reject its own checkpoint because
/// of a digest mismatch.
pub const HISTORY_BYTES: usize = 64 << 20;
/// The fixed overhead of an event, excluding its paths and values. It approximates the size of an [`Event`]
/// in memory, but must not follow changes to that type.
const EVENT_BYTES: usize = 232;

/// The most recent events of the whole tree. Their indexes are consecutive.
#[derive(Debug, Clone)]
pub struct EventHistory {
    events: VecDeque<Arc<Event>>,
    capacity: usize,
    bytes: usize,
}

impl EventHistory {
    /// Creates an empty history that keeps up to `capacity` events and [`HISTORY_BYTES`].
    pub fn new(capacity: usize) -> EventHistory {
        EventHistory { events: VecDeque::new(), capacity, bytes: 0 }
    }

    /// Appends an event, and removes the oldest ones beyond the limits.
    pub fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.bytes();
        self.events.push_back(event);
        let is_over = |history: &EventHistory| {
            history.events.len() > history.capacity
                || (history.bytes > HISTORY_BYTES && history.events.len() > 1)
        };
        while is_over(self) {
            self.bytes -= self.events.pop_front().map_or(0, |event| event.bytes());
        }
    }

    /// Returns the approximate memory of all events.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The events in the history, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Event>> {
        self.events.iter()
    }

    /// Index of the oldest event in the history; `None` if it is empty.
    pub fn first_index(&self) -> Option<u64> {
        self.events.front().map(|event| event.index())
    }

    /// Returns the first event at or after index `since` that matches a watch on `path`.
    ///
    /// # Errors
    /// Returns [`TreeErrorCode::EventCleared`] if the event at `since` has been dropped. `index` is the
    /// tree's index, for the error.
    pub fn scan(
        &self,
        path: &str,
        recursive: bool,
        since: u64,
        index: u64,
    ) -> Result<Option<Arc<Event>>, TreeError> {
        let first = self.first_index().unwrap_or(0);
        if since < first {
            let cause = format!("the requested history has been cleared [{first}/{since}]");
            return Err(TreeError { code: TreeErrorCode::EventCleared, cause, index });
        }
        let skip = usize::try_from(since - first).unwrap_or(usize::MAX);
        Ok(self.events.iter().skip(skip).find(|event| event.matches(path, recursive)).cloned())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn event(index: u64, bytes: usize) -> Arc<Event> {
        let node = NodeView {
            path: "/1/k".into(),
            value: Some("v".repeat(bytes).into()),
            dir: false,
            expires_ns: None,
            nodes: Vec::new(),
            modified: index,
            created: index,
        };
        Arc::new(Event { action: Action::Set, prev: Some(node.clone()), node, refresh: false })
    }

    /// These numbers must not change: otherwise members of different builds would keep different events, and
    /// could not read existing checkpoints.
    #[test]
    fn event_size_accounting_is_stable() {
        // Each case is the size of the values, and the expected index of the oldest event that remains.
        for (value_bytes, first) in [(130_836, 89), (130_837, 90), (130_580, 88), (130_581, 89)] {
            let mut history = EventHistory::new(1000);
            for index in 1..=600 {
                let event = Event { prev: None, ..(*event(index, value_bytes)).clone() };
                history.push(Arc::new(event));
            }
            assert_eq!(history.first_index(), Some(first), "values of {value_bytes} bytes");
        }
    }

    #[test]
    fn the_history_is_limited_by_events_and_bytes() {
        let mut history = EventHistory::new(1000);
        for index in 1..=1500 {
            history.push(event(index, 10));
        }
        assert_eq!((history.first_index(), history.iter().count()), (Some(501), 1000));
        for index in 1501..=1600 {
            history.push(event(index, 1 << 20));
        }
        let bytes: usize = history.iter().map(|event| event.bytes()).sum();
        assert_eq!(
            (history.bytes, history.iter().count()),
            (bytes, 31),
            "only the last 31 events of 2 MiB each must remain"
        );
        assert_eq!(history.scan("/1/k", false, 1599, 1600).unwrap().unwrap().index(), 1599);
        assert!(history.scan("/1/k", false, 1569, 1600).is_err(), "a request for a dropped event must fail");
        history.push(event(1601, HISTORY_BYTES));
        assert_eq!(history.first_index(), Some(1601), "the last event must be kept whatever its size");
    }
}
