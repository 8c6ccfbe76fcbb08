//! Confirms to `cli ping-mesh` that this host took part in the retry of paths that lost probes.
//!
//! A stalled host loses probes even in a healthy network. So `cli` opens a session before the retry and
//! releases it afterwards. During the session, this module keeps the probe endpoints attached and checks that
//! neither the process nor the task that sends the probes stalls.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use overlay_api::wire::mesh::TTL_S;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::{MAX_CONCURRENT_REQUESTS, Prober};
use crate::host::system::mutex::lock;

const TICK: Duration = Duration::from_millis(50);
/// The longest tolerated stall. A longer one can make a peer's probe time out.
const MAX_STALL: Duration = Duration::from_millis(500);

/// The open sessions of `cli`, oldest first.
#[derive(Default)]
pub(super) struct Participation(Mutex<VecDeque<Session>>);

struct Session {
    number: u64,
    release: oneshot::Sender<()>,
    /// The monitoring task. It returns whether the session ran without a stall.
    task: JoinSet<bool>,
    have_probes_stalled: bool,
}

impl Participation {
    /// Opens a session, which lasts until it is released or expires.
    pub(super) async fn join(&self, number: u64, probers: &[Arc<Prober>]) {
        let mut endpoints = Vec::new();
        for prober in probers {
            endpoints.extend(prober.endpoint.get(&prober.me, TICK).await);
        }

        let (release, released) = oneshot::channel();
        let mut task = JoinSet::new();
        let start = Instant::now();
        task.spawn(async move {
            let _held = endpoints;
            let (outcome, lag) = measure_lag(start, timeout(Duration::from_secs(TTL_S), released)).await;
            outcome.is_ok() && !is_stall(lag)
        });

        let mut sessions = lock(&self.0);
        if sessions.len() == MAX_CONCURRENT_REQUESTS {
            sessions.pop_front();
        }
        sessions.push_back(Session { number, release, task, have_probes_stalled: false });
    }

    /// Runs the `probes` of a request, and also returns their lag. Their task can stall while the
    /// session's task keeps running on another thread.
    pub(super) async fn monitor<T>(&self, probes: impl Future<Output = T>) -> (T, Duration) {
        let (outcome, lag) = measure_lag(Instant::now(), probes).await;
        if is_stall(lag) {
            for session in lock(&self.0).iter_mut() {
                session.have_probes_stalled = true;
            }
        }
        (outcome, lag)
    }

    /// Closes the session, and returns whether this host took part in all of it without a stall.
    pub(super) async fn release(&self, number: u64) -> bool {
        let session = {
            let mut sessions = lock(&self.0);
            sessions.iter().position(|session| session.number == number).and_then(|at| sessions.remove(at))
        };
        let Some(Session { release, mut task, have_probes_stalled, .. }) = session else { return false };
        let _ = release.send(());
        matches!(task.join_next().await, Some(Ok(true))) && !have_probes_stalled
    }
}

fn is_stall(lag: Duration) -> bool {
    TICK + lag >= MAX_STALL
}

/// Runs `work`, and also returns the longest delay of the current task since `start`.
async fn measure_lag<T>(start: Instant, work: impl Future<Output = T>) -> (T, Duration) {
    let mut work = pin!(work);
    let mut last_tick = start;
    let mut lag = Duration::ZERO;
    loop {
        let result = timeout(TICK, &mut work).await;

        // A late tick means that this task was not running, so it may have missed probes.
        let now = Instant::now();
        lag = lag.max((now - last_tick).saturating_sub(TICK));
        last_tick = now;

        if let Ok(outcome) = result {
            return (outcome, lag);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_replies_is_no_stall() {
        let participation = Participation::default();
        participation.join(1, &[]).await;

        participation.monitor(tokio::time::sleep(4 * MAX_STALL)).await;
        assert!(participation.release(1).await);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocked_probes_are_a_stall_although_other_threads_run() {
        let participation = Participation::default();
        participation.join(1, &[]).await;

        participation.monitor(async { std::thread::sleep(MAX_STALL) }).await;
        assert!(!participation.release(1).await);
    }
}
