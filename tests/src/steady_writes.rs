//! A workload that sends v3 writes at a fixed rate, and checks that each one is applied at most once.
//!
//! Every write has its own key, whose version therefore counts how often it was applied. It also has its own
//! thread and connection, so that a write that hangs does not hold back the later ones.

#![expect(clippy::disallowed_methods, reason = "the writes are paced and timed in real time")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::api::{decoded, encoded, number, post, range};
use crate::keepalive::{KeepAliveConnection, NoResponse};
use crate::v2::MemberEndpoint;
use crate::wait::{SOON, TIMEOUT, wait_for};

const DIRECTORY: &str = "/steady";
/// The time between two writes through one member.
const INTERVAL: Duration = Duration::from_millis(20);
/// No further write is sent while this many are pending, which keeps within the default limit on open files.
const MAX_PENDING: usize = 600;

/// The writes that have been sent so far.
#[derive(Debug, Default)]
pub struct SteadyWrites {
    sent: AtomicUsize,
    pending: AtomicUsize,
    acknowledged: AtomicUsize,
    /// For each key, when its write was acknowledged, or why it failed.
    outcomes: Mutex<BTreeMap<String, Result<Instant, String>>>,
}

/// What the clients have noticed.
#[derive(Debug)]
pub struct WriteSummary {
    /// The longest time between two acknowledgements.
    pub pause: Duration,
    /// The error of each write that has failed.
    pub errors: Vec<String>,
    /// The number of failed writes that were applied nevertheless.
    pub failed_but_applied: usize,
}

/// Sets a flag when it is dropped, so that the writes also end after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SteadyWrites {
    /// Writes through each of `endpoints` while `action` runs, and then waits for the pending writes.
    pub fn during<T>(&self, endpoints: &[MemberEndpoint<'_>], action: impl FnOnce() -> T) -> T {
        let is_stopped = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(is_stopped);
            scope.spawn(move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    if self.pending.load(Ordering::Relaxed) < MAX_PENDING {
                        for endpoint in endpoints {
                            scope.spawn(move || self.write(endpoint));
                        }
                    }
                    std::thread::sleep(INTERVAL);
                }
            });
            action()
        })
    }

    fn write(&self, endpoint: &MemberEndpoint<'_>) {
        let key = format!("{DIRECTORY}/{}", self.sent.fetch_add(1, Ordering::Relaxed));
        self.pending.fetch_add(1, Ordering::Relaxed);
        let outcome = put(endpoint, &key).map(|()| Instant::now()).map_err(|error| format!("{error:#}"));
        self.pending.fetch_sub(1, Ordering::Relaxed);
        self.acknowledged.fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner).insert(key, outcome);
    }

    /// Waits until `count` further writes have been acknowledged.
    ///
    /// # Errors
    /// Fails if the wait times out.
    pub fn wait_more(&self, count: usize) -> Result<()> {
        let goal = self.acknowledged.load(Ordering::Relaxed) + count;
        wait_for("acknowledged writes", TIMEOUT, || {
            let acknowledged = self.acknowledged.load(Ordering::Relaxed);
            ensure!(acknowledged >= goal, "{acknowledged} of {goal}");
            Ok(())
        })
    }

    /// Compares the outcomes of the writes with the keys in the store.
    ///
    /// # Errors
    /// Fails if a write was applied twice, or if an acknowledged write is missing.
    pub fn check(&self, endpoint: &MemberEndpoint<'_>) -> Result<WriteSummary> {
        let versions = wait_for("the written keys", TIMEOUT, || versions(endpoint))?;
        let mut times = Vec::new();
        let mut errors = Vec::new();
        let mut failed_but_applied = 0;
        for (key, outcome) in &*self.outcomes.lock().unwrap_or_else(PoisonError::into_inner) {
            let version = versions.get(key).copied().unwrap_or(0);
            ensure!(version <= 1, "the write of {key} was applied more than once: its version is {version}");
            match outcome {
                Ok(time) => {
                    ensure!(version == 1, "the acknowledged write of {key} is lost");
                    times.push(*time);
                }
                Err(error) => {
                    errors.push(error.clone());
                    failed_but_applied += usize::from(version == 1);
                }
            }
        }
        times.sort_unstable();
        let pause = times.windows(2).map(|pair| pair[1] - pair[0]).max();
        Ok(WriteSummary {
            pause: pause.context("fewer than two writes were acknowledged")?,
            errors,
            failed_but_applied,
        })
    }

    /// Sends an acknowledged write a second time, to show that [`SteadyWrites::check`] would notice it.
    ///
    /// # Errors
    /// Fails if there is no such write, or if the store does not accept it.
    pub fn plant_duplicate(&self, endpoint: &MemberEndpoint<'_>) -> Result<()> {
        let outcomes = self.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        let (key, _) =
            outcomes.iter().find(|(_, outcome)| outcome.is_ok()).context("no write was acknowledged")?;
        wait_for("the duplicate write", TIMEOUT, || put(endpoint, key))
    }
}

fn put(endpoint: &MemberEndpoint<'_>, key: &str) -> Result<()> {
    let body = json!({"key": encoded(key)}).to_string();
    let sent = KeepAliveConnection::new(endpoint.ns, endpoint.address).send(&post("/v3/kv/put", &body), SOON);
    let reply = sent.map_err(|(NoResponse::NotSent(why) | NoResponse::Unknown(why))| why)?;
    ensure!(reply.status == 200, "{}: {}", reply.status, reply.text());
    Ok(())
}

/// Returns the version of each key of the workload.
fn versions(endpoint: &MemberEndpoint<'_>) -> Result<BTreeMap<String, u64>> {
    let body = endpoint.send(&post("/v3/kv/range", &range(DIRECTORY).to_string()))?.json()?;
    let keys = body["kvs"].as_array().with_context(|| format!("the response has no keys: {body}"))?;
    let versions = keys.iter().map(|kv| decoded(&kv["key"]).zip(number(&kv["version"])));
    versions.collect::<Option<_>>().context("the response has a malformed key")
}
