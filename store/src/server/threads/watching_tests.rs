#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the watch thread with concurrent writes, replaced states and slow clients.

use std::future::poll_fn;
use std::thread;

use etcd_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use tokio::time::timeout;
use weft_test_support::wait::{PATIENCE, eventually};

use super::*;
use crate::keyspace::v3::request::{V3Op, V3Request};
use crate::keyspace::v3::watch::NoticeContent;
use crate::shared::limits::STREAM_NOTICE_BYTES;
use crate::shared::watch_inbox::WatchStream;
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
        let (to, of) = (Arc::clone(&inbox), Arc::clone(&machine));
        TestWatchThread { inbox, machine, thread: Some(thread::spawn(move || run(&to, &of))) }
    }

    /// Writes a key. If `notify` is false, the watch thread is only informed that the state was replaced, as
    /// by a snapshot.
    fn put(&self, value: &[u8], is_told: bool) {
        let put = PutRequest { key: "k".into(), value: value.to_vec().into(), ..PutRequest::default() };
        {
            let mut machine = self.machine.write();
            let outcome = machine.keyspace.apply(V3Request::own(0, V3Op::Put(put))).unwrap();
            if is_told {
                self.inbox.put_changes(&outcome.changes);
            } else {
                self.inbox.note_replaced(machine.keyspace.revision());
            }
        }
        self.inbox.wake();
    }

    fn watch(&self, start_revision: i64) -> WatchStream {
        let stream = WatchStream::open(&self.inbox, WatchStream::OWN);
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
async fn told(stream: &WatchStream, last: i64) -> Vec<i64> {
    let mut told = Vec::new();
    while told.last() != Some(&last) {
        let notice = timeout(PATIENCE, poll_fn(|cx| stream.poll_next(cx))).await.unwrap();
        if let NoticeContent::Events { events, .. } = notice.content {
            told.extend(events.iter().map(|event| event.change.at.main));
        }
    }
    told
}

#[tokio::test]
async fn who_reads_late_is_told_everything_and_little_waits_for_him() {
    let world = TestWatchThread::start();
    let (late, early) = (world.watch(0), world.watch(1));
    // Write five times as much as may be buffered for one client.
    let (value, last) = (vec![b'v'; 32 << 10], 641);
    for _ in 0..640 {
        world.put(&value, true);
    }
    assert_eq!(told(&early, last).await, (2..=last).collect::<Vec<_>>());
    assert!(world.inbox.totals().bytes.load(Ordering::Relaxed) <= STREAM_NOTICE_BYTES + (64 << 10));
    assert_eq!(told(&late, last).await, (2..=last).collect::<Vec<_>>());
    drop((late, early));
    eventually("the notices that nobody reads to be dropped", PATIENCE, || {
        (world.inbox.totals().bytes.load(Ordering::Relaxed) == 0 && !world.inbox.is_watched()).then_some(())
    });
}

#[tokio::test]
async fn a_state_that_takes_the_place_of_another_hides_nothing() {
    let world = TestWatchThread::start();
    let stream = world.watch(0);
    for revision in 2..200 {
        world.put(b"v", revision % 7 > 2);
    }
    assert_eq!(told(&stream, 199).await, (2..200).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_backlog_of_a_canceled_watch_is_dropped() {
    let world = TestWatchThread::start();
    let (late, other) = (world.watch(0), world.watch(0));
    for _ in 0..64 {
        world.put(&vec![b'v'; 32 << 10], true);
    }
    late.cancel(0);
    // The thread processes its inbox in order, so the watch is canceled by the time this write is delivered.
    world.put(b"v", true);
    told(&other, 66).await;
    let next = async || timeout(PATIENCE, poll_fn(|cx| late.poll_next(cx))).await.unwrap().content;
    assert!(matches!(next().await, NoticeContent::Created));
    assert!(matches!(next().await, NoticeContent::Canceled(0)));
    assert_eq!(world.inbox.totals().bytes.load(Ordering::Relaxed), 0);
}
