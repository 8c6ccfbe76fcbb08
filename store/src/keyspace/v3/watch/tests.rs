#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests of the v3 watches, which compare the delivered events with a list of all changes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use proptest::prelude::*;

use super::*;
use crate::keyspace::v3::request::{V3Op, V3Request};

/// A fake client's queue. It holds up to `capacity` event notifications, and is drained only when the test
/// says so.
#[derive(Debug, Default)]
struct ClientQueue {
    waiting: VecDeque<Notice>,
    room: usize,
    is_full: bool,
}

type TestClient = Rc<RefCell<ClientQueue>>;

impl NoticeSink for TestClient {
    fn send(&self, notice: Notice) -> bool {
        let mut queue = self.borrow_mut();
        let is_event = matches!(notice.content, NoticeContent::Events { .. });
        if is_event && !queue.waiting.is_empty() && queue.waiting.len() >= queue.room {
            queue.is_full = true;
            return false;
        }
        queue.waiting.push_back(notice);
        true
    }
}

/// A keyspace with its watches, one client, and a log of all changes.
struct WatchedKeyspace {
    keyspace: Keyspace,
    changes: Vec<V3Change>,
    watches: Watches<TestClient>,
    client: TestClient,
    heard: Vec<Notice>,
}

impl WatchedKeyspace {
    fn new(room: usize) -> WatchedKeyspace {
        let client = TestClient::new(RefCell::new(ClientQueue { room, ..ClientQueue::default() }));
        let mut watches = Watches::new(1, 1 << 20);
        watches.skip(1);
        watches.open(7, Rc::clone(&client));
        WatchedKeyspace { keyspace: Keyspace::default(), changes: vec![], watches, client, heard: vec![] }
    }

    /// Applies a request. Its changes are either dispatched to the watches, or skipped so that they must be
    /// read from the history.
    fn apply(&mut self, op: V3Op, is_told: bool) {
        let changes = self.keyspace.apply(V3Request::own(0, op)).unwrap().changes;
        self.changes.extend(changes.clone());
        if is_told {
            let keyspace = &self.keyspace;
            let before = |change: &V3Change| keyspace.before(&change.kv().key, change.at.main);
            self.watches.changes(changes, before).unwrap();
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
        self.heard.extend(queue.waiting.drain(..));
        let was_full = std::mem::take(&mut queue.is_full);
        drop(queue);
        if was_full {
            self.watches.resume(7);
        }
    }

    fn finish(&mut self) {
        self.drain();
        while self.watches.are_reading() {
            self.watches.read(&self.keyspace, 3).unwrap();
            self.drain();
        }
    }

    /// Returns the watch ID and revision of each progress notification received.
    fn progress(&mut self) -> Vec<(i64, i64)> {
        self.finish();
        let progress = self.heard.iter().filter(|notice| matches!(notice.content, NoticeContent::Progress));
        progress.map(|notice| (notice.id, notice.revision)).collect()
    }

    /// Returns the revision and key of each event that a watch has received.
    fn told(&self, id: i64) -> Vec<(i64, Bytes)> {
        let mut told = Vec::new();
        for notice in self.heard.iter().filter(|notice| notice.id == id) {
            let NoticeContent::Events { events, .. } = &notice.content else { continue };
            let last = told.last().map_or(0, |(revision, _)| *revision);
            assert!(events[0].change.at.main > last, "a revision was split across two notifications");
            told.extend(events.iter().map(|event| (event.change.at.main, event.change.kv().key.clone())));
            assert!(told.last().unwrap().0 <= notice.revision);
        }
        told
    }
}

fn request(key: &str, end: &str, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() }
}

#[derive(Debug, Clone)]
enum WatchStep {
    Put { key: u8, is_told: bool },
    Delete { from: u8, to: u8 },
    Create { from: u8, to: u8, back: i64 },
    Drain,
    Read,
}

fn step() -> impl Strategy<Value = WatchStep> {
    prop_oneof![
        6 => (0u8..6, prop::bool::weighted(0.9)).prop_map(|(key, is_told)| WatchStep::Put { key, is_told }),
        1 => (0u8..6, 0u8..6).prop_map(|(from, to)| WatchStep::Delete { from, to }),
        2 => (0u8..6, 0u8..7, 0i64..9).prop_map(|(from, to, back)| WatchStep::Create { from, to, back }),
        1 => Just(WatchStep::Drain),
        2 => Just(WatchStep::Read),
    ]
}

proptest! {
    #[test]
    fn every_watch_is_told_everything_once_and_in_order(
        steps in prop::collection::vec(step(), 1..150),
        room in 1usize..6,
    ) {
        let name = |key: u8| Bytes::from(vec![b'a' + key]);
        let mut world = WatchedKeyspace::new(room);
        let mut created = Vec::new();
        for step in steps {
            match step {
                WatchStep::Put { key, is_told } => {
                    let put = PutRequest { key: name(key), ..PutRequest::default() };
                    world.apply(V3Op::Put(put), is_told);
                }
                WatchStep::Delete { from, to } => {
                    let delete = DeleteRangeRequest { key: name(from), range_end: name(to), prev_kv: false };
                    world.apply(V3Op::DeleteRange(delete), true);
                }
                WatchStep::Create { from, to, back } if from < to => {
                    let start = (world.keyspace.revision() + 2 - back).max(0);
                    let from_revision = if start == 0 { world.keyspace.revision() + 1 } else { start };
                    created.push((name(from), name(to), from_revision));
                    let (key, range_end) = (name(from), name(to));
                    world.create(&WatchCreateRequest { key, range_end, start_revision: start, ..Default::default() });
                }
                WatchStep::Create { .. } => {}
                WatchStep::Drain => world.drain(),
                WatchStep::Read => world.watches.read(&world.keyspace, 4).unwrap(),
            }
        }
        world.finish();
        for (id, (from, to, revision)) in created.into_iter().enumerate() {
            let wanted: Vec<(i64, Bytes)> = world
                .changes
                .iter()
                .filter(|change| change.at.main >= revision && (&from..&to).contains(&&change.kv().key))
                .map(|change| (change.at.main, change.kv().key.clone()))
                .collect();
            prop_assert_eq!(world.told(i64::try_from(id).unwrap()), wanted);
        }
    }
}

