//! The watches of the v3 API: matches changes against watches, and sends each watch its notifications in
//! order.
//!
//! Changes arrive as they are applied, and a synced watch receives them immediately. A watch that starts in
//! the past, or whose client is too slow, reads them from the keyspace's history until it has caught up.
//! Clients take turns at these reads (see `schedule`), and watches at nearby revisions share them. A slow
//! client therefore blocks no other client, and its queue is bounded.
//!
//! ```text
//! create --> catching up --done--> synced --the client's queue is full--> blocked
//!               ^                                                            |
//!               +------------------- the queue has space --------------------+
//! ```
//!
//! Each watch gets every change from its first revision on, exactly once and in order. The changes of one
//! revision come together. A watch is canceled at a revision whose events cannot fit into memory.

mod catch_up;
mod large;
mod matches;
mod notification;
mod ranges;
mod schedule;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use etcd_proto::etcdserverpb::WatchCreateRequest;
use etcd_proto::etcdserverpb::watch_create_request::FilterType;
use slab::Slab;

use self::large::LargeRead;
use self::matches::{MAX_MATCHES, Matches};
pub use self::notification::{
    EventOptions, NO_ID, Notification, NotificationContent, NotificationSink, PrevKv, WatchEvent,
    WatchRefusal,
};
use self::ranges::{IntervalTree, Span};
use self::schedule::{CatchUpSchedule, Reader};
use super::changes::LARGE_REVISION_BYTES;
use super::records::ArchiveError;
use super::request::V3Change;

/// Once a notification reaches this size, later revisions go into the next one.
const NOTIFICATION_BYTES: usize = 12 << 10;
/// The memory overhead of a watch, excluding its keys.
const WATCH_BYTES: usize = 512;
/// The size of the previous values that are loaded for one batch of changes, and shared by all its watches.
const PREV_KV_BYTES: usize = 2 << 20;

/// All watches of all streams.
#[derive(Debug)]
pub struct Watches<S> {
    streams: BTreeMap<u64, StreamWatches<S>>,
    /// All watches. The other fields refer to a watch by its slot number in this slab.
    all: Slab<V3Watch>,
    /// The key ranges of the synced watches.
    synced_ranges: IntervalTree,
    /// The key ranges of the watches that are catching up.
    catching_up_ranges: IntervalTree,
    catching_up: CatchUpSchedule,
    /// The number of watches that are not synced.
    unsynced: usize,
    /// The revision that must arrive before each waiting stream can get its progress notification.
    progress_due: BTreeMap<u64, i64>,
    /// The revision up to which all changes have arrived.
    revision: i64,
    /// The memory used by all watches, which is limited to `max_bytes`.
    bytes: usize,
    max_bytes: usize,
    /// The memory used by watches, for each connection that has any.
    connection_bytes: BTreeMap<u64, usize>,
    /// This is [`MAX_MATCHES`], except in tests.
    max_matches: usize,
    /// The read of a large revision. No other watch catches up until it has ended.
    large_read: Option<LargeRead>,
    /// This is [`LARGE_REVISION_BYTES`], except in tests.
    large_revision_bytes: usize,
    /// The memory that the events of one large revision may take.
    max_revision_bytes: usize,
    /// The memory of the events of large revisions that clients have not read yet.
    unsent_large_bytes: Arc<AtomicUsize>,
}

/// Where a batch of changes comes from.
#[derive(Debug, Clone, Copy)]
enum EventSource {
    /// The changes have just been applied.
    Applied,
    /// The history was read up to this revision, which may be later than the last change.
    History { until: i64 },
    /// The changes are those of this large revision.
    LargeRevision(i64),
}

/// The reason why a watch has not got all events of a batch, with the first revision that it lacks.
#[derive(Debug, Clone, Copy)]
enum Unsent {
    /// The stream's queue is full.
    Blocked(i64),
    /// No message can carry the events of the revision.
    TooLarge(i64),
}

#[derive(Debug)]
struct StreamWatches<S> {
    sink: S,
    /// The stream's watches, by id.
    watches: BTreeMap<i64, usize>,
    next_id: i64,
    /// The number of the stream's watches that are not synced.
    unsynced: usize,
    /// The watches that are blocked because the stream's queue was full.
    blocked: Vec<usize>,
    /// Whether the client has requested a progress notification that has not been sent yet.
    progress_requested: bool,
}

