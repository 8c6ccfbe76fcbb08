//! Confirms to `cli ping-mesh` that this host took part in the retry of paths that lost probes.
//!
//! A stalled host loses probes even in a healthy network. So `cli` opens a session before the retry and
//! releases it afterwards. During the session, this module keeps the probe endpoints attached and checks that
//! the process never stalls.

use std::collections::VecDeque;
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
}

impl Participation {
    /// Opens a session, which lasts until it is released or expires.
    pub(super) async fn join(&self, number: u64, probers: &[Arc<Prober>]) {
        let mut endpoints = Vec::new();
        for prober in probers {
            endpoints.extend(prober.endpoint.get(&prober.me, TICK).await);
        }

        let (release, mut released) = oneshot::channel();
        let mut task = JoinSet::new();
        let mut last_tick = Instant::now();
        task.spawn(async move {
            let _held = endpoints;
            let end = last_tick + Duration::from_secs(TTL_S);
            let mut has_stalled = false;
            while last_tick < end {
                let is_released = timeout(TICK, &mut released).await.is_ok();

                // A late tick means that this process was not running, so it may have missed probes.
                let now = Instant::now();
                if now - last_tick >= MAX_STALL {
                    has_stalled = true;
                }
                last_tick = now;

                if is_released {
                    return !has_stalled;
                }
            }
            false
        });

        let mut sessions = lock(&self.0);
        if sessions.len() == MAX_CONCURRENT_REQUESTS {
            sessions.pop_front();
        }
        sessions.push_back(Session { number, release, task });
    }

    /// Closes the session, and returns whether this host took part in all of it without a stall.
    pub(super) async fn release(&self, number: u64) -> bool {
        let session = {
            let mut sessions = lock(&self.0);
            sessions.iter().position(|session| session.number == number).and_then(|at| sessions.remove(at))
        };
        let Some(Session { release, mut task, .. }) = session else { return false };
        let _ = release.send(());
        matches!(task.join_next().await, Some(Ok(true)))
    }
}
