#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests of the v3 watches, which compare the delivered events with a list of all changes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use proptest::prelude::*;

use super::catch_up::{READ_BYTES, READ_EVENTS};
use super::*;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::request::{V3Op, V3Request};

/// A fake client's queue. It holds up to `capacity` event notifications, and is drained only when the test
/// says so.
#[derive(Debug, Default)]
struct ClientQueue {
    waiting: VecDeque<Notification>,
    capacity: usize,
    is_full: bool,
    connection: u64,
}

type TestClient = Rc<RefCell<ClientQueue>>;

impl NotificationSink for TestClient {
    fn connection(&self) -> u64 {
        self.borrow().connection
    }

    fn send(&self, notification: Notification) -> bool {
        let mut queue = self.borrow_mut();
        let is_event = matches!(notification.content, NotificationContent::Events { .. });
        if is_event && !queue.waiting.is_empty() && queue.waiting.len() >= queue.capacity {
            queue.is_full = true;
            return false;
        }
        queue.waiting.push_back(notification);
        true
    }
}

/// A keyspace with its watches, one client (on stream 7), and a log of all changes.
struct WatchedKeyspace {
    keyspace: Keyspace,
    changes: Vec<V3Change>,
    watches: Watches<TestClient>,
    client: TestClient,
    received: Vec<Notification>,
}

impl WatchedKeyspace {
    fn new(capacity: usize) -> WatchedKeyspace {
        let client = TestClient::new(RefCell::new(ClientQueue { capacity, ..ClientQueue::default() }));
        let mut watches = Watches::new(1, 1 << 20);
        watches.skip(1);
        watches.open(7, Rc::clone(&client));
        WatchedKeyspace { keyspace: Keyspace::default(), changes: vec![], watches, client, received: vec![] }
    }

    /// Applies a request. Its changes are either dispatched to the watches, or skipped so that they must be
    /// read from the history.
    fn apply(&mut self, op: V3Op, is_dispatched: bool) {
        let changes = self.keyspace.apply(V3Request::internal(0, op)).unwrap().changes;
        self.changes.extend(changes.clone());
        if is_dispatched {
            let keyspace = &self.keyspace;
            let prev_kv = |change: &V3Change, max_bytes| keyspace.prev_kv_within(change, max_bytes);
            self.watches.dispatch(changes, prev_kv).unwrap();
        } else {
            self.watches.skip(self.keyspace.revision());
        }
    }

    fn put(&mut self, key: &str) {
        self.apply(V3Op::Put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() }), true);
    }

    fn create(&mut self, request: &WatchCreateRequest) {
        self.watches.create(7, request, self.keyspace.revision());
    }

    /// Makes the client read all queued notifications.
    fn drain(&mut self) {
        let mut queue = self.client.borrow_mut();
        self.received.extend(queue.waiting.drain(..).map(copied));
        let was_full = std::mem::take(&mut queue.is_full);
        drop(queue);
        if was_full {
            self.watches.resume(7);
        }
    }

    fn finish(&mut self) {
        self.drain();
        while self.watches.needs_catch_up() {
            self.watches.catch_up(|| &self.keyspace, 3).unwrap();
            self.drain();
        }
    }

    /// Returns the watch ID and revision of each progress notification received.
    fn progress(&mut self) -> Vec<(i64, i64)> {
        self.finish();
        let progress = self
            .received
            .iter()
            .filter(|notification| matches!(notification.content, NotificationContent::Progress));
        progress.map(|notification| (notification.id, notification.revision)).collect()
    }

    /// Returns the revision at which a watch was canceled because its events were too large, if any.
    fn too_large_revision(&self, id: i64) -> Option<i64> {
        self.received.iter().find_map(|notification| match notification.content {
            NotificationContent::TooLarge(revision) if notification.id == id => Some(revision),
            _ => None,
        })
    }

    /// Returns the revision and key of each event that a watch has received.
    fn received_events(&self, id: i64) -> Vec<(i64, Bytes)> {
        let mut delivered = Vec::new();
        for notification in self.received.iter().filter(|notification| notification.id == id) {
            let NotificationContent::Events { events, .. } = &notification.content else { continue };
            let last = delivered.last().map_or(0, |(revision, _)| *revision);
            assert!(events[0].change.at.main > last, "a revision was split across two notifications");
            delivered
                .extend(events.iter().map(|event| (event.change.at.main, event.change.kv().key.clone())));
            assert!(delivered.last().unwrap().0 <= notification.revision);
        }
        delivered
    }
}

/// Returns a client's own copy of a notification, which frees the member's events.
fn copied(mut notification: Notification) -> Notification {
    if let NotificationContent::Events { events, .. } = &mut notification.content {
        for event in events {
            let prev_kv = event.prev_kv.clone();
            *event = Arc::new(WatchEvent::new(event.change.clone(), prev_kv));
        }
    }
    notification
}

