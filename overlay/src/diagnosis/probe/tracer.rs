//! Runs nftables traces, and deletes their tables afterwards.
//!
//! When a base chain is deleted, the kernel drops all packets in the netfilter queues, including those of new
//! containers that wait for [`crate::isolation`]. The tables therefore stay until no packet waits. That
//! happens in the background, because a diagnosis has a deadline.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::host::kernel::packet_queue::DRAIN_INTERVAL;
use crate::host::kernel::trace::{TraceScope, Tracing};
use crate::host::kernel::traced::TraceEvent;
use crate::host::system::mutex::lock;
use crate::host::system::tasks::reap_finished;

/// Runs the traces of one network and address family, one at a time.
#[derive(Default)]
pub(super) struct Tracer {
    /// The last trace, if its tables still exist. The lock is held while they are deleted.
    finished: Arc<Mutex<Option<Tracing>>>,
    /// The tasks that wait to delete the tables. Dropping the tracer aborts them, and deletes the tables at
    /// once.
    removals: std::sync::Mutex<JoinSet<()>>,
}

impl Tracer {
    /// Runs `probes` with tracing on, and returns their result with the trace's events. The tables are
    /// deleted as soon as `may_remove` is true for the time since the trace has ended.
    pub(super) async fn trace<T>(
        &self,
        scope: TraceScope,
        probes: impl Future<Output = T> + Unpin,
        may_remove: impl Fn(Duration) -> bool + Clone + Send + 'static,
    ) -> (T, Vec<TraceEvent>) {
        let previous = self.finished.lock().await.take();
        let start = move || match previous {
            Some(previous) => previous.restart(&scope),
            None => Tracing::start(&scope),
        };

        // The request's other probes run in this task, and would time out while it is blocked.
        let mut tracing = match spawn_blocking(start).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(tracing) => tracing,
            Err(error) => {
                debug!("cannot start nftables tracing: {error}");
                return (probes.await, Vec::new());
            }
        };
        let traced = tracing.during(probes).await;

        *self.finished.lock().await = Some(tracing);
        self.remove_when(may_remove);
        traced
    }

    fn remove_when(&self, may_remove: impl Fn(Duration) -> bool + Clone + Send + 'static) {
        let finished = Arc::clone(&self.finished);
        let ended = Instant::now();
        let remove = async move {
            loop {
                let mut tracing = Arc::clone(&finished).lock_owned().await;
                let may_remove = may_remove.clone();

                // The thread that deletes the tables asks itself, so that the answer is still true. There is
                // nothing to delete if a running trace has taken over the tables. It starts its own task.
                let attempt = spawn_blocking(move || may_remove(ended.elapsed()).then(|| *tracing = None));
                let Ok(None) = attempt.await else { return };
                sleep(DRAIN_INTERVAL).await;
            }
        };

        let mut removals = lock(&self.removals);
        reap_finished(&mut removals);
        removals.spawn(remove);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::UdpSocket;
    use std::pin::pin;

    use overlay_api::wire::mesh::PORT;
    use overlay_types::{Encapsulation, Family, Vni};
    use tokio::time::timeout;
    use weft_test_support::wait::{SILENCE, TIMEOUT};

    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};
    use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue, queued_packets, send_to};

    /// Traces one probe, and returns the number of events.
    async fn trace(tracer: &Tracer, may_remove: impl Fn(Duration) -> bool + Clone + Send + 'static) -> usize {
        let scope = TraceScope {
            vni: Vni::DEFAULT,
            family: Family::V4,
            encapsulation: Encapsulation::Udp(8472),
            devices: vec!["lo".to_owned()],
            probe_endpoint: Some([172, 17, 5, 254].into()),
        };
        tracer.trace(scope, pin!(async { send_to(PORT) }), may_remove).await.1.len()
    }

    async fn check_traces() {
        let _server = UdpSocket::bind(("127.0.0.1", PORT)).unwrap();
        let queue = TestQueue::open();
        let state = queue.state();
        let is_empty = move |_| state.may_delete_chains(Duration::ZERO);
        let tables_before = run("nft", &["list", "tables"]);
        send_to(QUEUED_PORT);

        let tracer = Tracer::default();
        let first_events = trace(&tracer, is_empty.clone()).await;
        let first_rules = run("nft", &["--stateless", "list", "ruleset"]);
        assert!(first_events > 0);
        sleep(SILENCE).await;
        assert_eq!(queued_packets(), 1, "a packet that has not been read yet is lost");

        let id = queue.socket().receive()[0].id;
        assert_eq!(trace(&tracer, is_empty).await, first_events);
        sleep(SILENCE).await;
        assert_eq!(run("nft", &["--stateless", "list", "ruleset"]), first_rules);
        assert_eq!(queued_packets(), 1);

        queue.drop_packet(id);
        let removed = async {
            while run("nft", &["list", "tables"]) != tables_before {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, removed).await.unwrap();
        assert_eq!(trace(&tracer, |_| false).await, first_events);
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn consecutive_traces_keep_queued_packets_and_leave_no_tables() {
        in_namespace(check_traces());
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn packets_between_two_traces_appear_in_neither() {
        in_namespace(async {
            let _server = UdpSocket::bind(("127.0.0.1", PORT)).unwrap();
            let tracer = Tracer::default();
            let first_events = trace(&tracer, |_| false).await;
            assert!(first_events > 0);

            // The rules of the finished trace still mark these packets.
            for _ in 0..100 {
                send_to(PORT);
            }
            assert_eq!(trace(&tracer, |_| false).await, first_events);
        });
    }
}
