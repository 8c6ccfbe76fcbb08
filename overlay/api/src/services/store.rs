//! Reads and changes the service [`Registry`] in the v3 keyspace.

use store_client::ClientError;
use store_client::v3::Client;
use store_client::v3::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_client::v3::proto::etcdserverpb::{Compare, TxnRequest};

use super::registry::VERSION;
use super::{DIR, Registry};
use crate::dns::records::{self, Change};
use crate::dns::store::{list, operation};

/// The number of changes in one transaction. etcd's default limit is 128 operations.
const BATCH_CHANGES: usize = 100;

pub async fn read(client: &Client, prefix: &str) -> Result<Registry, ClientError> {
    let (records, _) = list(client, &format!("{}{DIR}", records::dir(prefix))).await?;
    Ok(Registry::parse(&records.into_iter().map(|(key, value)| (format!("{DIR}{key}"), value)).collect()))
}

/// Reads the registry's version with a quorum read.
pub async fn read_version(client: &Client, prefix: &str) -> Result<u64, ClientError> {
    let (mut records, _) = list(client, &format!("{}{VERSION}", records::dir(prefix))).await?;
    Ok(Registry { version: records.remove(""), ..Registry::default() }.version())
}

/// Changes the registry from `stored` to `wanted` by compare-and-swap. Returns `false` if another writer has
/// changed it. A part of a large change may have been written by then.
///
/// If `wanted` has a higher version than `stored`, as it has during a restore, there must be no other writer.
pub async fn replace(
    client: &Client,
    prefix: &str,
    stored: &Registry,
    wanted: &Registry,
) -> Result<bool, ClientError> {
    let dir = records::dir(prefix);
    let mut expected = stored.version.clone();
    let mut version = stored.version();
    let changes = stored.changes_to(wanted);
    // After a restore, the version catches up last, so that a partly written registry does not count as the
    // newer one.
    let is_restore = wanted.version() > version;
    let mut batches: Vec<(&[Change], u64)> = Vec::new();
    for batch in changes.chunks(BATCH_CHANGES) {
        version = version.wrapping_add(u64::from(!is_restore));
        batches.push((batch, version));
    }
    if is_restore {
        batches.push((&[], wanted.version()));
    }
    for (batch, version) in batches {
        let (target, value) = match expected.replace(version.to_string()) {
            Some(value) => (CompareTarget::Value, TargetUnion::Value(value.into())),
            None => (CompareTarget::Version, TargetUnion::Version(0)),
        };
        let compare = vec![Compare {
            key: format!("{dir}{VERSION}").into(),
            result: CompareResult::Equal.into(),
            target: target.into(),
            target_union: Some(value),
            ..Compare::default()
        }];
        let batch = batch.iter().cloned().chain([(VERSION.to_owned(), expected.clone())]);
        let success = batch.map(|change| operation(&dir, change, 0)).collect();
        if !client.txn(TxnRequest { compare, success, ..TxnRequest::default() }).await?.succeeded {
            return Ok(false);
        }
    }
    Ok(true)
}
