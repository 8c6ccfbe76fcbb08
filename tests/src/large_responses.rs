//! Measures whether large v3 range responses delay the small requests of another client.

#![expect(clippy::disallowed_methods, reason = "measures real responses")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;

use crate::api::{encoded, post};
use crate::http;
use crate::v2::MemberEndpoint;
use crate::wait::LONG;

pub const MIB: usize = 1 << 20;
/// The size of a large read, which takes an unoptimized build about a second.
pub const DIRECTORY_MIB: usize = 20;

/// Writes large values and reads them all as JSON, on more connections than the member has client threads.
/// Meanwhile it sends small requests. Returns the durations of the fastest large read and of the slowest
/// small request.
///
/// # Errors
/// Fails if a response is incomplete.
pub fn measure_concurrent_reads(endpoint: MemberEndpoint<'_>) -> Result<(Duration, Duration)> {
    let value = encoded(&"v".repeat(MIB));
    for n in 0..DIRECTORY_MIB {
        let put = json!({"key": encoded(&format!("d/{n}")), "value": value}).to_string();
        ensure!(endpoint.send(&post("/v3/kv/put", &put))?.status == 200);
    }
    let readers = 2 * thread::available_parallelism()?.get();
    let all = json!({"key": encoded("d/"), "range_end": encoded("d0")}).to_string();
    let left = AtomicUsize::new(readers);
    let read = || {
        let begun = Instant::now();
        // The timeout is long because the reads are served one at a time, and a machine with many CPUs has
        // many readers.
        let reply = http::send(endpoint.ns, endpoint.address, &post("/v3/kv/range", &all), LONG);
        let took = begun.elapsed();
        left.fetch_sub(1, Ordering::Relaxed);
        let reply = reply?;
        let is_complete = reply.status == 200 && reply.body.len() > DIRECTORY_MIB * MIB;
        ensure!(is_complete, "status {}, {} bytes", reply.status, reply.body.len());
        Ok(took)
    };
    thread::scope(|scope| {
        let reading: Vec<_> = (0..readers).map(|_| scope.spawn(read)).collect();
        let mut slowest = Duration::ZERO;
        while left.load(Ordering::Relaxed) > 0 {
            let begun = Instant::now();
            ensure!(endpoint.get("/version")?.status == 200);
            slowest = slowest.max(begun.elapsed());
        }
        let took =
            reading.into_iter().map(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?);
        let took = took.collect::<Result<Vec<_>>>()?;
        Ok((took.into_iter().min().context("no readers")?, slowest))
    })
}
