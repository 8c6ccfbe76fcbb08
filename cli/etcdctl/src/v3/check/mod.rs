//! Implements `check perf` and `check datascale`. Both write test keys under an unused prefix, and delete
//! them afterwards. This file has the steps that they share.

mod datascale;
mod perf;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    time::Duration,
};

use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use store_client::{
    ClientError, Config,
    v3::{Client, end_of_prefix},
};

use super::{V3Session, args::CleanupArgs, error::V3CommandError};

/// The number of concurrent writes per connection.
const WRITES_PER_CONNECTION: usize = 50;
/// The timeout for deleting the test keys.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of `--load`.
#[derive(Debug, Clone, Copy)]
enum LoadSize {
    Small,
    Medium,
    Large,
    ExtraLarge,
}

impl LoadSize {
    fn parse(name: &str) -> Result<Self, V3CommandError> {
        match name {
            "s" | "small" => Ok(Self::Small),
            "m" | "medium" => Ok(Self::Medium),
            "l" | "large" => Ok(Self::Large),
            "xl" | "xLarge" => Ok(Self::ExtraLarge),
            _ => Err(V3CommandError::Unsupported(format!("unknown load option {name}: use s, m, l or xl"))),
        }
    }

    /// Returns the maximum number of writes in flight.
    fn clients(self) -> usize {
        match self {
            Self::Small => 50,
            Self::Medium => 200,
            Self::Large => 500,
            Self::ExtraLarge => 1000,
        }
    }
}

/// The number of failed writes for each error message.
#[derive(Debug, Default)]
struct WriteErrors(BTreeMap<String, usize>);

impl WriteErrors {
    fn add(&mut self, error: &ClientError) {
        *self.0.entry(error.to_string()).or_default() += 1;
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Prints the errors in etcdctl's words, if there are any.
    fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        if !self.is_empty() {
            writeln!(out, "FAIL: too many errors")?;
        }
        self.0.iter().try_for_each(|(error, count)| writeln!(out, "FAIL: ERROR({error}) -> {count}"))
    }
}

impl V3Session<'_> {
    /// Fails if there are keys with the prefix, because the check would delete them.
    async fn require_unused(&self, prefix: &str) -> Result<(), V3CommandError> {
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: end_of_prefix(prefix.as_bytes()).into(),
            count_only: true,
            ..RangeRequest::default()
        };
        if self.client.range(request).await?.count > 0 {
            return Err(V3CommandError::Input(format!(
                "--prefix {prefix:?} has keys: delete them first, or choose another prefix"
            )));
        }
        Ok(())
    }

    /// Creates enough connections for the workload, spread across the endpoints.
    fn connections(&self, size: LoadSize) -> Result<Vec<Client>, ClientError> {
        let connect = |number: usize| {
            let mut config = self.settings.client.clone();
            let first = number % config.endpoints.len();
            config.endpoints.rotate_left(first);
            self.settings.connect(config)
        };
        (0..size.clients() / WRITES_PER_CONNECTION).map(connect).collect()
    }

    /// Deletes the test keys, and frees their space if the options ask for that.
    async fn clean_up(&mut self, prefix: &str, options: CleanupArgs) -> Result<(), V3CommandError> {
        let config = Config { request_timeout: Some(CLEANUP_TIMEOUT), ..self.settings.client.clone() };
        let client = self.settings.connect(config)?;
        let request = DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: end_of_prefix(prefix.as_bytes()).into(),
            prev_kv: false,
        };
        let revision = client.delete_range(request).await?.header.map_or(0, |header| header.revision);

        if options.auto_compact {
            writeln!(self.out, "Compacting with revision {revision}")?;
            self.out.flush()?;
            client.compact(CompactionRequest { revision, physical: true }).await?;
            writeln!(self.out, "Compacted with revision {revision}")?;
        }
        if options.auto_defrag {
            for (endpoint, url) in self.settings.endpoints.iter().zip(&self.settings.client.endpoints) {
                writeln!(self.out, "Defragmenting {endpoint:?}")?;
                self.out.flush()?;
                client.defragment(url).await?;
                writeln!(self.out, "Defragmented {endpoint:?}")?;
            }
        }
        Ok(())
    }
}

/// Returns the write of one test key, whose name has `key_bytes` bytes after the prefix.
fn test_key(prefix: &str, number: usize, key_bytes: usize, value_bytes: usize) -> PutRequest {
    // Multiply by the 64-bit golden-ratio constant (Fibonacci hashing) to spread the keys over the whole
    // range.
    let name = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    PutRequest {
        key: format!("{prefix}{name:016x}{:0<rest$}", "", rest = key_bytes - 16).into(),
        value: vec![0; value_bytes].into(),
        ..PutRequest::default()
    }
}

fn interrupted() -> V3CommandError {
    V3CommandError::Interrupted("during the check; its keys are deleted".to_owned())
}
