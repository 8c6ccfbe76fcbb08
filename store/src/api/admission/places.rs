//! Limits the number of concurrent requests and streams, so that one connection cannot take all permits.
//!
//! Nothing waits for a permit: a stream may hold one forever, and a waiting request would use the memory that
//! the limit is meant to save. Instead, the last quarter of the permits is reserved for connections that hold
//! few.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A connection that holds fewer permits than this may take reserved permits.
const FEW: usize = 64;

/// The permits that all connections share.
#[derive(Debug)]
pub(crate) struct Places {
    free: Arc<Semaphore>,
    all: usize,
}

impl Places {
    pub(super) fn new(all: usize) -> Places {
        Places { free: Arc::new(Semaphore::new(all)), all }
    }

    /// Returns the total number of permits.
    pub(crate) fn all(&self) -> usize {
        self.all
    }

    /// Takes a permit for a connection that already holds `held` permits. Returns `None` if it may not have
    /// another.
    pub(crate) fn take(&self, held: usize) -> Option<OwnedSemaphorePermit> {
        let kept = self.all / 4;
        let has_few = held < (kept / 4).clamp(1, FEW);
        if !has_few && self.free.available_permits() <= kept {
            return None;
        }
        Arc::clone(&self.free).try_acquire_owned().ok()
    }
}

/// The permit of a v3 stream or a v2 watch. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct StreamPlace {
    _of_all: OwnedSemaphorePermit,
    _of_connection: Arc<()>,
}

/// Counts the streams of one connection.
#[derive(Debug, Default)]
pub(crate) struct StreamCount(Arc<()>);

impl StreamCount {
    /// Takes a permit for another stream of this connection, if it may have one.
    pub(crate) fn take(&self, places: &Places) -> Option<StreamPlace> {
        let of_all = places.take(Arc::strong_count(&self.0) - 1)?;
        Some(StreamPlace { _of_all: of_all, _of_connection: Arc::clone(&self.0) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_connections_leave_places_for_others() {
        let places = Places::new(1600);
        let greedy = || {
            let count = StreamCount::default();
            std::iter::from_fn(|| count.take(&places)).collect::<Vec<_>>()
        };
        let held = [greedy(), greedy(), greedy()];
        assert_eq!(held.each_ref().map(Vec::len), [1200, FEW, FEW]);
        let rest: Vec<_> = std::iter::from_fn(|| places.take(0)).collect();
        assert_eq!(rest.len(), 400 - 2 * FEW, "connections with one each can use all");
    }
}
