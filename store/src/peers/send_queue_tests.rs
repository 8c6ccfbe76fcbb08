//! Tests the send queue of a peer link over an in-memory pipe of limited capacity, on virtual time.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use weft_test_support::wait::TIMEOUT;

use super::dial::LinkError;
use super::frames::read_frame;
use super::send_queue::{MAX_QUEUED_BYTES, MAX_QUEUED_MESSAGES, SendQueue};
use super::{IO_TIMEOUT, KEEP_ALIVE};
use crate::wire::peer::{FRAME_HEADER_BYTES, PeerFrameKind};

/// The content of the entries whose clients have given up.
const CANCELLED: &[u8] = b"cancelled";

/// A send queue, its task, and the peer's end of its connection.
struct TestQueue {
    queue: Arc<SendQueue>,
    task: JoinHandle<LinkError>,
    remote: DuplexStream,
}

/// Returns a queue that is already connected to a pipe with a capacity of `pipe` bytes.
async fn setup(pipe: usize) -> TestQueue {
    let (local, remote) = duplex(pipe);
    let queue = Arc::new(SendQueue::new(Arc::default(), Some(Arc::new(|entry| entry.data == CANCELLED))));
    let served = Arc::clone(&queue);
    let task = tokio::spawn(async move { served.serve(Box::new(local)).await });
    tokio::task::yield_now().await;
    TestQueue { queue, task, remote }
}

impl TestQueue {
    /// Queues and flushes a message, as the raft thread does.
    fn send(&self, message: Message) -> bool {
        let fits = self.queue.enqueue(message.into());
        self.queue.try_flush();
        fits
    }

    /// The next message that arrives.
    async fn next(&mut self) -> Message {
        loop {
            match timeout(TIMEOUT, read_frame(&mut self.remote)).await.unwrap().unwrap().unwrap() {
                (PeerFrameKind::KeepAlive, _) => {}
                (_, body) => return <Message as protobuf::Message>::parse_from_bytes(&body).unwrap(),
            }
        }
    }
}

