//! Passes the peers' messages to the raft thread, within a memory limit.
//!
//! The raft thread's queue limits only the number of messages, and one message may be as large as 16 MiB. So
//! each large message reserves memory while it is queued, from a budget that all connections share. When the
//! budget is exhausted, the connection stops reading. This backpressure reaches the sender, which can then
//! refuse its own clients. The wait ends after [`TIMEOUT`], so that the other members do not close their
//! connections when the raft thread is stuck, for example on its disk. The message is then dropped, which
//! raft tolerates.
//!
//! Small messages, including heartbeats and votes, reserve nothing, so other connections cannot delay them.
//! They do wait behind a large message on their own connection. They would wait as long in the queue, because
//! the raft thread drains the whole queue before it processes any message.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use raft::eraftpb::MessageType;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::shared::SharedState;
use crate::shared::inputs::{Delivery, Input};
use crate::wire::peer_message::PeerMessage;

/// The memory budget for all large messages that the raft thread has queued or is processing.
pub(super) const MAX_BYTES: usize = 256 << 20;
/// The size up to which a message reserves no memory: a queue full of such messages takes 256 MiB.
const SMALL_BYTES: usize = 16 << 10;
/// How long a message waits for memory.
const TIMEOUT: Duration = Duration::from_millis(250);
/// The number of bytes that one permit of the budget stands for.
const UNIT: usize = 4 << 10;

/// The memory-limited channel that carries the peers' messages to the raft thread.
pub(super) struct Inbox {
    inputs: SyncSender<Input>,
    budget: Arc<Semaphore>,
    units: usize,
    timeout: Duration,
    /// Each queued message holds a clone.
    queued: Arc<()>,
}

impl Inbox {
    /// Creates an inbox in which large messages may take `bytes` together.
    pub(super) fn new(inputs: SyncSender<Input>, bytes: usize) -> Inbox {
        let units = bytes / UNIT;
        Inbox {
            inputs,
            budget: Arc::new(Semaphore::new(units)),
            units,
            timeout: TIMEOUT,
            queued: Arc::default(),
        }
    }

    /// The raft thread's queue, for other inputs.
    pub(super) fn inputs(&self) -> &SyncSender<Input> {
        &self.inputs
    }

    /// Handles a message on this thread, if it needs no log write and overtakes no other message.
    /// Returns the message if it must be queued.
    pub(super) fn try_run_inline(&self, message: PeerMessage, shared: &SharedState) -> Option<PeerMessage> {
        let has_entries = (message.is_raft(MessageType::MsgAppend) || message.is_proposal())
            && !message.entries().is_empty();
        if has_entries || Arc::strong_count(&self.queued) > 1 {
            return Some(message);
        }

        let input = Input::Peer(Box::new(Delivery { message, permit: None, queued: None }));
        match shared.try_run_inline(input) {
            Err(Input::Peer(refused)) => Some(refused.message),
            _ => None,
        }
    }

    /// Passes on a message of `bytes` bytes when there is memory for it; `false` if it was dropped.
    pub(super) async fn put(&self, message: PeerMessage, bytes: usize) -> bool {
        // An empty entry takes two bytes in a frame, but much more in memory.
        let bytes = bytes + size_of_val(message.entries());
        let Ok(permit) = self.reserve(bytes).await else { return false };
        let queued = Some(Arc::clone(&self.queued));
        match self.inputs.try_send(Input::Peer(Box::new(Delivery { message, permit, queued }))) {
            Err(TrySendError::Full(_)) => {
                tokio::task::yield_now().await;
                false
            }
            // If the thread has ended, the member is stopping.
            Ok(()) | Err(TrySendError::Disconnected(_)) => true,
        }
    }

    async fn reserve(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, BudgetExhausted> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        // A message that is larger than the limit is admitted alone.
        let units = u32::try_from(bytes.div_ceil(UNIT).min(self.units)).unwrap_or(u32::MAX);
        let permit = timeout(self.timeout, Arc::clone(&self.budget).acquire_many_owned(units)).await;
        // The semaphore is never closed.
        permit.map_err(|_| BudgetExhausted)?.map(Some).map_err(|_| BudgetExhausted)
    }
}

/// No memory became available in time, so the message must be dropped.
struct BudgetExhausted;

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use raft::eraftpb::{Entry, Message};

    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
    const SHORT_TIMEOUT: Duration = Duration::from_millis(10);

    /// Creates an inbox with a budget for two messages of 64 KiB.
    fn inbox(queue: usize, timeout: Duration) -> (Inbox, Receiver<Input>) {
        let (inputs, received) = sync_channel(queue);
        (Inbox { timeout, ..Inbox::new(inputs, 128 << 10) }, received)
    }

    fn message(term: u64) -> PeerMessage {
        Message { term, ..Message::default() }.into()
    }

    fn next(received: &Receiver<Input>) -> Delivery {
        match received.try_recv().unwrap() {
            Input::Peer(delivery) => *delivery,
            _ => panic!("the input is not a peer message"),
        }
    }

    #[tokio::test]
    async fn large_messages_wait_for_memory_and_small_ones_do_not() {
        let (inbox, received) = inbox(16, LONG_TIMEOUT);
        assert!(inbox.put(message(1), 64 << 10).await && inbox.put(message(2), 64 << 10).await);
        let third = inbox.put(message(3), 64 << 10);
        tokio::pin!(third);
        tokio::select! {
            biased;
            _ = &mut third => panic!("a large message was admitted although the budget is exhausted"),
            put = inbox.put(message(4), SMALL_BYTES) => assert!(put, "a small message must be admitted"),
        }
        // The raft thread holds the reservation until it drops the message.
        let first = next(&received);
        tokio::select! {
            biased;
            _ = &mut third => panic!("the first message released its reservation too early"),
            () = tokio::task::yield_now() => {}
        }
        drop(first);
        assert!(third.await);
        let terms: Vec<u64> = (0..3).map(|_| next(&received).message.as_raft().unwrap().term).collect();
        assert_eq!(terms, [2, 4, 3]);
    }

    #[tokio::test]
    async fn large_message_is_dropped_after_a_timeout_if_the_raft_thread_is_stuck() {
        let (inbox, received) = inbox(16, SHORT_TIMEOUT);
        assert!(
            inbox.put(message(1), 1 << 30).await,
            "a message larger than the budget must be admitted alone"
        );
        assert!(!inbox.put(message(2), 64 << 10).await);
        assert!(inbox.put(message(3), SMALL_BYTES).await, "the next small message must be delivered");
        assert_eq!(next(&received).message.as_raft().unwrap().term, 1);
        assert!(inbox.put(message(4), 64 << 10).await);
    }

    #[tokio::test]
    async fn message_dropped_at_a_full_queue_releases_its_memory() {
        let (inbox, received) = inbox(1, LONG_TIMEOUT);
        assert!(inbox.put(message(1), 64 << 10).await);
        for _ in 0..10 {
            assert!(!inbox.put(message(2), 64 << 10).await);
        }
        drop(received);
        assert_eq!(inbox.budget.available_permits(), inbox.units);
    }

    #[tokio::test]
    async fn empty_entries_count_with_their_size_in_memory() {
        let (inbox, _received) = inbox(16, SHORT_TIMEOUT);
        let entries = vec![Entry::default(); 2000].into();
        let many = PeerMessage::Raft(Message { entries, ..Message::default() });
        assert!(inbox.put(many.clone(), 4000).await);
        assert!(
            !inbox.put(many, 4000).await,
            "8 KiB of frames must count as {} KiB",
            2 * size_of::<Entry>() * 2
        );
    }
}
