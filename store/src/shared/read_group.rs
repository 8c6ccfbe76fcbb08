//! Batches linearizable reads, so that they share one `ReadIndex` request to the leader.
//!
//! Only the first read of a group wakes the Raft thread. Other reads may join until that thread sends the
//! request, so the response covers every write that was acknowledged before any of the reads arrived.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::consensus::replica::ReadWaiter;

/// A channel whose value becomes `true` when the applied state may be read. It is closed if the member stops.
pub type ReadReady = watch::Receiver<bool>;

/// A batch of reads that wait for the same `ReadIndex` response.
#[derive(Debug)]
pub struct ReadGroup {
    /// Whether more reads may join.
    is_open: Mutex<bool>,
    served: watch::Sender<bool>,
}

impl ReadGroup {
    /// Creates a group, and returns it with the channel for its first read.
    pub fn begin() -> (Arc<ReadGroup>, ReadReady) {
        let (served, ready) = watch::channel(false);
        (Arc::new(ReadGroup { is_open: Mutex::new(true), served }), ready)
    }

    /// Adds a read. Returns `None` if the group is already closed.
    pub fn join(&self) -> Option<ReadReady> {
        let is_open = self.is_open.lock();
        is_open.then(|| self.served.subscribe())
    }

    /// Releases all reads of the group.
    pub fn serve(&self) {
        self.served.send_replace(true);
    }
}

impl ReadWaiter for Arc<ReadGroup> {
    fn is_gone(&self) -> bool {
        // The Raft thread drops a group that has no readers left, so no read may join it afterwards.
        let mut is_open = self.is_open.lock();
        let is_gone = self.served.is_closed();
        *is_open &= !is_gone;
        is_gone
    }

    fn close(&self) {
        *self.is_open.lock() = false;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn reads_join_until_the_leader_is_asked() {
        let (group, first) = ReadGroup::begin();
        let second = group.join().unwrap();
        drop(first);
        assert!(!group.is_gone());
        group.close();
        assert!(group.join().is_none() && !*second.borrow());
        group.serve();
        assert!(*second.borrow());
    }

    #[test]
    fn abandoned_group_accepts_no_reads() {
        let (group, _) = ReadGroup::begin();
        assert!(group.is_gone() && group.join().is_none());
    }
}