/// Returns an append message of `term` with one entry of `bytes` bytes.
fn message(term: u64, bytes: usize) -> Message {
    let mut message = Message { term, index: 1, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.mut_entries().push(Entry { index: 2, data: vec![7; bytes].into(), ..Entry::default() });
    message
}

#[tokio::test(start_paused = true)]
async fn messages_are_written_at_once_if_the_connection_has_capacity() {
    let mut fixture = setup(1 << 10).await;
    // Flush two messages together, without letting the task run.
    assert!(fixture.queue.enqueue(message(1, 10).into()) && fixture.send(message(2, 10)));
    fixture.task.abort();
    let mut arrived = Vec::new();
    fixture.remote.read_buf(&mut arrived).await.unwrap();
    let lengths = 2 * FRAME_HEADER_BYTES + protobuf::Message::compute_size(&message(1, 10)) as usize * 2;
    assert_eq!(arrived.len(), lengths);
}

#[tokio::test(start_paused = true)]
async fn blocked_messages_are_written_later_in_order() {
    let mut fixture = setup(64).await;
    for term in 1..=300 {
        // Some messages are larger than one write batch, and so are written in pieces.
        assert!(fixture.send(message(term, if term % 100 == 0 { 3 << 20 } else { 100 })));
        if term % 7 == 0 {
            tokio::task::yield_now().await;
        }
    }
    for term in 1..=300 {
        let got = fixture.next().await;
        assert_eq!(
            (got.term, got.entries[0].data.len()),
            (term, if term % 100 == 0 { 3 << 20 } else { 100 })
        );
    }
    // The connection is no longer blocked, so sending works without the task.
    assert!(fixture.send(message(301, 1)));
    fixture.task.abort();
    assert_eq!(fixture.next().await.term, 301);
}

#[tokio::test(start_paused = true)]
async fn queue_is_limited_by_messages_and_by_bytes() {
    let many = setup(64).await;
    let accepted = (0..2 * MAX_QUEUED_MESSAGES).take_while(|_| many.send(message(1, 1))).count();
    assert!(
        (MAX_QUEUED_MESSAGES..MAX_QUEUED_MESSAGES + MAX_QUEUED_MESSAGES / 2).contains(&accepted),
        "{accepted} messages were accepted; expected the queue limit plus the contents of the write buffer"
    );

    let large = setup(64).await;
    let accepted = (0..1000).take_while(|_| large.send(message(1, 1 << 20))).count();
    assert!((MAX_QUEUED_BYTES >> 20..=(MAX_QUEUED_BYTES >> 20) + 1).contains(&accepted), "{accepted}");
    // A message that exceeds the limit is accepted if the queue is empty.
    let single = setup(64).await;
    assert!(single.send(message(1, MAX_QUEUED_BYTES + 1)));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_kept_without_a_connection() {
    let queue = Arc::<SendQueue>::default();
    for _ in 0..2 * MAX_QUEUED_MESSAGES {
        assert!(queue.enqueue(message(1, 1000).into()));
    }
    queue.try_flush();
    let (local, mut remote) = duplex(1 << 20);
    let served = Arc::clone(&queue);
    let task = tokio::spawn(async move { served.serve(Box::new(local)).await });
    tokio::task::yield_now().await;
    queue.enqueue(message(2, 0).into());
    queue.try_flush();
    // Messages are dropped both before the connection opens and after it closes.
    task.abort();
    let _ = task.await;
    assert!(queue.enqueue(message(3, 0).into()));
    queue.try_flush();
    let mut arrived = Vec::new();
    remote.read_to_end(&mut arrived).await.unwrap();
    let length = FRAME_HEADER_BYTES + protobuf::Message::compute_size(&message(2, 0)) as usize;
    assert_eq!(arrived.len(), length);
}

#[tokio::test(start_paused = true)]
async fn keep_alives_are_sent_only_on_an_idle_link() {
    let begun = Instant::now();
    let mut fixture = setup(1 << 16).await;
    let (kind, _) = timeout(TIMEOUT, read_frame(&mut fixture.remote)).await.unwrap().unwrap().unwrap();
    assert_eq!(kind, PeerFrameKind::KeepAlive);
    assert!(begun.elapsed() >= KEEP_ALIVE);
    for term in 1..25 {
        assert!(fixture.send(message(term, 1)));
        tokio::time::sleep(KEEP_ALIVE / 10).await;
    }
    for _ in 1..25 {
        let (kind, _) = read_frame(&mut fixture.remote).await.unwrap().unwrap();
        assert_eq!(kind, PeerFrameKind::Raft);
    }
}

/// A peer does not time out while it keeps reading, however much data is queued.
#[tokio::test(start_paused = true)]
async fn stuck_peer_times_out_and_slow_peer_does_not() {
    let mut slow = setup(64).await;
    let stuck = setup(64).await;
    assert!(slow.send(message(1, 1 << 20)) && stuck.send(message(1, 1 << 20)));
    let given_up = timeout(3 * IO_TIMEOUT, stuck.task);
    let slow_reads = async {
        for _ in 0..(IO_TIMEOUT.as_secs() + 3) * 4 {
            slow.remote.read_exact(&mut [0; 64]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    let (error, ()) = tokio::join!(given_up, slow_reads);
    assert!(matches!(error, Ok(Ok(LinkError::Timeout(IO_TIMEOUT)))), "{error:?}");
    assert!(!slow.task.is_finished());
}

/// Messages to a member that was killed would be lost, so the queue must notice the close without sending.
#[tokio::test(start_paused = true)]
async fn closed_connection_is_detected_without_sending() {
    let TestQueue { queue, task, remote } = setup(64).await;
    assert!(queue.is_open());
    drop(remote);
    let error = timeout(TIMEOUT, task).await.unwrap().unwrap();
    assert!(matches!(error, LinkError::Closed), "{error}");
    assert!(!queue.is_open());
}

#[tokio::test(start_paused = true)]
async fn serve_returns_when_the_connection_breaks() {
    let TestQueue { queue, task, remote } = setup(64).await;
    drop(remote);
    // The sender detects the error and passes it to the task, unless the task detects it first.
    assert!(queue.enqueue(message(1, 1).into()));
    queue.try_flush();
    let error = timeout(TIMEOUT, task).await.unwrap().unwrap();
    assert!(matches!(error, LinkError::Io(_) | LinkError::Closed), "{error}");
    assert!(queue.enqueue(message(2, 1).into()), "the message must be silently dropped");
}

#[tokio::test(start_paused = true)]
async fn no_message_is_lost_or_cut_when_the_connection_is_replaced() {
    let mut fixture = setup(1 << 10).await;
    fixture.remote.write_all(&[0]).await.unwrap();
    while !fixture.queue.is_redial_requested() {
        tokio::task::yield_now().await;
    }
    // The message is larger than the pipe, so the switch is requested in the middle of a frame.
    assert!(fixture.send(message(1, 1 << 14)));
    let (local, remote) = duplex(1 << 10);
    let queue = Arc::clone(&fixture.queue);
    let switch = tokio::spawn(async move { queue.switch_to(Box::new(local)).await });
    assert_eq!(fixture.next().await, message(1, 1 << 14));
    while let Some((kind, _)) = read_frame(&mut fixture.remote).await.unwrap() {
        assert_eq!(kind, PeerFrameKind::KeepAlive);
    }
    fixture.remote = remote;
    switch.await.unwrap();
    assert!(!fixture.queue.is_redial_requested());
    assert!(fixture.send(message(2, 10)));
    assert_eq!(fixture.next().await, message(2, 10));
    drop(fixture.remote);
    timeout(TIMEOUT, fixture.task).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn cancelled_writes_that_wait_behind_a_full_connection_are_not_sent() {
    let with_entries = |msg_type, contents: &[&'static [u8]]| {
        let entry = |content: &&'static [u8]| Entry { data: (*content).into(), ..Entry::default() };
        Message { msg_type, entries: contents.iter().map(entry).collect(), ..Message::default() }
    };
    let mut fixture = setup(100).await;
    assert!(fixture.send(message(1, 1 << 17)));
    assert!(fixture.send(with_entries(MessageType::MsgPropose, &[CANCELLED])));
    assert!(fixture.send(with_entries(MessageType::MsgPropose, &[CANCELLED, b"awaited"])));
    assert!(fixture.send(with_entries(MessageType::MsgAppend, &[CANCELLED])));

    assert_eq!(fixture.next().await.term, 1);
    assert_eq!(fixture.next().await, with_entries(MessageType::MsgPropose, &[b"awaited"]));
    assert_eq!(
        fixture.next().await,
        with_entries(MessageType::MsgAppend, &[CANCELLED]),
        "the log must be sent whole"
    );
}
