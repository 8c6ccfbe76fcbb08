//! The queue of messages to one peer.
//!
//! The raft thread writes directly to the connection as long as that does not block, because waking another
//! thread would delay every message. The remaining messages wait in a bounded queue, and the link's task
//! writes them later. A forwarded write whose client gives up during that wait is not sent.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::Entry;
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::dial::{LinkError, PeerStream};
use super::{IO_TIMEOUT, KEEP_ALIVE, WRITE_BUFFER};
use crate::wire::peer::{FRAME_HEADER_BYTES, PeerFrameKind, frame_header};
use crate::wire::peer_message::PeerMessage;

/// The maximum number of queued messages for one peer.
pub(super) const MAX_QUEUED_MESSAGES: usize = 4096;
/// The maximum total size of the queued entries. A single message may exceed it.
pub(super) const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The maximum number of bytes written under the lock, which the raft thread and the task share.
const BATCH_BYTES: usize = 4 * WRITE_BUFFER;
/// How often [`SendQueue::switch_to`] checks whether the old connection has taken its last frame.
const SWITCH_RETRY: Duration = Duration::from_millis(5);

/// Tells whether an entry is the write of a client that has given up.
pub type CancellationCheck = Arc<dyn Fn(&Entry) -> bool + Send + Sync>;

/// The queue and connection to one peer. The raft thread writes without blocking, and the link's task writes
/// the rest.
#[derive(Default)]
pub(super) struct SendQueue {
    inner: Mutex<SendQueueState>,
    /// Wakes the link's task.
    wake: Notify,
    /// Bytes written to all connections.
    sent: Arc<AtomicU64>,
    is_cancelled: Option<CancellationCheck>,
}

#[derive(Default)]
struct SendQueueState {
    /// The connection, while there is one.
    stream: Option<Box<dyn PeerStream>>,
    queue: VecDeque<PeerMessage>,
    /// The size of the entries in the queue.
    queued_bytes: usize,
    /// The encoded frames. The bytes before `write_offset` have been written to the connection.
    frames: Vec<u8>,
    write_offset: usize,
    /// The connection accepts no data for now. Only the task writes until it does.
    blocked: bool,
    /// Bytes written to the connection since it was opened.
    total: u64,
    /// The counter that is shared with [`SendQueue::sent`].
    sent: Arc<AtomicU64>,
    /// A copy of [`SendQueue::is_cancelled`].
    is_cancelled: Option<CancellationCheck>,
    /// The value of `total` at the last keep-alive check.
    total_at_last_check: u64,
    /// Why the connection is broken.
    fault: Option<LinkError>,
    /// The peer has asked for a new connection.
    is_redial_requested: bool,
}

impl SendQueue {
    /// Creates a queue without a connection. It counts the written bytes in `sent`.
    pub(super) fn new(sent: Arc<AtomicU64>, is_cancelled: Option<CancellationCheck>) -> SendQueue {
        SendQueue { sent, is_cancelled, ..SendQueue::default() }
    }

    /// Queues a message; `false` if the queue is full. Without a connection the message is dropped: it would
    /// be stale when there is one again, and a long outage would fill the memory.
    pub(super) fn enqueue(&self, message: PeerMessage) -> bool {
        let mut inner = self.inner.lock();
        if !inner.is_open() {
            return true;
        }
        let bytes = entry_bytes(&message);
        let fits = inner.queued_bytes == 0 || inner.queued_bytes + bytes <= MAX_QUEUED_BYTES;
        if !fits || inner.queue.len() >= MAX_QUEUED_MESSAGES {
            return false;
        }
        inner.queued_bytes += bytes;
        inner.queue.push_back(message);
        true
    }

    /// Whether there is a connection that is not known to be broken.
    pub(super) fn is_open(&self) -> bool {
        self.inner.lock().is_open()
    }

