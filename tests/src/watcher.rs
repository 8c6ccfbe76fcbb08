//! A watch client for the fault-injection tests. It watches a directory on one member, with `waitIndex` (v2)
//! or from a revision (v3). [`check_watchers`] then verifies that no client missed an event, and that all saw
//! the same events.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::api::{Api, decoded, number, post, range};
use crate::http::{Exchange, Request};
use crate::keepalive::KeepAliveConnection;
use crate::v2::MemberEndpoint;
use crate::wait::ONE_TRY;

/// The number of messages after which a v3 watch is replaced by a new one.
const LINES_PER_WATCH: usize = 50;
/// The delay after a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// Watches one member. The events are returned only when it stops.
#[derive(Debug, Default)]
pub struct MemberWatcher {
    /// Index of the latest event, or of the latest resync.
    reached: AtomicU64,
}

/// The events and gaps that a watcher received.
#[derive(Debug, Default)]
pub struct WatchedEvents {
    /// Events by index.
    pub events: BTreeMap<u64, Value>,
    /// The inclusive ranges of indexes that the store reported as cleared, with error 401.
    pub gaps: Vec<(u64, u64)>,
    /// Requests that failed and were repeated.
    pub retries: usize,
}

impl MemberWatcher {
    /// Returns the index that the watcher has reached.
    pub fn reached(&self) -> u64 {
        self.reached.load(Ordering::Acquire)
    }

    /// Watches `directory` on the member at `endpoint`, from index `from` until `stopped` returns true. A
    /// watch that receives no event for [`ONE_TRY`] is restarted, because the member may have silently become
    /// unreachable.
    ///
    /// # Errors
    /// Fails if an event is duplicated or out of order, or a response is invalid.
    pub fn watch(
        &self,
        api: Api,
        endpoint: &MemberEndpoint<'_>,
        directory: &str,
        from: u64,
        stopped: impl Fn() -> bool,
    ) -> Result<WatchedEvents> {
        match api {
            Api::V2 => self.watch_v2(endpoint, directory, from, stopped),
            Api::V3 => self.watch_v3(endpoint, directory, from, stopped),
        }
    }

    /// Runs a series of short watches, each starting after the last event received. This exercises both live
    /// delivery and replay from the history.
    fn watch_v3(
        &self,
        endpoint: &MemberEndpoint<'_>,
        directory: &str,
        from: u64,
        stopped: impl Fn() -> bool,
    ) -> Result<WatchedEvents> {
        let mut seen = WatchedEvents::default();
        let mut next_index = from;
        while !stopped() {
            let mut watch = range(directory);
            watch["start_revision"] = next_index.to_string().into();
            let body = json!({ "create_request": watch }).to_string();
            let watch = Exchange::start(endpoint.ns, endpoint.address, &post("/v3/watch", &body), ONE_TRY);
            let Ok(mut watch) = watch else {
                seen.retries += 1;
                std::thread::sleep(RETRY_DELAY);
                continue;
            };
            let mut known = 0;
            while known < LINES_PER_WATCH && !stopped() {
                let lines = watch.wait_lines(known, ONE_TRY).unwrap_or_default();
                if lines.len() <= known {
                    // There are no new events, or the member is unreachable.
                    seen.retries += 1;
                    break;
                }
                for line in &lines[known..] {
                    let message: Value = serde_json::from_str(line).with_context(|| line.clone())?;
                    let result = &message["result"];
                    ensure!(result["canceled"] != true, "the watch from {next_index} has ended: {line}");
                    for event in result["events"].as_array().into_iter().flatten() {
                        let kv = &event["kv"];
                        let index = number(&kv["mod_revision"]).with_context(|| format!("event {event}"))?;
                        ensure!(index >= next_index, "asked for events from {next_index}, got {event}");
                        let event = json!({"node": {"key": decoded(&kv["key"])}, "event": event});
                        seen.events.insert(index, event);
                        next_index = index + 1;
                    }
                }
                known = lines.len();
                self.reached.store(next_index - 1, Ordering::Release);
            }
        }
        Ok(seen)
    }