#[derive(Debug)]
struct V3Watch {
    connection: u64,
    stream: u64,
    /// The memory charged for this watch.
    bytes: usize,
    id: i64,
    span: Span,
    /// The revision from which the client asked to watch; 0 for "from now on".
    start: i64,
    /// The first revision that has not been sent to this watch.
    next: i64,
    state: WatchState,
    filter: WatchFilter,
    options: EventOptions,
    wants_progress: bool,
    /// Whether no events were sent since the last [`Watches::send_periodic_progress`].
    is_idle: bool,
}

/// The kinds of events that a watch does not want.
#[derive(Debug, Clone, Copy)]
struct WatchFilter {
    puts: bool,
    deletes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchState {
    /// The watch receives changes as they are applied.
    Synced,
    /// The watch reads past changes from the history.
    CatchingUp,
    /// The watch waits for space in its client's queue.
    Blocked,
}

impl V3Watch {
    fn reader(&self, slot: usize) -> Reader {
        Reader { connection: self.connection, stream: self.stream, slot }
    }

    fn wants(&self, change: &V3Change) -> bool {
        let is_filtered = if change.record.is_delete { self.filter.deletes } else { self.filter.puts };
        change.at.main >= self.next && !is_filtered
    }

    /// Returns the lowest revision that a progress notification may report. A client that reconnects resumes
    /// from that revision, so a lower one would give it changes from before its start, or repeat changes that
    /// it has read from the history.
    fn min_progress_revision(&self) -> i64 {
        self.start.max(self.next - 1)
    }
}

impl<S: NotificationSink> Watches<S> {
    /// Creates an empty set whose watches may use about `max_bytes` of memory.
    pub fn new(seed: u64, max_bytes: usize) -> Watches<S> {
        Watches {
            streams: BTreeMap::new(),
            all: Slab::new(),
            synced_ranges: IntervalTree::new(seed),
            catching_up_ranges: IntervalTree::new(!seed),
            catching_up: CatchUpSchedule::default(),
            unsynced: 0,
            progress_due: BTreeMap::new(),
            revision: 0,
            bytes: 0,
            max_bytes,
            connection_bytes: BTreeMap::new(),
            max_matches: MAX_MATCHES,
            large_read: None,
            large_revision_bytes: LARGE_REVISION_BYTES,
            max_revision_bytes: usize::MAX,
            unsent_large_bytes: Arc::default(),
        }
    }

    /// Limits the memory that the events of one revision may take. A watch that matches more is canceled.
    #[must_use]
    pub fn with_max_revision_bytes(self, max_revision_bytes: usize) -> Watches<S> {
        Watches { max_revision_bytes, ..self }
    }

    /// Whether there are no watches.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The number of watches.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the number of watches that are not synced.
    pub fn unsynced(&self) -> usize {
        self.unsynced
    }

    /// Adds a stream. Its ID must not be in use.
    pub fn open(&mut self, stream: u64, sink: S) {
        let watches = BTreeMap::new();
        let blocked = Vec::new();
        let stream_watches =
            StreamWatches { sink, watches, next_id: 0, unsynced: 0, blocked, progress_requested: false };
        self.streams.insert(stream, stream_watches);
    }

    /// Removes a stream with its watches.
    pub fn close(&mut self, stream: u64) {
        let Some(stream_watches) = self.streams.get_mut(&stream) else { return };
        stream_watches.progress_requested = false;
        self.progress_due.remove(&stream);
        for slot in std::mem::take(&mut stream_watches.watches).into_values() {
            self.remove(slot);
        }
        self.streams.remove(&stream);
    }

