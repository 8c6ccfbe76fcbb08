//! The notices that a client gets about its watches.

use std::sync::Arc;

use etcd_proto::mvccpb::KeyValue;

use crate::keyspace::v3::request::V3Change;

/// The id of a watch that could not be created, and of what concerns a whole stream.
pub const NO_ID: i64 = -1;

/// A change, with the previous value if a watch wants it.
#[derive(Debug)]
pub struct WatchEvent {
    pub change: V3Change,
    /// The key with its value before; `None` if there was none, if a compaction has removed it, or if no watch wants it.
    pub before: Option<KeyValue>,
}

/// Why there is no watch. The words are etcd's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchRefusal {
    /// The client has chosen an id that it uses already.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    /// No key can be in the range.
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    /// A revision below 0.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// This member has as many as it can take.
    #[error("etcdserver: too many requests: this member cannot serve more watches")]
    TooMany,
}

/// A message to a client about one watch.
#[derive(Debug, Clone)]
pub struct Notice {
    /// The watch, or [`NO_ID`].
    pub id: i64,
    /// All changes up to this revision have been sent.
    pub revision: i64,
    pub content: NoticeContent,
}

/// What a [`Notice`] is about.
#[derive(Debug, Clone)]
pub enum NoticeContent {
    Created,
    /// The watch cannot begin.
    Refused(WatchRefusal),
    /// The watch has ended. The number is the revision of the compaction that has ended it, or 0.
    Canceled(i64),
    /// Nothing has happened up to the revision.
    Progress,
    /// Keys have changed, in this order.
    Events {
        /// At least one.
        events: Vec<Arc<WatchEvent>>,
        /// How the client wants them.
        form: EventForm,
    },
}

/// How a client wants changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventForm {
    /// Include the previous value (`prev_kv`).
    pub with_before: bool,
    /// Split a large revision into fragments.
    pub in_parts: bool,
}

/// Receives the notices for one client's stream.
pub trait NoticeSink {
    /// Queues a notice. Returns `false` if the queue is too full for its events; [`Watches::resume`](super::Watches::resume) must be
    /// called when there is room again. Other notices are always accepted, and so are events while no others wait.
    fn send(&self, notice: Notice) -> bool;

    /// The connection that the stream belongs to.
    fn connection(&self) -> u64 {
        0
    }
}

impl WatchEvent {
    /// About how many bytes a client is sent for it.
    pub fn bytes(&self, form: EventForm) -> usize {
        let bytes = |kv: &KeyValue| kv.key.len() + kv.value.len() + 32;
        bytes(self.change.kv()) + self.before.as_ref().filter(|_| form.with_before).map_or(0, bytes)
    }
}