#[test]
fn progress_waits_until_all_have_been_told_everything() {
    let mut world = WatchedKeyspace::new(1);
    world.create(&request("a", "", 0));
    world.drain();
    for _ in 0..5 {
        world.put("a");
    }
    world.watches.progress(7);
    let has_progress = |world: &WatchedKeyspace| {
        world.heard.iter().any(|notice| matches!(notice.content, NoticeContent::Progress))
    };
    world.drain();
    assert!(!has_progress(&world), "four puts did not fit into the queue");
    world.finish();
    let last = world.heard.last().unwrap();
    assert!(
        matches!(last.content, NoticeContent::Progress) && (last.id, last.revision) == (NO_ID, 6),
        "{last:?}"
    );
    assert_eq!(world.told(0).len(), 5);
}

#[test]
fn a_watch_is_told_no_progress_before_its_start() {
    for is_told in [true, false] {
        let mut world = WatchedKeyspace::new(9);
        world.create(&request("a", "", 0));
        world.create(&WatchCreateRequest { progress_notify: true, ..request("a", "", 4) });
        world.watches.progress(7);
        for _ in 1..4 {
            world.watches.remind();
            assert_eq!(world.progress(), []);
            world.apply(V3Op::Put(PutRequest { key: "b".into(), ..PutRequest::default() }), is_told);
        }
        assert_eq!(world.progress(), [(NO_ID, 4)]);
        world.watches.remind();
        assert_eq!(world.progress(), [(NO_ID, 4), (1, 4)]);
    }
}

#[test]
fn progress_is_told_when_the_watch_from_the_future_is_canceled() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&request("a", "", 0));
    world.create(&request("a", "", 100));
    world.watches.progress(7);
    assert_eq!(world.progress(), []);
    world.watches.cancel(7, 1);
    assert_eq!(world.progress(), [(NO_ID, 1)]);
}

/// The history can be ahead of the changes that have been dispatched.
#[test]
fn progress_is_never_behind_what_was_read_from_the_history() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&request("a", "", 1));
    world.watches.progress(7);
    let put = V3Op::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
    let changes = world.keyspace.apply(V3Request::own(0, put)).unwrap().changes;
    assert_eq!((world.progress(), world.told(0).len()), (vec![], 1));
    world.watches.changes(changes, |_| Ok(None)).unwrap();
    assert_eq!((world.progress(), world.told(0).len()), (vec![(NO_ID, 2)], 1));
}

#[test]
fn only_quiet_watches_are_reminded() {
    let mut world = WatchedKeyspace::new(9);
    for key in ["a", "b"] {
        world.create(&WatchCreateRequest { progress_notify: true, ..request(key, "", 0) });
    }
    world.put("a");
    world.drain();
    world.heard.clear();
    world.watches.remind();
    world.drain();
    assert_eq!(world.heard.iter().map(|notice| (notice.id, notice.revision)).collect::<Vec<_>>(), [(1, 2)]);
    world.watches.remind();
    world.drain();
    assert_eq!(world.heard.len(), 3);
}

#[test]
fn what_a_compaction_has_removed_ends_the_watch() {
    let mut world = WatchedKeyspace::new(9);
    for _ in 0..5 {
        world.put("a");
    }
    world.apply(V3Op::Compact(CompactionRequest { revision: 4, physical: false }), true);
    world.create(&request("a", "", 3));
    world.create(&request("a", "", 4));
    world.finish();
    let canceled: Vec<(i64, i64)> = world
        .heard
        .iter()
        .filter_map(|notice| match notice.content {
            NoticeContent::Canceled(compacted) => Some((notice.id, compacted)),
            _ => None,
        })
        .collect();
    assert_eq!(canceled, [(0, 4)]);
    assert_eq!(world.told(1).len(), 3);
}

#[test]
fn what_cannot_be_watched_is_refused_with_etcds_words() {
    let mut world = WatchedKeyspace::new(9);
    world.create(&WatchCreateRequest { watch_id: 5, ..request("a", "", 0) });
    world.create(&WatchCreateRequest { watch_id: 5, ..request("a", "", 0) });
    world.create(&request("b", "a", 0));
    world.create(&request("a", "", -1));
    world.drain();
    let refused: Vec<String> = world
        .heard
        .iter()
        .filter_map(|notice| match notice.content {
            NoticeContent::Refused(refused) if notice.id == NO_ID => Some(refused.to_string()),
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
fn filters_leave_out_and_the_value_before_is_given_on_request() {
    let mut world = WatchedKeyspace::new(9);
    let filters = vec![FilterType::Noput as i32];
    world.create(&WatchCreateRequest { filters, prev_kv: true, ..request("a", "", 0) });
    let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
    world.apply(V3Op::Put(put), true);
    world.apply(V3Op::DeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() }), true);
    world.drain();
    let Some(Notice { content: NoticeContent::Events { events, .. }, .. }) = world.heard.last() else {
        panic!("no event")
    };
    let [event] = &events[..] else { panic!("{events:?}") };
    assert!(event.change.record.is_delete);
    assert_eq!(event.before.as_ref().unwrap().value, "1");
    world.watches.close(7);
    assert!(world.watches.is_empty());
}