    /// Creates a watch. `revision` is the keyspace's revision at the time of the request.
    pub fn create(&mut self, stream: u64, request: &WatchCreateRequest, revision: i64) {
        let bytes = WATCH_BYTES + request.key.len() + request.range_end.len();
        let Some(stream_watches) = self.streams.get_mut(&stream) else { return };
        let connection = stream_watches.sink.connection();
        let connection_total = self.connection_bytes.get(&connection).unwrap_or(&0) + bytes;
        // A watch can live forever, so requests do not wait for memory. Instead, the last eighth of the
        // budget is reserved for connections that use at most 1/64 of that reserve.
        let reserved = self.max_bytes / 8;
        let is_full =
            self.bytes + bytes > self.max_bytes - if connection_total > reserved / 64 { reserved } else { 0 };
        let id = stream_watches.allocate_id(request.watch_id);
        // An empty key stands for the smallest possible key.
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key.clone() };
        let checked = match (id, Span::new(&key, &request.range_end)) {
            _ if is_full => Err(WatchRefusal::TooMany),
            _ if request.start_revision < 0 => Err(WatchRefusal::Compacted),
            (None, _) => Err(WatchRefusal::DuplicateId),
            (_, None) => Err(WatchRefusal::EmptyRange),
            (Some(id), Some(span)) => Ok((id, span)),
        };
        let (id, span) = match checked {
            Ok(checked) => checked,
            Err(refused) => {
                stream_watches.sink.send(Notification {
                    id: NO_ID,
                    revision,
                    content: NotificationContent::Refused(refused),
                });
                return;
            }
        };
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        self.bytes += bytes;
        self.connection_bytes.insert(connection, connection_total);
        let watch = V3Watch {
            connection,
            stream,
            bytes,
            id,
            span,
            start: request.start_revision,
            next: if request.start_revision == 0 { revision + 1 } else { request.start_revision },
            state: WatchState::Blocked,
            filter: WatchFilter {
                puts: has_filter(FilterType::Noput),
                deletes: has_filter(FilterType::Nodelete),
            },
            options: EventOptions { prev_kv: request.prev_kv, fragment: request.fragment },
            wants_progress: request.progress_notify,
            is_idle: true,
        };
        let next = watch.next;
        let slot = self.all.insert(watch);
        stream_watches.watches.insert(id, slot);
        stream_watches.unsynced += 1;
        self.unsynced += 1;
        stream_watches.sink.send(Notification { id, revision, content: NotificationContent::Created });
        self.set_state(
            slot,
            if next > self.revision { WatchState::Synced } else { WatchState::CatchingUp },
            next,
        );
    }

    pub fn cancel(&mut self, stream: u64, id: i64) {
        let Some(stream_watches) = self.streams.get(&stream) else { return };
        let Some(&slot) = stream_watches.watches.get(&id) else { return };
        self.end(slot, NotificationContent::Canceled(0));
    }

    /// Removes a watch, and tells its client why with a last notification.
    fn end(&mut self, slot: usize, content: NotificationContent) {
        let V3Watch { stream, id, .. } = self.all[slot];
        if let Some(stream_watches) = self.streams.get_mut(&stream) {
            stream_watches.watches.remove(&id);
            stream_watches.sink.send(Notification { id, revision: self.revision, content });
        }
        self.remove(slot);
    }

    /// Sends a progress notification to a stream as soon as all its watches are synced and have reached their
    /// start revision.
    pub fn request_progress(&mut self, stream: u64) {
        if let Some(stream_watches) = self.streams.get_mut(&stream) {
            stream_watches.progress_requested = true;
            self.try_send_progress(stream);
        }
    }

    /// Sends the progress notification that a stream has requested, if that is possible now.
    fn try_send_progress(&mut self, stream: u64) {
        let Some(stream_watches) = self.streams.get_mut(&stream) else { return };
        if !stream_watches.progress_requested || stream_watches.unsynced > 0 {
            return;
        }
        let min_revision =
            stream_watches.watches.values().map(|slot| self.all[*slot].min_progress_revision()).max();
        if let Some(min_revision) = min_revision.filter(|min_revision| *min_revision > self.revision) {
            self.progress_due.insert(stream, min_revision);
        } else {
            self.progress_due.remove(&stream);
            stream_watches.progress_requested = false;
            stream_watches.sink.send(Notification {
                id: NO_ID,
                revision: self.revision,
                content: NotificationContent::Progress,
            });
        }
    }

    /// Sends the progress notifications that have waited for the current revision.
    fn send_due_progress(&mut self) {
        let due = self.progress_due.iter().filter(|(_, min_revision)| **min_revision <= self.revision);
        for stream in due.map(|(stream, _)| *stream).collect::<Vec<_>>() {
            self.progress_due.remove(&stream);
            self.try_send_progress(stream);
        }
    }

    /// Sends a progress notification to each watch that has requested periodic ones and has been idle since
    /// the last call.
    pub fn send_periodic_progress(&mut self) {
        for (_, watch) in &mut self.all {
            let was_idle = std::mem::replace(&mut watch.is_idle, true);
            let is_reached =
                watch.state == WatchState::Synced && watch.min_progress_revision() <= self.revision;
            if watch.wants_progress && was_idle && is_reached {
                let notification = Notification {
                    id: watch.id,
                    revision: self.revision,
                    content: NotificationContent::Progress,
                };
                self.streams[&watch.stream].sink.send(notification);
            }
        }
    }

    /// Resumes the watches of a stream whose queue has space again.
    pub fn resume(&mut self, stream: u64) {
        let Some(stream_watches) = self.streams.get_mut(&stream) else { return };
        for slot in std::mem::take(&mut stream_watches.blocked) {
            let watch = self.all.get(slot).filter(|watch| watch.stream == stream);
            if watch.is_some_and(|watch| watch.state == WatchState::Blocked) {
                self.set_state(slot, WatchState::CatchingUp, self.all[slot].next);
            }
        }
    }

