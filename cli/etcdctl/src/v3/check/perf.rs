//! `cli check perf`: writes v3 keys at a fixed rate, for a minute by default, and reports whether the store's
//! throughput and latency are acceptable.

use std::{
    io::{self, Write},
    time::Duration,
};

use cli_common::output::print_stderr;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use store_client::{ClientError, v3::Client};
use tokio::time::{Instant, sleep_until};

use super::{LoadSize, WriteErrors, interrupted, test_key};
use crate::v3::{V3Session, args::PerfArgs, error::V3CommandError, lock::StopSignals};

/// The sizes of the test keys and values, which match etcdctl's.
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;

/// The workload that a cluster of a given size is expected to sustain.
#[derive(Debug, Clone, Copy)]
struct LoadProfile {
    writes_per_second: u32,
    /// The maximum number of writes in flight.
    clients: usize,
}

impl LoadProfile {
    fn new(size: LoadSize) -> Self {
        let writes_per_second = match size {
            LoadSize::Small => 150,
            LoadSize::Medium => 1000,
            LoadSize::Large => 8000,
            LoadSize::ExtraLarge => 15_000,
        };
        Self { writes_per_second, clients: size.clients() }
    }
}

/// The measured latencies and errors of the writes.
#[derive(Debug, Default)]
struct PerfReport {
    elapsed: Duration,
    latencies: Vec<Duration>,
    errors: WriteErrors,
}

impl PerfReport {
    fn add(&mut self, latency: Duration, result: Result<(), ClientError>) {
        match result {
            Ok(()) => self.latencies.push(latency),
            Err(error) => self.errors.add(&error),
        }
    }

    /// Prints the verdict in etcdctl's words. Returns whether the store keeps up.
    #[expect(clippy::cast_precision_loss, reason = "the number of writes in a test is small")]
    fn print_verdict(&self, load: LoadProfile, out: &mut dyn Write) -> io::Result<bool> {
        self.errors.print(out)?;
        let seconds: Vec<f64> = self.latencies.iter().map(Duration::as_secs_f64).collect();
        let count = seconds.len().max(1) as f64;
        let rate = seconds.len() as f64 / self.elapsed.as_secs_f64().max(f64::EPSILON);
        let slowest = seconds.iter().copied().fold(0.0, f64::max);
        let average = seconds.iter().sum::<f64>() / count;
        let deviation = (seconds.iter().map(|one| (one - average).powi(2)).sum::<f64>() / count).sqrt();

        let is_fast = rate > 0.9 * f64::from(load.writes_per_second);
        let throughput = if is_fast { "PASS: Throughput is" } else { "FAIL: Throughput too low:" };
        writeln!(out, "{throughput} {rate:.0} writes/s")?;
        let is_slowest_ok = slowest <= 0.5;
        let label =
            if is_slowest_ok { "PASS: Slowest request took" } else { "Slowest request took too long:" };
        writeln!(out, "{label} {slowest:.6}s")?;
        let is_stddev_ok = deviation <= 0.1;
        let label = if is_stddev_ok { "PASS: Stddev is" } else { "Stddev too high:" };
        writeln!(out, "{label} {deviation:.6}s")?;

        let is_good = self.errors.is_empty() && is_fast && is_slowest_ok && is_stddev_ok;
        writeln!(out, "{}", if is_good { "PASS" } else { "FAIL" })?;
        Ok(is_good)
    }
}

impl V3Session<'_> {
    /// Writes for the given time, removes what was written, and prints the verdict.
    pub(in crate::v3) async fn check_performance(&mut self, args: PerfArgs) -> Result<(), V3CommandError> {
        let size = LoadSize::parse(&args.load)?;
        let load = LoadProfile::new(size);
        self.require_unused(&args.prefix).await?;
        let clients = self.connections(size)?;
        print_stderr(format_args!(
            "writing {} keys a second for {} s",
            load.writes_per_second, args.duration
        ));
        let mut signals = StopSignals::new()?;
        let report = tokio::select! {
            report = write(&clients, load, &args) => Some(report),
            () = signals.next() => None,
        };

        self.clean_up(&args.prefix, args.cleanup).await?;
        match report {
            Some(report) if report.print_verdict(load, self.out)? => Ok(()),
            Some(_) => Err(V3CommandError::Reported),
            None => Err(interrupted()),
        }
    }
}

/// Writes at the workload's rate, or as fast as the store responds if that is slower.
async fn write(clients: &[Client], load: LoadProfile, args: &PerfArgs) -> PerfReport {
    let start = Instant::now();
    let end = start + Duration::from_secs(args.duration);
    let interval = Duration::from_secs(1) / load.writes_per_second;
    let mut report = PerfReport::default();
    let mut running = FuturesUnordered::new();
    let mut due = start;
    let mut number = 0;
    while due < end && Instant::now() < end {
        tokio::select! {
            () = sleep_until(due), if running.len() < load.clients => {
                running.push(put(&clients[number % clients.len()], &args.prefix, number));
                due += interval;
                number += 1;
            }
            Some((latency, result)) = running.next() => report.add(latency, result),
        }
    }
    while let Some((latency, result)) = running.next().await {
        report.add(latency, result);
    }
    report.elapsed = start.elapsed();
    report
}

/// Writes one key, and measures how long it takes.
async fn put(client: &Client, prefix: &str, number: usize) -> (Duration, Result<(), ClientError>) {
    let request = test_key(prefix, number, KEY_BYTES, VALUE_BYTES);
    let start = Instant::now();
    let result = client.put(request).await.map(|_| ());
    (start.elapsed(), result)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn verdict(report: &PerfReport) -> (bool, String) {
        let mut out = Vec::new();
        let is_good = report.print_verdict(LoadProfile::new(LoadSize::Small), &mut out).unwrap();
        (is_good, String::from_utf8(out).unwrap())
    }

    #[test]
    fn a_store_that_keeps_up_passes() {
        let latencies = [1, 3].map(Duration::from_millis).repeat(75);
        let mut report = PerfReport { elapsed: Duration::from_secs(1), latencies, ..PerfReport::default() };
        let (is_good, text) = verdict(&report);
        assert!(is_good);
        assert_eq!(
            text,
            "\
PASS: Throughput is 150 writes/s
PASS: Slowest request took 0.003000s
PASS: Stddev is 0.001000s
PASS
"
        );
        report.add(Duration::ZERO, Err(ClientError::Unavailable { attempts: Vec::new() }));
        let (is_good, text) = verdict(&report);
        assert!(
            !is_good && text.starts_with("FAIL: too many errors\n") && text.ends_with("\nFAIL\n"),
            "{text}"
        );
    }

    #[test]
    fn a_slow_store_fails_for_each_reason() {
        let latencies = [1, 900].map(Duration::from_millis).repeat(30);
        let (is_good, text) =
            verdict(&PerfReport { elapsed: Duration::from_secs(1), latencies, ..PerfReport::default() });
        assert!(!is_good);
        for reason in ["Throughput too low", "took too long", "Stddev too high"] {
            assert!(text.contains(reason), "{text}");
        }
        assert_eq!(
            verdict(&PerfReport::default()).1.lines().next(),
            Some("FAIL: Throughput too low: 0 writes/s")
        );
    }
}