fn request(key: &str, end: &str, start_revision: i64) -> WatchCreateRequest {
    let key = key.to_owned().into();
    let range_end = end.to_owned().into();
    WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() }
}

#[derive(Debug, Clone)]
enum WatchStep {
    Put { key: u8, is_dispatched: bool },
    Delete { from: u8, to: u8, is_dispatched: bool },
    Create { from: u8, to: u8, back: i64 },
    Drain,
    Read,
}

fn step() -> impl Strategy<Value = WatchStep> {
    prop_oneof![
        6 => (0u8..6, prop::bool::weighted(0.9))
            .prop_map(|(key, is_dispatched)| WatchStep::Put { key, is_dispatched }),
        2 => (0u8..6, 0u8..7, prop::bool::ANY)
            .prop_map(|(from, to, is_dispatched)| WatchStep::Delete { from, to, is_dispatched }),
        2 => (0u8..6, 0u8..7, 0i64..9).prop_map(|(from, to, back)| WatchStep::Create { from, to, back }),
        1 => Just(WatchStep::Drain),
        2 => Just(WatchStep::Read),
    ]
}

proptest! {
    #[test]
    fn every_watch_receives_each_change_once_and_in_order(
        steps in prop::collection::vec(step(), 1..150),
        room in 1usize..6,
        max_matches in prop_oneof![0usize..4, Just(MAX_MATCHES)],
        // A change takes 257 bytes as a record, and 385 as an event.
        large_revision_bytes in prop_oneof![0usize..1000, Just(LARGE_REVISION_BYTES)],
        max_revision_bytes in prop_oneof![385usize..1600, Just(usize::MAX)],
    ) {
        let name = |key: u8| Bytes::from(vec![b'a' + key]);
        let mut world = WatchedKeyspace::new(room);
        world.watches.max_matches = max_matches;
        world.watches.large_revision_bytes = large_revision_bytes;
        world.watches.max_revision_bytes = max_revision_bytes;
        let mut created = Vec::new();
        for step in steps {
            // Events that the client has not read could cancel a watch too, which another test covers.
            if world.watches.unsent_large_bytes.load(Ordering::Relaxed) > max_revision_bytes {
                world.drain();
            }
            match step {
                WatchStep::Put { key, is_dispatched } => {
                    let put = PutRequest { key: name(key), ..PutRequest::default() };
                    world.apply(V3Op::Put(put), is_dispatched);
                }
                WatchStep::Delete { from, to, is_dispatched } => {
                    let delete = DeleteRangeRequest { key: name(from), range_end: name(to), prev_kv: false };
                    world.apply(V3Op::DeleteRange(delete), is_dispatched);
                }
                WatchStep::Create { from, to, back } if from < to => {
                    let start = (world.keyspace.revision() + 2 - back).max(0);
                    let from_revision = if start == 0 { world.keyspace.revision() + 1 } else { start };
                    created.push((name(from), name(to), from_revision));
                    let key = name(from);
                    let range_end = name(to);
                    world.create(&WatchCreateRequest {
                        key,
                        range_end,
                        start_revision: start,
                        ..Default::default()
                    });
                }
                WatchStep::Create { .. } => {}
                WatchStep::Drain => world.drain(),
                WatchStep::Read => world.watches.catch_up(|| &world.keyspace, 4).unwrap(),
            }
        }
        world.finish();
        for (id, (from, to, revision)) in created.into_iter().enumerate() {
            let id = i64::try_from(id).unwrap();
            let mut wanted: Vec<(i64, Bytes)> = world
                .changes
                .iter()
                .filter(|change| change.at.main >= revision && (&from..&to).contains(&&change.kv().key))
                .map(|change| (change.at.main, change.kv().key.clone()))
                .collect();
            // Only its own events can cancel a watch, and it gets all earlier ones.
            if let Some(too_large) = world.too_large_revision(id) {
                let events = wanted.iter().filter(|(revision, _)| *revision == too_large).count();
                prop_assert!(events * 385 > max_revision_bytes);
                wanted.retain(|(revision, _)| *revision < too_large);
            }
            prop_assert_eq!(world.received_events(id), wanted);
        }
    }
}