    /// Dispatches newly applied changes, which must be complete revisions, to the synced watches. `prev_kv`
    /// works like [`super::Keyspace::prev_kv_within`].
    ///
    /// # Errors
    /// Returns the first error from `prev_kv`.
    pub fn dispatch(
        &mut self,
        mut changes: Vec<V3Change>,
        prev_kv: impl FnMut(&V3Change, usize) -> Result<PrevKv, ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else { return Ok(()) };
        let from = first.at.main;
        self.revision = last.at.main;
        let limits = [usize::MAX, self.max_matches];
        let matches = Matches::find(&self.synced_ranges, &mut changes, limits, |slot, change| {
            self.all[slot].wants(change)
        });
        if let Some(first_slot) = matches.first_postponed_slot {
            self.fall_behind(from, first_slot);
        }
        self.send_events(&matches, changes, EventSource::Applied, prev_kv)?;
        self.send_due_progress();
        Ok(())
    }

    /// Advances to `revision` when the changes up to it will not be dispatched. Synced watches must then read
    /// them from the history.
    pub fn skip(&mut self, revision: i64) {
        let from = self.revision + 1;
        self.revision = revision;
        self.fall_behind(from, 0);
        self.send_due_progress();
    }

    /// Makes the synced watches from the slot `first_slot` on read the revisions since `from` from the
    /// history.
    fn fall_behind(&mut self, from: i64, first_slot: usize) {
        let is_missing = |(slot, watch): &(usize, &V3Watch)| {
            *slot >= first_slot && watch.state == WatchState::Synced && watch.next.max(from) <= self.revision
        };
        let missing: Vec<usize> = self.all.iter().filter(is_missing).map(|(slot, _)| slot).collect();
        for slot in missing {
            self.set_state(slot, WatchState::CatchingUp, self.all[slot].next.max(from));
        }
    }

    /// Sends changes to the watches that they match.
    fn send_events(
        &mut self,
        matches: &Matches,
        changes: Vec<V3Change>,
        source: EventSource,
        mut prev_kv: impl FnMut(&V3Change, usize) -> Result<PrevKv, ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let mut wants_prev_kv = vec![false; changes.len()];
        for &(slot, at) in &matches.pairs {
            wants_prev_kv[at] |= self.all[slot].options.prev_kv;
        }
        let mut events = Vec::with_capacity(changes.len());
        let mut loadable_bytes = PREV_KV_BYTES;
        for (change, is_wanted) in changes.into_iter().zip(wants_prev_kv) {
            let prev_kv = if is_wanted { prev_kv(&change, loadable_bytes)? } else { PrevKv::None };
            if let PrevKv::Loaded(kv) = &prev_kv {
                loadable_bytes = loadable_bytes.saturating_sub(kv.key.len() + kv.value.len());
            }
            let mut event = WatchEvent::new(change, prev_kv);
            if let EventSource::LargeRevision(_) = source {
                event.count_in(&self.unsent_large_bytes);
            }
            events.push(Arc::new(event));
        }

        let until = match source {
            EventSource::Applied => None,
            EventSource::History { until } | EventSource::LargeRevision(until) => Some(until),
        };
        for watch_matches in matches.pairs.chunk_by(|(one, _), (other, _)| one == other) {
            let slot = watch_matches[0].0;
            let events = watch_matches.iter().map(|&(_, at)| Arc::clone(&events[at]));
            match self.send_to_watch(slot, events, until) {
                Ok(()) => {}
                Err(Unsent::Blocked(revision)) => self.set_state(slot, WatchState::Blocked, revision),
                Err(Unsent::TooLarge(revision)) => self.end(slot, NotificationContent::TooLarge(revision)),
            }
        }
        Ok(())
    }