    /// Writes as much of the queue as is possible without blocking, and wakes the link's task for the rest.
    pub(super) fn try_flush(&self) {
        let mut inner = self.inner.lock();
        if inner.blocked || inner.fault.is_some() || inner.is_idle() {
            return;
        }
        match inner.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(())) => return,
            Poll::Ready(Err(error)) => inner.fault = Some(error),
            Poll::Pending => {}
        }
        drop(inner);
        self.wake.notify_one();
    }

    /// Sends on this connection from now on, until it breaks.
    pub(super) async fn serve(&self, stream: Box<dyn PeerStream>) -> LinkError {
        *self.inner.lock() = SendQueueState {
            stream: Some(stream),
            sent: Arc::clone(&self.sent),
            is_cancelled: self.is_cancelled.clone(),
            ..SendQueueState::default()
        };
        let _closed = ResetOnDrop(self);
        loop {
            let closed = std::future::poll_fn(|cx| self.inner.lock().poll_closed(cx));
            tokio::select! {
                error = closed => return error,
                () = self.wake.notified() => {}
                () = tokio::time::sleep(KEEP_ALIVE) => if let Err(error) = self.inner.lock().keep_alive() {
                    return error;
                }
            }
            if let Err(error) = self.drain().await {
                return error;
            }
        }
    }

    /// Whether the peer has asked for a new connection, because its certificate was replaced.
    pub(super) fn is_redial_requested(&self) -> bool {
        self.inner.lock().is_redial_requested
    }

    /// Replaces the connection between two frames, so that no message is lost. Returns when the peer has read
    /// the old one to its end. [`SendQueue::serve`] must be running.
    pub(super) async fn switch_to(&self, stream: Box<dyn PeerStream>) {
        let old = loop {
            {
                let mut inner = self.inner.lock();
                if !inner.blocked && inner.frames.is_empty() {
                    inner.is_redial_requested = false;
                    break inner.stream.replace(stream);
                }
            }
            tokio::time::sleep(SWITCH_RETRY).await;
        };
        // Wake the task, which is still polling the old connection.
        self.wake.notify_one();
        let Some(mut old) = old else { return };
        // Closing a socket with unread data resets it, which discards what is not sent yet.
        let close = async {
            old.shutdown().await?;
            tokio::io::copy(&mut old, &mut tokio::io::sink()).await
        };
        let _ = timeout(IO_TIMEOUT, close).await;
    }

    /// Writes the whole queue. Times out only if the connection accepts no data for [`IO_TIMEOUT`].
    async fn drain(&self) -> Result<(), LinkError> {
        let mut total = self.inner.lock().total;
        loop {
            let written = std::future::poll_fn(|cx| self.inner.lock().poll(cx));
            if let Ok(written) = timeout(IO_TIMEOUT, written).await {
                return written;
            }
            let new_total = self.inner.lock().total;
            if new_total == total {
                return Err(LinkError::Timeout(IO_TIMEOUT));
            }
            total = new_total;
        }
    }
}

/// A guard that drops the connection and its queued messages when [`SendQueue::serve`] returns or is
/// cancelled.
struct ResetOnDrop<'a>(&'a SendQueue);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.inner.lock() = SendQueueState::default();
    }
}

impl SendQueueState {
    fn is_open(&self) -> bool {
        self.stream.is_some() && self.fault.is_none()
    }

    fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.frames.is_empty()
    }

    /// Queues a keep-alive frame if nothing was sent since the last call.
    fn keep_alive(&mut self) -> Result<(), LinkError> {
        if self.total == self.total_at_last_check && self.is_idle() {
            self.frames.extend(frame_header(PeerFrameKind::KeepAlive, 0)?);
        }
        self.total_at_last_check = self.total;
        Ok(())
    }

    /// Completes when the peer has closed the connection, as the kernel does for a member that was killed.
    /// The first writes after that would be lost without an error. Any data that the peer sends on this
    /// connection is a request to reconnect.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<LinkError> {
        let mut buffer = [0; 64];
        while let Some(stream) = &mut self.stream {
            let mut read = ReadBuf::new(&mut buffer);
            match ready!(Pin::new(stream).poll_read(cx, &mut read)) {
                Ok(()) if read.filled().is_empty() => return Poll::Ready(LinkError::Closed),
                Ok(()) => self.is_redial_requested = true,
                Err(error) => return Poll::Ready(error.into()),
            }
        }
        Poll::Pending
    }

    /// Writes the whole queue. Returns `Pending` if the connection would block or the batch limit is reached.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        if let Some(error) = self.fault.take() {
            return Poll::Ready(Err(error));
        }
        let written = self.poll_write(cx);
        self.blocked = written.is_pending();
        written
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let end = self.total + BATCH_BYTES as u64;
        loop {
            if self.total >= end {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.fill()?;
            let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
            let mut stream = Pin::new(stream);
            if self.frames.is_empty() {
                return stream.poll_flush(cx).map_err(LinkError::from);
            }
            let count = ready!(stream.as_mut().poll_write(cx, &self.frames[self.write_offset..]))?;
            if count == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into()));
            }
            self.write_offset += count;
            self.total += count as u64;
            self.sent.fetch_add(count as u64, Ordering::Relaxed);
            if self.write_offset == self.frames.len() {
                self.frames.clear();
                // Frees the memory that a large message has needed.
                self.frames.shrink_to(2 * WRITE_BUFFER);
                self.write_offset = 0;
            }
        }
    }

    /// Encodes queued messages as frames, until the write buffer is full.
    fn fill(&mut self) -> Result<(), LinkError> {
        while self.frames.len() < WRITE_BUFFER
            && let Some(mut message) = self.queue.pop_front()
        {
            self.queued_bytes -= entry_bytes(&message);

            // The replica has just checked the proposals that have not had to wait.
            if self.blocked
                && message.is_proposal()
                && let Some(is_cancelled) = &self.is_cancelled
            {
                message.retain_entries(|entry| !is_cancelled(entry));
                if message.entries().is_empty() {
                    continue;
                }
            }

            let start = self.frames.len();
            self.frames.extend([0; FRAME_HEADER_BYTES]);
            let kind = message.encode(&mut self.frames);
            let body_start = start + FRAME_HEADER_BYTES;
            let length = self.frames.len() - body_start;
            self.frames[start..body_start].copy_from_slice(&frame_header(kind, length)?);
        }
        Ok(())
    }
}

fn entry_bytes(message: &PeerMessage) -> usize {
    message.entries().iter().map(|entry| entry.data.len()).sum()
}