#[test]
fn clients_that_do_not_read_hold_a_bounded_share_of_large_revisions() {
    let mut world = WatchedKeyspace::new(usize::MAX);
    world.watches.large_revision_bytes = 1000;
    world.watches.max_revision_bytes = 10 * 385;
    ('a'..='j').for_each(|key| world.put(&key.to_string()));
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    world.apply(V3Op::DeleteRange(delete), false);
    let revision = world.keyspace.revision();

    // Each watch begins after the previous one was served, so it needs a read of its own.
    for _ in 0..4 {
        world.create(&request("a", "z", revision));
        while world.watches.needs_catch_up() {
            world.watches.catch_up(|| &world.keyspace, 3).unwrap();
        }
    }
    world.drain();
    world.create(&request("a", "z", revision));
    world.finish();

    let events = [0, 1, 2, 3, 4].map(|id| world.received_events(id).len());
    assert_eq!(events, [10, 10, 0, 0, 10]);
    assert_eq!([2, 3].map(|id| world.too_large_revision(id)), [Some(revision); 2]);
    assert_eq!(world.watches.unsent_large_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn writes_can_interleave_with_sending_a_large_revision() {
    let mut world = WatchedKeyspace::new(usize::MAX);
    world.watches.large_revision_bytes = 1000;
    ('a'..='j').for_each(|key| world.put(&key.to_string()));
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    world.apply(V3Op::DeleteRange(delete), false);
    world.create(&WatchCreateRequest { prev_kv: true, ..request("a", "z", world.keyspace.revision()) });

    let locks_of_last_step = std::cell::Cell::new(0);
    while world.watches.needs_catch_up() {
        locks_of_last_step.set(0);
        let lock = || {
            locks_of_last_step.update(|locks| locks + 1);
            &world.keyspace
        };
        world.watches.catch_up(lock, 3).unwrap();
    }
    world.drain();
    assert_eq!(world.received_events(0).len(), 10);
    assert!(locks_of_last_step.get() >= 10, "one lock was held for several previous values");
}

/// Returns a keyspace in which the key `a` has changed `changes` times, and whose client is never too slow.
fn with_history(changes: usize) -> WatchedKeyspace {
    let mut world = WatchedKeyspace::new(usize::MAX);
    (0..changes).for_each(|_| world.put("a"));
    world
}

proptest! {
    /// The greedy watches are on another stream of the same connection, or on many streams of another one.
    #[test]
    fn a_watch_gets_its_share_of_reads_however_many_others_are_created(
        start in 2i64..=101,
        other_starts in prop::collection::vec(1i64..=101, 1..5),
        connection in 0u64..2,
    ) {
        let mut world = with_history(100);
        let greedy = TestClient::new(RefCell::new(ClientQueue { connection, ..ClientQueue::default() }));
        let streams = if connection == 0 { 10..11 } else { 10..30 };
        streams.clone().for_each(|stream| world.watches.open(stream, Rc::clone(&greedy)));
        world.create(&request("a", "", start));
        let missed = usize::try_from(102 - start).unwrap();
        for stream in streams.cycle().take(4 * missed.div_ceil(5)) {
            for other_start in &other_starts {
                world.watches.create(stream, &request("quiet", "", *other_start), 101);
            }
            world.watches.catch_up(|| &world.keyspace, 5).unwrap();
        }
        world.drain();
        prop_assert_eq!(world.received_events(0).len(), missed);
    }
}

#[test]
fn watches_at_scattered_revisions_share_a_pass_over_the_history() {
    let mut world = with_history(500);
    (2..500).step_by(7).for_each(|start| world.create(&request("quiet", "", start)));
    (0..2 * 500 / 5).for_each(|_| world.watches.catch_up(|| &world.keyspace, 5).unwrap());
    assert_eq!(world.watches.unsynced(), 0);
}

#[test]
fn a_read_from_the_history_is_limited_in_bytes_and_in_events() {
    for (value_bytes, watches, first_read) in [(READ_BYTES / 4, 1, 4), (0, READ_EVENTS / 64, 64)] {
        let mut world = with_history(0);
        let put = PutRequest { key: "a".into(), value: vec![0; value_bytes].into(), ..PutRequest::default() };
        (0..first_read + 3).for_each(|_| world.apply(V3Op::Put(put.clone()), true));
        (0..watches).for_each(|_| world.create(&request("a", "", 1)));
        world.watches.catch_up(|| &world.keyspace, 256).unwrap();
        world.drain();
        assert_eq!(world.received_events(0).len(), first_read);
        world.finish();
        assert_eq!(world.received_events(0).len(), first_read + 3);
    }
}

#[test]
fn progress_waits_until_all_watches_are_synced() {
    let mut world = WatchedKeyspace::new(1);
    world.create(&request("a", "", 0));
    world.drain();
    for _ in 0..5 {
        world.put("a");
    }
    world.watches.request_progress(7);
    let has_progress = |world: &WatchedKeyspace| {
        world.received.iter().any(|notice| matches!(notice.content, NotificationContent::Progress))
    };
    world.drain();
    assert!(!has_progress(&world), "progress must wait for the four puts that did not fit into the queue");
    world.finish();
    let last = world.received.last().unwrap();
    assert!(
        matches!(last.content, NotificationContent::Progress) && (last.id, last.revision) == (NO_ID, 6),
        "{last:?}"
    );
    assert_eq!(world.received_events(0).len(), 5);
}

#[test]
fn no_progress_is_sent_before_the_start_revision() {
    for is_dispatched in [true, false] {
        let mut world = WatchedKeyspace::new(9);
        world.create(&request("a", "", 0));
        world.create(&WatchCreateRequest { progress_notify: true, ..request("a", "", 4) });
        world.watches.request_progress(7);
        for _ in 1..4 {
            world.watches.send_periodic_progress();
            assert_eq!(world.progress(), []);
            world.apply(V3Op::Put(PutRequest { key: "b".into(), ..PutRequest::default() }), is_dispatched);
        }
        assert_eq!(world.progress(), [(NO_ID, 4)]);
        world.watches.send_periodic_progress();
        assert_eq!(world.progress(), [(NO_ID, 4), (1, 4)]);
    }
}

#[test]
fn progress_is_sent_when_a_watch_on_a_future_revision_is_canceled() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&request("a", "", 0));
    world.create(&request("a", "", 100));
    world.watches.request_progress(7);
    assert_eq!(world.progress(), []);
    world.watches.cancel(7, 1);
    assert_eq!(world.progress(), [(NO_ID, 1)]);
}

