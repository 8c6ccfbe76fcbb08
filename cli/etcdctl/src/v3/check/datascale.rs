//! `cli check datascale`: writes a fixed number of v3 keys, and reports how much the resident memory of the
//! first endpoint has grown.

use std::pin::pin;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, stream};
use store_client::v3::Client;

use super::{LoadSize, WriteErrors, interrupted, test_key};
use crate::v3::{V3Session, args::DatascaleArgs, error::V3CommandError, lock::StopSignals};

/// The sizes of the test keys and values, which match etcdctl's.
const KEY_BYTES: usize = 512;
const VALUE_BYTES: usize = 512;
const MEMORY_METRIC: &str = "process_resident_memory_bytes";
const MIB: f64 = 1024.0 * 1024.0;

impl V3Session<'_> {
    /// Writes the keys, measures the memory, and deletes the keys again.
    pub(in crate::v3) async fn check_memory(&mut self, args: DatascaleArgs) -> Result<(), V3CommandError> {
        let size = LoadSize::parse(&args.load)?;
        self.require_unused(&args.prefix).await?;
        let clients = self.connections(size)?;
        let before = self.resident_bytes().await;
        let before = self.require_memory(before, "before")?;

        writeln!(
            self.out,
            "Start data scale check for work load [{} key-value pairs, {} bytes per key-value, {} concurrent \
             clients].",
            key_count(size),
            KEY_BYTES + VALUE_BYTES,
            size.clients()
        )?;
        self.out.flush()?;
        let mut signals = StopSignals::new()?;
        let errors = write(&clients, size, &args.prefix, &mut signals).await;
        let after = self.resident_bytes().await;
        self.clean_up(&args.prefix, args.cleanup).await?;

        let errors = errors.ok_or_else(interrupted)?;
        if !errors.is_empty() {
            errors.print(self.out)?;
            return Err(V3CommandError::Reported);
        }
        let used = (self.require_memory(after, "after")? - before) / MIB;
        Ok(writeln!(self.out, "PASS: Approximate system memory used : {used:.2} MB.")?)
    }

    /// Reads the resident memory from the metrics of the first endpoint.
    async fn resident_bytes(&self) -> anyhow::Result<f64> {
        let endpoint = self.settings.client.endpoints.first().context("there is no endpoint")?;
        let url = format!("{}/metrics", endpoint.trim_end_matches('/'));
        let (status, page) = self.client.v2().raw_get(&url).await?;
        ensure!(status == 200, "{url}: HTTP status {status}");

        let page = String::from_utf8_lossy(&page);
        let value = page.lines().find_map(|line| line.strip_prefix(MEMORY_METRIC)?.trim().parse().ok());
        value.with_context(|| format!("{url} does not have this metric"))
    }

    /// Prints the failure of a measurement in etcdctl's words, followed by its cause.
    fn require_memory(&mut self, bytes: anyhow::Result<f64>, when: &str) -> Result<f64, V3CommandError> {
        bytes.or_else(|error| {
            writeln!(self.out, "FAIL: Could not read {MEMORY_METRIC} {when} the put operations.\n{error:#}")?;
            Err(V3CommandError::Reported)
        })
    }
}

fn key_count(size: LoadSize) -> usize {
    match size {
        LoadSize::Small => 10_000,
        LoadSize::Medium => 100_000,
        LoadSize::Large => 1_000_000,
        LoadSize::ExtraLarge => 3_000_000,
    }
}

/// Writes the test keys until one write fails, so that a full store is not pressed further. Returns `None`
/// after a signal. The writes in flight always finish first, or they could outlast the deletion of the keys.
async fn write(
    clients: &[Client],
    size: LoadSize,
    prefix: &str,
    signals: &mut StopSignals,
) -> Option<WriteErrors> {
    let is_stopped = std::cell::Cell::new(false);
    let numbers = (0..key_count(size)).take_while(|_| !is_stopped.get());
    let put =
        |number: usize| clients[number % clients.len()].put(test_key(prefix, number, KEY_BYTES, VALUE_BYTES));
    let mut results = pin!(stream::iter(numbers).map(put).buffer_unordered(size.clients()));

    let mut errors = WriteErrors::default();
    let mut is_interrupted = false;
    loop {
        tokio::select! {
            result = results.next() => match result {
                Some(Ok(_)) => continue,
                Some(Err(error)) => errors.add(&error),
                None => break,
            },
            () = signals.next() => is_interrupted = true,
        }
        is_stopped.set(true);
    }
    if is_interrupted { None } else { Some(errors) }
}