    /// Sends events to one watch, in as many notifications as needed.
    fn send_to_watch(
        &mut self,
        slot: usize,
        events: impl Iterator<Item = Arc<WatchEvent>>,
        until: Option<i64>,
    ) -> Result<(), Unsent> {
        let watch = &mut self.all[slot];
        watch.is_idle = false;
        let V3Watch { id, options, .. } = *watch;
        let sink = &self.streams[&watch.stream].sink;
        let is_backlog = until.is_some_and(|until| until < self.revision);
        let send = |events: Vec<Arc<WatchEvent>>, until: Option<i64>| {
            let (Some(first), Some(last)) = (events.first(), events.last()) else { return Ok(()) };
            let first = first.change.at.main;
            let last = last.change.at.main;
            let content = NotificationContent::Events { events, options };
            let notification = Notification { id, revision: until.unwrap_or(last), content };
            let is_sent = if is_backlog { sink.send_backlog(notification) } else { sink.send(notification) };
            if is_sent { Ok(()) } else { Err(Unsent::Blocked(first)) }
        };
        let mut batch = Vec::<Arc<WatchEvent>>::new();
        let mut bytes = 0;
        for event in events {
            let is_new_revision =
                batch.last().is_some_and(|last| last.change.at.main != event.change.at.main);
            if is_new_revision && bytes >= NOTIFICATION_BYTES {
                send(std::mem::take(&mut batch), None)?;
                bytes = 0;
            }

            let revision = event.change.at.main;
            bytes += event.bytes(options);
            batch.push(event);
            if !options.fragment && !sink.fits_one_message(options.records(batch.len()), bytes) {
                batch.retain(|event| event.change.at.main != revision);
                send(batch, None)?;
                return Err(Unsent::TooLarge(revision));
            }
        }
        send(batch, until)
    }

    /// Moves a watch to another state, in which it needs the changes from revision `next` on.
    fn set_state(&mut self, slot: usize, new_state: WatchState, next: i64) {
        let watch = &mut self.all[slot];
        let old_state = std::mem::replace(&mut watch.state, new_state);
        match old_state {
            WatchState::Synced => self.synced_ranges.remove(&watch.span, slot),
            WatchState::CatchingUp => {
                self.catching_up_ranges.remove(&watch.span, slot);
                self.catching_up.remove(watch.reader(slot), watch.next);
            }
            WatchState::Blocked => {}
        }
        watch.next = next;
        match (old_state, new_state) {
            (WatchState::Synced, WatchState::CatchingUp | WatchState::Blocked) => self.unsynced += 1,
            (WatchState::CatchingUp | WatchState::Blocked, WatchState::Synced) => self.unsynced -= 1,
            _ => {}
        }
        let Some(stream) = self.streams.get_mut(&watch.stream) else { return };
        match new_state {
            WatchState::Synced => self.synced_ranges.insert(&watch.span, slot),
            WatchState::CatchingUp => {
                self.catching_up_ranges.insert(&watch.span, slot);
                self.catching_up.insert(watch.reader(slot), next);
            }
            WatchState::Blocked => stream.blocked.push(slot),
        }
        match (old_state, new_state) {
            (WatchState::Synced, WatchState::CatchingUp | WatchState::Blocked) => stream.unsynced += 1,
            (WatchState::CatchingUp | WatchState::Blocked, WatchState::Synced) => {
                stream.unsynced -= 1;
                self.try_send_progress(self.all[slot].stream);
            }
            _ => {}
        }
    }

    /// Removes a watch that is already out of its stream's list.
    fn remove(&mut self, slot: usize) {
        let watch = self.all.remove(slot);
        if let Some(read) = &mut self.large_read {
            read.remove(slot);
        }
        self.bytes -= watch.bytes;
        self.unsynced -= usize::from(watch.state != WatchState::Synced);
        match watch.state {
            WatchState::Synced => self.synced_ranges.remove(&watch.span, slot),
            WatchState::CatchingUp => {
                self.catching_up_ranges.remove(&watch.span, slot);
                self.catching_up.remove(watch.reader(slot), watch.next);
            }
            WatchState::Blocked => {}
        }
        let was_unsynced = watch.state != WatchState::Synced;
        if let Some(stream) = self.streams.get_mut(&watch.stream) {
            stream.unsynced -= usize::from(was_unsynced);
            if let Entry::Occupied(mut held) = self.connection_bytes.entry(stream.sink.connection()) {
                *held.get_mut() -= watch.bytes;
                if *held.get() == 0 {
                    held.remove();
                }
            }
        }
        if was_unsynced || self.progress_due.get(&watch.stream) == Some(&watch.min_progress_revision()) {
            self.try_send_progress(watch.stream);
        }
    }
}

impl<S: NotificationSink> StreamWatches<S> {
    /// Returns the ID for a new watch: the client's choice, or the next free ID if that is 0. Returns `None`
    /// if the chosen ID is in use.
    fn allocate_id(&mut self, chosen: i64) -> Option<i64> {
        if chosen != 0 {
            return Some(chosen).filter(|id| !self.watches.contains_key(id));
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }
}

#[cfg(test)]
mod tests;
