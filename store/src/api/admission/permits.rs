//! Limits the number of concurrent requests and streams, so that one connection cannot take all permits.
//!
//! Nothing waits for a permit: a stream may hold one forever, and a waiting request would use the memory that
//! the limit is meant to save. Instead, the last quarter of the permits is reserved for connections that hold
//! few.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A connection that holds fewer permits than this may take reserved permits.
const RESERVE_THRESHOLD: usize = 64;

/// The permits that all connections share.
#[derive(Debug)]
pub(crate) struct PermitPool {
    free: Arc<Semaphore>,
    capacity: usize,
}

impl PermitPool {
    pub(super) fn new(capacity: usize) -> PermitPool {
        PermitPool { free: Arc::new(Semaphore::new(capacity)), capacity }
    }

    /// Returns the total number of permits.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Takes a permit for a connection that already holds `held` permits. Returns `None` if it may not have
    /// another.
    pub(crate) fn take(&self, held: usize) -> Option<OwnedSemaphorePermit> {
        let reserved = self.capacity / 4;
        let has_few = held < (reserved / 4).clamp(1, RESERVE_THRESHOLD);
        if !has_few && self.free.available_permits() <= reserved {
            return None;
        }
        Arc::clone(&self.free).try_acquire_owned().ok()
    }
}

/// The permit of a v3 stream or a v2 watch. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct StreamPermit {
    _pool_permit: OwnedSemaphorePermit,
    _connection_count: Arc<()>,
}

/// Counts the streams of one connection.
#[derive(Debug, Default)]
pub(crate) struct StreamCount(Arc<()>);

impl StreamCount {
    /// Takes a permit for another stream of this connection, if it may have one.
    pub(crate) fn take(&self, pool: &PermitPool) -> Option<StreamPermit> {
        let permit = pool.take(Arc::strong_count(&self.0) - 1)?;
        Some(StreamPermit { _pool_permit: permit, _connection_count: Arc::clone(&self.0) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_connections_leave_permits_for_others() {
        let pool = PermitPool::new(1600);
        let greedy = || {
            let count = StreamCount::default();
            std::iter::from_fn(|| count.take(&pool)).collect::<Vec<_>>()
        };
        let held = [greedy(), greedy(), greedy()];
        assert_eq!(held.each_ref().map(Vec::len), [1200, RESERVE_THRESHOLD, RESERVE_THRESHOLD]);
        let rest: Vec<_> = std::iter::from_fn(|| pool.take(0)).collect();
        assert_eq!(
            rest.len(),
            400 - 2 * RESERVE_THRESHOLD,
            "connections with one permit each must get all the rest"
        );
    }
}
