//! Runs nftables traces, and removes their tables afterwards. That happens in the background, because a
//! diagnosis has a deadline.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::debug;

use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::trace::{TraceScope, Tracing};
use crate::host::kernel::traced::TraceEvent;

/// Runs the traces of one network and address family, one at a time.
#[derive(Default)]
pub(super) struct Tracer {
    /// The lock is held until a trace has removed its rules.
    turn: Arc<Mutex<()>>,
}

impl Tracer {
    /// Runs `probes` with tracing on, and returns their result with the trace's events.
    pub(super) async fn trace<T>(
        &self,
        nftables: &Nftables,
        scope: TraceScope,
        probes: impl Future<Output = T> + Unpin,
    ) -> (T, Vec<TraceEvent>) {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let nftables = nftables.clone();
        let start = move || Tracing::start(&nftables, &scope).map(|tracing| (tracing, turn));

        // The request's other probes run in this task, and would time out while it is blocked.
        let mut started = match spawn_blocking(start).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(started) => started,
            Err(error) => {
                debug!("cannot start nftables tracing: {error}");
                return (probes.await, Vec::new());
            }
        };
        let traced = started.0.during(probes).await;
        spawn_blocking(move || drop(started));
        traced
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::UdpSocket;
    use std::pin::pin;
    use std::time::Duration;

    use overlay_api::wire::mesh::PORT;
    use overlay_types::{Encapsulation, Family, Vni};
    use tokio::time::{sleep, timeout};
    use weft_test_support::wait::{SILENCE, TIMEOUT};

    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};
    use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue, queued_packets, send_to};

    /// Traces one probe, and returns the number of events.
    async fn trace(tracer: &Tracer, nftables: &Nftables) -> usize {
        let scope = TraceScope {
            vni: Vni::DEFAULT,
            family: Family::V4,
            encapsulation: Encapsulation::Udp(8472),
            devices: vec!["lo".to_owned()],
            probe_endpoint: Some([172, 17, 5, 254].into()),
        };
        tracer.trace(nftables, scope, pin!(async { send_to(PORT) })).await.1.len()
    }

    async fn check_traces() {
        let _server = UdpSocket::bind(("127.0.0.1", PORT)).unwrap();
        let nftables = Nftables::start();
        let queue = TestQueue::open(&nftables);
        let tables_before = run("nft", &["list", "tables"]);
        send_to(QUEUED_PORT);

        let tracer = Tracer::default();
        let first_events = trace(&tracer, &nftables).await;
        assert!(first_events > 0);
        sleep(SILENCE).await;
        assert_eq!(queued_packets(), 1, "a packet that has not been read yet is lost");

        let id = queue.socket().receive()[0].id;
        assert_eq!(trace(&tracer, &nftables).await, first_events);
        sleep(SILENCE).await;
        assert!(!run("nft", &["list", "ruleset"]).contains("nftrace"));
        assert_eq!(queued_packets(), 1);

        queue.drop_packet(id);
        let removed = async {
            while run("nft", &["list", "tables"]) != tables_before {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, removed).await.unwrap();
        assert_eq!(trace(&tracer, &nftables).await, first_events);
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
            let (tracer, nftables) = (Tracer::default(), Nftables::start());
            let first_events = trace(&tracer, &nftables).await;
            assert!(first_events > 0);

            // The rules of the finished trace may still mark these packets.
            for _ in 0..100 {
                send_to(PORT);
            }
            assert_eq!(trace(&tracer, &nftables).await, first_events);
        });
    }
}