    fn watch_v2(
        &self,
        endpoint: &MemberEndpoint<'_>,
        directory: &str,
        from: u64,
        stopped: impl Fn() -> bool,
    ) -> Result<WatchedEvents> {
        let mut connection = KeepAliveConnection::new(endpoint.ns, endpoint.address);
        let mut seen = WatchedEvents::default();
        let mut next_index = from;
        while !stopped() {
            let target = format!("/v2/keys{directory}?wait=true&recursive=true&waitIndex={next_index}");
            let reply = connection.send(&Request { target: &target, ..Request::default() }, ONE_TRY);
            let Ok(reply) = reply else {
                seen.retries += 1;
                std::thread::sleep(RETRY_DELAY);
                continue;
            };
            let body = reply.json().with_context(|| format!("event after {next_index}"))?;
            if reply.status == 200 {
                let index =
                    body["node"]["modifiedIndex"].as_u64().with_context(|| format!("event {body}"))?;
                ensure!(index >= next_index, "asked for events from {next_index}, got {body}");
                seen.events.insert(index, body);
                next_index = index + 1;
            } else if body["errorCode"] == 401 {
                let Some(store_index) = resync(&mut connection, directory)? else { continue };
                ensure!(
                    store_index >= next_index,
                    "the history before {next_index} was cleared, but the store's index is only {store_index}"
                );
                seen.gaps.push((next_index, store_index));
                next_index = store_index + 1;
            } else {
                bail!("watch from {next_index}: status {}: {}", reply.status, reply.text());
            }
            self.reached.store(next_index - 1, Ordering::Release);
        }
        Ok(seen)
    }
}

/// Recovers from error 401 as a client would: reads the directory, and returns the index from which to
/// resume.
fn resync(connection: &mut KeepAliveConnection<'_>, directory: &str) -> Result<Option<u64>> {
    let target = format!("/v2/keys{directory}?recursive=true");
    let Ok(reply) = connection.send(&Request { target: &target, ..Request::default() }, ONE_TRY) else {
        return Ok(None);
    };
    let index = reply.header("X-Etcd-Index").context("no X-Etcd-Index")?;
    Ok(Some(index.parse().with_context(|| format!("X-Etcd-Index {index}"))?))
}

/// Checks that no watcher missed an event up to `last` outside a reported gap, and that all saw the same
/// events. `acknowledged` maps the index of each acknowledged write to its key.
///
/// # Errors
/// Fails if a watcher missed an event or saw a different one.
pub fn check_watchers(
    watchers: &[WatchedEvents],
    acknowledged: &BTreeMap<u64, &str>,
    last: u64,
) -> Result<()> {
    let mut all: BTreeMap<u64, &Value> = BTreeMap::new();
    for (n, watcher) in watchers.iter().enumerate() {
        for (index, event) in &watcher.events {
            let first = all.entry(*index).or_insert(event);
            ensure!(*first == event, "member {n} shows event {index} as {event}, another one as {first}");
        }
    }
    for (n, watcher) in watchers.iter().enumerate() {
        let is_in_gap = |index: u64| watcher.gaps.iter().any(|&(from, to)| (from..=to).contains(&index));
        let required = all.keys().chain(acknowledged.keys()).filter(|&&index| index <= last);
        for index in required {
            ensure!(
                watcher.events.contains_key(index) || is_in_gap(*index),
                "the watch of member {n} skipped event {index} ({:?}, acknowledged for {:?})",
                all.get(index),
                acknowledged.get(index)
            );
        }
    }
    for (index, event) in &all {
        let key = event["node"]["key"].as_str();
        if let Some(acknowledged) = acknowledged.get(index) {
            ensure!(
                key == Some(acknowledged),
                "event {index} is {event}, but the acknowledged write was to {acknowledged}"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use serde_json::json;

    use super::*;

    fn saw(indices: &[u64], gaps: &[(u64, u64)]) -> WatchedEvents {
        let event = |index: &u64| (*index, json!({"node": {"key": "/a", "modifiedIndex": index}}));
        WatchedEvents { events: indices.iter().map(event).collect(), gaps: gaps.to_vec(), retries: 0 }
    }

    #[test]
    fn skipped_and_differing_events_are_found() {
        let acknowledged = BTreeMap::from([(3, "/a"), (5, "/a")]);
        check_watchers(&[saw(&[3, 4, 5], &[]), saw(&[5], &[(2, 4)])], &acknowledged, 5).unwrap();
        let skipped =
            check_watchers(&[saw(&[3, 4, 5], &[]), saw(&[3, 5], &[])], &acknowledged, 5).unwrap_err();
        assert!(format!("{skipped}").contains("member 1 skipped event 4"), "{skipped}");
        let lost = check_watchers(&[saw(&[3, 4], &[]), saw(&[3, 4], &[])], &acknowledged, 5).unwrap_err();
        assert!(format!("{lost}").contains("member 0 skipped event 5"), "{lost}");
        let mut other = saw(&[3, 5], &[]);
        other.events.insert(5, json!({"node": {"key": "/b", "modifiedIndex": 5}}));
        assert!(check_watchers(&[saw(&[3, 5], &[]), other], &acknowledged, 5).is_err());
        let other = BTreeMap::from([(3, "/b")]);
        assert!(check_watchers(&[saw(&[3], &[])], &other, 3).is_err());
    }
}