/// The history can be ahead of the changes that have been dispatched.
#[test]
fn progress_is_never_behind_what_was_read_from_the_history() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&request("a", "", 1));
    world.watches.request_progress(7);
    let put = V3Op::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
    let changes = world.keyspace.apply(V3Request::internal(0, put)).unwrap().changes;
    assert_eq!((world.progress(), world.received_events(0).len()), (vec![], 1));
    world.watches.dispatch(changes, |_, _| Ok(PrevKv::None)).unwrap();
    assert_eq!((world.progress(), world.received_events(0).len()), (vec![(NO_ID, 2)], 1));
}

#[test]
fn only_idle_watches_get_periodic_progress() {
    let mut world = WatchedKeyspace::new(9);
    for key in ["a", "b"] {
        world.create(&WatchCreateRequest { progress_notify: true, ..request(key, "", 0) });
    }
    world.put("a");
    world.drain();
    world.received.clear();
    world.watches.send_periodic_progress();
    world.drain();
    assert_eq!(
        world.received.iter().map(|notice| (notice.id, notice.revision)).collect::<Vec<_>>(),
        [(1, 2)]
    );
    world.watches.send_periodic_progress();
    world.drain();
    assert_eq!(world.received.len(), 3);
}

#[test]
fn watch_on_a_compacted_revision_is_canceled() {
    let mut world = WatchedKeyspace::new(9);
    for _ in 0..5 {
        world.put("a");
    }
    world.apply(V3Op::Compact(CompactionRequest { revision: 4, physical: false }), true);
    world.create(&request("a", "", 3));
    world.create(&request("a", "", 4));
    world.finish();
    let canceled: Vec<(i64, i64)> = world
        .received
        .iter()
        .filter_map(|notice| match notice.content {
            NotificationContent::Canceled(compacted) => Some((notice.id, compacted)),
            _ => None,
        })
        .collect();
    assert_eq!(canceled, [(0, 4)]);
    assert_eq!(world.received_events(1).len(), 3);
}

#[test]
fn invalid_watches_are_rejected_with_etcd_messages() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&WatchCreateRequest { watch_id: 5, ..request("a", "", 0) });
    world.create(&WatchCreateRequest { watch_id: 5, ..request("a", "", 0) });
    world.create(&request("b", "a", 0));
    world.create(&request("a", "", -1));
    world.drain();
    let refused: Vec<String> = world
        .received
        .iter()
        .filter_map(|notice| match notice.content {
            NotificationContent::Refused(refused) if notice.id == NO_ID => Some(refused.to_string()),
            _ => None,
        })
        .collect();
    assert_eq!(refused.len(), 3, "{refused:?}");
    assert!(
        refused[0].contains("duplicate watch ID") && refused[1].contains("range is empty"),
        "{refused:?}"
    );
}

#[test]
fn filters_drop_events_and_prev_kv_is_sent_on_request() {
    let mut world = WatchedKeyspace::new(9);
    let filters = vec![FilterType::Noput as i32];
    world.create(&WatchCreateRequest { filters, prev_kv: true, ..request("a", "", 0) });
    let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
    world.apply(V3Op::Put(put), true);
    world.apply(V3Op::DeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() }), true);
    world.drain();
    let Some(Notification { content: NotificationContent::Events { events, .. }, .. }) =
        world.received.last()
    else {
        panic!("no event")
    };
    let [event] = &events[..] else { panic!("{events:?}") };
    assert!(event.change.record.is_delete);
    assert!(matches!(&event.prev_kv, PrevKv::Loaded(kv) if kv.value == "1"), "{event:?}");
    world.watches.close(7);
    assert!(world.watches.is_empty());
}
