//! Serves `/weft/usage`: the number, the size and the recent writes of this member's keys, by prefix.
//!
//! Nothing is counted until a client asks. The member then watches the writes for an interval, and walks both
//! keyspaces on a blocking thread. It holds the state's lock only for one short slice at a time, so the
//! result is no snapshot.

mod tally;

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use tokio::sync::Semaphore;

use self::tally::Tally;
use super::body::ResponseBody;
use super::context::ApiContext;
use super::response::{json, message};
use crate::client::usage::{Amounts, MAX_INTERVAL, Usage, UsageQuery};
use crate::keyspace::v3::KeyBytes;
use crate::keyspace::v3::usage::KeyUsage;
use crate::os::clock::{now, time_until};
use crate::shared::SharedState;
use crate::wire::v2::KEYS_ROOT;

/// The number of v3 versions that are visited under one hold of the lock.
const SLICE_VERSIONS: u64 = 2048;
/// How often the v2 history is read. It has 1000 events, which is enough for 50,000 writes a second.
const V2_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Limits the measurements that run at once, and so their memory and CPU time.
static MEASUREMENTS: Semaphore = Semaphore::const_new(2);

pub(super) async fn serve(api: &ApiContext, parts: &Parts) -> Response<ResponseBody> {
    let query = match parse_query(parts.uri.query().unwrap_or_default()) {
        Ok(query) => query,
        Err(why) => return message(StatusCode::BAD_REQUEST, &why),
    };
    let Ok(permit) = MEASUREMENTS.try_acquire() else {
        return message(
            StatusCode::SERVICE_UNAVAILABLE,
            "this member is already measuring its keys: try again",
        );
    };

    let shared = Arc::clone(api.handle.shared());
    let mut v2 = Tally::new(&query.prefix, query.depth);
    let started_at = now();
    let recent = watch_writes(&shared, query.interval, &mut v2).await;
    let interval_seconds = now().duration_since(started_at).as_secs_f64();

    let measuring = tokio::task::spawn_blocking(move || {
        // Hold the permit until the walk is done, even if the client has disconnected.
        let _permit = permit;
        measure_v2(&shared, &mut v2);
        let v3 = measure_v3(&shared, &query, &recent);
        let usage = Usage { member: shared.name.clone(), interval_seconds, v2: v2.finish(), v3: v3.finish() };
        serde_json::to_vec(&usage).expect("the usage has only strings and numbers")
    });
    match measuring.await {
        Ok(body) => json(StatusCode::OK, body),
        Err(error) => message(StatusCode::INTERNAL_SERVER_ERROR, &format!("the measurement failed: {error}")),
    }
}

fn parse_query(text: &str) -> Result<UsageQuery, String> {
    let mut query = UsageQuery { prefix: String::new(), depth: 2, interval: Duration::ZERO };
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        match &*name {
            "prefix" => query.prefix = value.into_owned(),
            "depth" => query.depth = value.parse().map_err(|_| "depth must be a number from 0 to 255")?,
            "intervalMs" => {
                let interval = value.parse().ok().map(Duration::from_millis);
                query.interval = interval.filter(|interval| *interval <= MAX_INTERVAL).ok_or_else(|| {
                    format!("intervalMs must be a number from 0 to {}", MAX_INTERVAL.as_millis())
                })?;
            }
            _ => return Err("the parameters are prefix, depth and intervalMs".to_owned()),
        }
    }
    Ok(query)
}

/// Counts the v2 writes during `interval`, and returns the v3 revisions of that time.
async fn watch_writes(shared: &SharedState, interval: Duration, v2: &mut Tally) -> Range<i64> {
    let deadline = now() + interval;
    let (mut counted, first_revision) = {
        let machine = shared.machine.read();
        (machine.tree.index(), machine.keyspace.revision() + 1)
    };

    loop {
        tokio::time::sleep(V2_POLL_INTERVAL.min(time_until(deadline))).await;
        let (paths, index, revision) = {
            let machine = shared.machine.read();
            let events = machine.tree.history().iter().rev().take_while(|event| event.index() > counted);
            let paths: Vec<Arc<str>> = events.map(|event| Arc::clone(&event.node.path)).collect();
            (paths, machine.tree.index(), machine.keyspace.revision())
        };

        v2.may_lack_writes |= counted + (paths.len() as u64) < index;
        counted = index;
        for key in paths.iter().filter_map(|path| path.strip_prefix(KEYS_ROOT)) {
            v2.add(key.as_bytes(), Amounts { writes: 1, ..Amounts::default() });
        }
        if now() >= deadline {
            return first_revision..revision + 1;
        }
    }
}

fn measure_v2(shared: &SharedState, tally: &mut Tally) {
    let tree = shared.machine.read().tree.freeze();
    let Ok(()) = tree.for_each(&mut |path, node| {
        if let (Some(key), Some(value)) = (path.strip_prefix(KEYS_ROOT), node.value) {
            let bytes = (key.len() + value.len()) as u64;
            tally.add(
                key.as_bytes(),
                Amounts { keys: 1, bytes, revisions: 1, stored_bytes: bytes, writes: 0 },
            );
        }
        Ok::<(), Infallible>(())
    });
}

fn measure_v3(shared: &SharedState, query: &UsageQuery, recent: &Range<i64>) -> Tally {
    let mut tally = Tally::new(&query.prefix, query.depth);
    let prefix = query.prefix.as_bytes();
    let mut next = Some(KeyBytes::from(prefix));
    while let Some(from) = next {
        let slice = shared.machine.read().keyspace.usage(prefix, &from, recent, SLICE_VERSIONS);
        for (key, KeyUsage { bytes, revisions, stored_bytes, writes }) in slice.keys {
            let keys = u64::from(bytes.is_some());
            tally.add(&key, Amounts { keys, bytes: bytes.unwrap_or(0), revisions, stored_bytes, writes });
        }
        next = slice.next;
    }

    tally.may_lack_writes = shared.machine.read().keyspace.compacted() > recent.start;
    tally
}
