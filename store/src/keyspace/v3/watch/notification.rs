//! The notifications that v3 watches send to clients, and the sink that queues them for a stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcd_proto::mvccpb::KeyValue;

use crate::keyspace::v3::request::V3Change;

/// The watch ID in notifications about a failed creation or about a whole stream.
pub const NO_ID: i64 = -1;

/// A change, with the previous value if a watch wants it.
#[derive(Debug)]
pub struct WatchEvent {
    pub change: V3Change,
    pub prev_kv: PrevKv,
    /// The total in which the event's memory counts until its last client has got it.
    counted_in: Option<Arc<AtomicUsize>>,
}

/// The key-value pair that a change has replaced.
#[derive(Debug, Clone, PartialEq)]
pub enum PrevKv {
    /// There was none, it was compacted, or no watch has requested it.
    None,
    Loaded(KeyValue),
    /// The pair was not loaded, because one small request can replace any amount of data. Whoever sends the
    /// event loads it, once there is memory for its encoded size.
    Unloaded {
        bytes: usize,
    },
}

/// The reason why a watch could not be created. The messages follow etcd's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchRefusal {
    /// The client has chosen an id that it uses already.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    /// No key can be in the range.
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    /// The start revision is negative.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// This member has reached its memory limit for watches.
    #[error("etcdserver: too many requests: this member cannot serve more watches")]
    TooMany,
}

/// A message to a client about one watch.
#[derive(Debug, Clone)]
pub struct Notification {
    /// The watch ID, or [`NO_ID`].
    pub id: i64,
    /// All changes up to this revision have been sent.
    pub revision: i64,
    pub content: NotificationContent,
}

/// The payload of a [`Notification`].
#[derive(Debug, Clone)]
pub enum NotificationContent {
    Created,
    /// The watch could not be created.
    Refused(WatchRefusal),
    /// The watch was canceled. The number is the compaction revision if a compaction was the cause, and
    /// otherwise 0.
    Canceled(i64),
    /// The watch was canceled, because its events of this revision do not fit into the member's memory.
    TooLarge(i64),
    /// There are no further events up to the notification's revision.
    Progress,
    /// Keys have changed, in this order.
    Events {
        /// The events, of which there is at least one.
        events: Vec<Arc<WatchEvent>>,
        /// The format that the client has requested.
        options: EventOptions,
    },
}

/// The options of a watch that determine how its events are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventOptions {
    /// Include the previous value (`prev_kv`).
    pub prev_kv: bool,
    /// Split a large revision into fragments.
    pub fragment: bool,
}

impl EventOptions {
    /// Returns the number of key-value pairs that a message with this many events can have.
    pub fn records(self, events: usize) -> usize {
        events * (1 + usize::from(self.prev_kv))
    }
}

/// Receives the notifications for one client's stream.
pub trait NotificationSink {
    /// Queues a notification. Returns `false` if the queue is too full for its events, in which case
    /// [`Watches::resume`](super::Watches::resume) must be called once there is space. Notifications without
    /// events are always accepted.
    fn send(&self, notification: Notification) -> bool;

    /// Works like [`Self::send`], for the events of a watch that is still behind after them. A sink can
    /// reject these events earlier, so that they leave space for the watches that are up to date.
    fn send_backlog(&self, notification: Notification) -> bool {
        self.send(notification)
    }

    /// Whether a message can be built from a number of key-value pairs that have `bytes` together.
    fn fits_one_message(&self, _records: usize, _bytes: usize) -> bool {
        true
    }

    /// The connection that the stream belongs to.
    fn connection(&self) -> u64 {
        0
    }
}

/// Returns the memory that a change takes once it has become an event.
pub(super) fn event_memory(change: &V3Change) -> usize {
    change.record.memory() + 128
}

impl Drop for WatchEvent {
    fn drop(&mut self) {
        if let Some(total) = &self.counted_in {
            total.fetch_sub(event_memory(&self.change), Ordering::Relaxed);
        }
    }
}

impl WatchEvent {
    pub fn new(change: V3Change, prev_kv: PrevKv) -> WatchEvent {
        WatchEvent { change, prev_kv, counted_in: None }
    }

    /// Adds the event's memory to `total` for as long as the event exists.
    pub(super) fn count_in(&mut self, total: &Arc<AtomicUsize>) {
        total.fetch_add(event_memory(&self.change), Ordering::Relaxed);
        self.counted_in = Some(Arc::clone(total));
    }

    /// Returns the approximate size of the event on the wire.
    pub fn bytes(&self, options: EventOptions) -> usize {
        let unloaded = match self.prev_kv {
            PrevKv::Unloaded { bytes } if options.prev_kv => bytes,
            _ => 0,
        };
        self.loaded_bytes(options) + unloaded
    }

    /// Returns the part of [`WatchEvent::bytes`] that is in memory.
    pub fn loaded_bytes(&self, options: EventOptions) -> usize {
        // The 32 bytes approximate the metadata and the protobuf framing.
        let bytes = |kv: &KeyValue| kv.key.len() + kv.value.len() + 32;
        let previous = match &self.prev_kv {
            PrevKv::Loaded(kv) if options.prev_kv => bytes(kv),
            _ => 0,
        };
        bytes(self.change.kv()) + previous
    }
}
