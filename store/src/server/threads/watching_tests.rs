#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the watch thread with concurrent writes, replaced states and slow clients.

use std::future::poll_fn;
use std::thread;

use etcd_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use tokio::time::timeout;
use weft_test_support::wait::{TIMEOUT, eventually};

use super::*;
use crate::keyspace::v3::request::{V3Op, V3Request};
use crate::keyspace::v3::watch::NotificationContent;
use crate::shared::limits::{MAX_NOTIFICATION_BYTES, STREAM_NOTIFICATION_BYTES};
use crate::shared::watch_inbox::WatchStream;
use crate::shared::watch_outbox::WatchConnection;
use crate::state_machine::membership::{Member, Membership};

struct TestWatchThread {
    inbox: Arc<WatchInbox>,
    machine: Arc<RwLock<Machine>>,
    thread: Option<thread::JoinHandle<Result<(), ArchiveError>>>,
}

impl TestWatchThread {
    fn start() -> TestWatchThread {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let machine = Arc::new(RwLock::new(Machine::bootstrap(Membership::bootstrap(vec![member]))));
        let inbox = Arc::new(WatchInbox::new(machine.read().keyspace.revision()));
        let thread_inbox = Arc::clone(&inbox);
        let thread_machine = Arc::clone(&machine);
        TestWatchThread {
            inbox,
            machine,
            thread: Some(thread::spawn(move || run(&thread_inbox, &thread_machine))),
        }
    }

    /// Writes a key. If `notify` is false, the watch thread is only informed that the state was replaced, as
    /// by a snapshot.
    fn put(&self, value: &[u8], notify: bool) {
        let put = PutRequest { key: "k".into(), value: value.to_vec().into(), ..PutRequest::default() };
        {
            let mut machine = self.machine.write();
            let outcome = machine.keyspace.apply(V3Request::internal(0, V3Op::Put(put))).unwrap();
            if notify {
                self.inbox.put_changes(&outcome.changes);
            } else {
                self.inbox.skip_to(machine.keyspace.revision());
            }
        }
        self.inbox.wake();
    }

    fn watch(&self, start_revision: i64) -> WatchStream {
        let stream = WatchStream::open(&self.inbox, &WatchConnection::internal());
        stream.create(WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() });
        stream
    }
}

impl Drop for TestWatchThread {
    fn drop(&mut self) {
        self.inbox.stop();
        self.thread.take().unwrap().join().unwrap().unwrap();
    }
}

/// Collects the revisions that a stream receives, up to `last`.
async fn received_revisions(stream: &WatchStream, last: i64) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.last() != Some(&last) {
        let notification = timeout(TIMEOUT, poll_fn(|cx| stream.poll_next(cx))).await.unwrap();
        if let NotificationContent::Events { events, .. } = notification.content {
            revisions.extend(events.iter().map(|event| event.change.at.main));
        }
    }
    revisions
}

#[tokio::test]
async fn slow_client_receives_all_events_with_bounded_buffering() {
    let fixture = TestWatchThread::start();
    let slow = fixture.watch(0);
    let fast = fixture.watch(1);
    // Write five times as much as may be buffered for one client.
    let value = vec![b'v'; 32 << 10];
    let last = 641;
    for _ in 0..640 {
        fixture.put(&value, true);
    }
    assert_eq!(received_revisions(&fast, last).await, (2..=last).collect::<Vec<_>>());
    assert!(fixture.inbox.totals().bytes.load(Ordering::Relaxed) <= STREAM_NOTIFICATION_BYTES + (64 << 10));
    assert_eq!(received_revisions(&slow, last).await, (2..=last).collect::<Vec<_>>());
    drop((slow, fast));
    eventually("the unread notifications to be dropped", TIMEOUT, || {
        (fixture.inbox.totals().bytes.load(Ordering::Relaxed) == 0 && !fixture.inbox.is_watched())
            .then_some(())
    });
}

#[tokio::test]
async fn old_watches_leave_space_in_the_queue_for_a_synced_watch() {
    let fixture = TestWatchThread::start();
    let value = vec![b'v'; 256 << 10];
    (0..40).for_each(|_| fixture.put(&value, true));
    let stream = fixture.watch(1);
    stream.create(WatchCreateRequest { key: "k".into(), ..Default::default() });
    // The first stream shares these reads or is ahead of them, so its queue is full afterwards.
    let other = fixture.watch(1);
    received_revisions(&other, 41).await;
    fixture.put(&value, true);
    received_revisions(&other, 42).await;
    let received = received_revisions(&stream, 42).await;
    assert!(received.len() * value.len() < STREAM_NOTIFICATION_BYTES, "{received:?}");
}

#[tokio::test]
async fn all_streams_of_a_connection_get_their_events_while_the_common_limit_is_exhausted() {
    let fixture = TestWatchThread::start();
    fixture.inbox.totals().record_enqueued(MAX_NOTIFICATION_BYTES, 0);
    (0..30).for_each(|n| fixture.put(&vec![b'v'; n % 3 * 30_000], true));
    let connection = WatchConnection::new(1);
    let read_from = async |start_revision| {
        let stream = WatchStream::open(&fixture.inbox, &connection);
        stream.create(WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() });
        assert_eq!(received_revisions(&stream, 31).await, (start_revision..=31).collect::<Vec<_>>());
    };
    futures_util::future::join_all((2..22).map(read_from)).await;
}

#[tokio::test]
async fn no_events_are_missed_when_the_state_is_replaced() {
    let fixture = TestWatchThread::start();
    let stream = fixture.watch(0);
    for revision in 2..200 {
        fixture.put(b"v", revision % 7 > 2);
    }
    assert_eq!(received_revisions(&stream, 199).await, (2..200).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_backlog_of_a_canceled_watch_is_dropped() {
    let fixture = TestWatchThread::start();
    let slow = fixture.watch(0);
    let other = fixture.watch(0);
    for _ in 0..64 {
        fixture.put(&vec![b'v'; 32 << 10], true);
    }
    slow.cancel(0);
    // The thread processes its inbox in order, so the watch is canceled by the time this write is delivered.
    fixture.put(b"v", true);
    received_revisions(&other, 66).await;
    let next = async || timeout(TIMEOUT, poll_fn(|cx| slow.poll_next(cx))).await.unwrap().content;
    assert!(matches!(next().await, NotificationContent::Created));
    assert!(matches!(next().await, NotificationContent::Canceled(0)));
    assert_eq!(fixture.inbox.totals().bytes.load(Ordering::Relaxed), 0);
}
