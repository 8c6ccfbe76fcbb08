//! Verifies for `cli migrate` that the old and the new store have the same v3 keys at a given revision.
//!
//! The stores' own hashes cannot be compared: etcd's covers the history since the last compaction, and
//! `store` computes a different one. Instead, all keys are compared by name, lease, revisions and version,
//! and the most recently written keys also by value. This distinguishes even two new clusters that were set
//! up in the same way.

use std::collections::BTreeSet;

use anyhow::Result;
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_proto::mvccpb::KeyValue;

use super::revision::successor;
use super::store::StoreAccess;
use super::{ALL_KEYS, Stores, compacted_error};

/// The number of keys per range response. Values are not fetched.
const PAGE_SIZE: usize = 10_000;
/// How many keys are also compared by value.
const VALUES_COMPARED: usize = 64;

/// Returns the first key that is found to differ between the stores at `revision`.
pub(super) async fn difference(stores: &Stores, revision: i64) -> Result<Option<Vec<u8>>> {
    let mut last_written = BTreeSet::new();
    let mut next = ALL_KEYS.to_vec();
    loop {
        let page = RangeRequest {
            key: next.into(),
            range_end: ALL_KEYS.to_vec().into(),
            limit: i64::try_from(PAGE_SIZE)?,
            keys_only: true,
            revision,
            ..RangeRequest::default()
        };
        let (old, new) = read_both(stores, &page).await?;
        if let Some(key) = first_difference(&old, &new) {
            return Ok(Some(key));
        }
        for kv in &old {
            last_written.insert((kv.mod_revision, kv.key.clone()));
            if last_written.len() > VALUES_COMPARED {
                last_written.pop_first();
            }
        }
        match old.last() {
            Some(last) if old.len() == PAGE_SIZE => next = successor(&last.key),
            _ => break,
        }
    }
    for (_, key) in last_written {
        let (old, new) =
            read_both(stores, &RangeRequest { key, revision, ..RangeRequest::default() }).await?;
        if let Some(key) = first_difference(&old, &new) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

async fn read_both(stores: &Stores, request: &RangeRequest) -> Result<(Vec<KeyValue>, Vec<KeyValue>)> {
    tokio::try_join!(read(&stores.old, request), read(&stores.new, request))
}

async fn read(store: &StoreAccess, request: &RangeRequest) -> Result<Vec<KeyValue>> {
    match store.with_retry(|| store.client.range(request.clone())).await {
        Ok(RangeResponse { kvs, .. }) => Ok(kvs),
        Err(error) if error.is_compacted() => Err(compacted_error(request.revision)),
        Err(error) => Err(store.explain(error)),
    }
}

/// Returns the first key that differs between two sorted lists.
fn first_difference(old: &[KeyValue], new: &[KeyValue]) -> Option<Vec<u8>> {
    let at = old.iter().zip(new).position(|(old, new)| old != new).unwrap_or(old.len().min(new.len()));
    let keys = [old.get(at), new.get(at)].into_iter().flatten().map(|kv| kv.key.to_vec());
    keys.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_that_differs_is_named() {
        let kv = |key: &'static str, version| KeyValue {
            key: key.as_bytes().into(),
            version,
            ..KeyValue::default()
        };
        let all = [kv("a", 1), kv("b", 1), kv("c", 1)];
        assert_eq!(first_difference(&all, &all), None);
        for (other, key) in [
            (&[kv("a", 1), kv("b", 2), kv("c", 1)][..], "b"),
            (&[kv("a", 1), kv("c", 1)], "b"),
            (&[kv("a", 1), kv("b", 1)], "c"),
            (&[], "a"),
        ] {
            assert_eq!(first_difference(&all, other), Some(key.as_bytes().to_vec()));
            assert_eq!(first_difference(other, &all), Some(key.as_bytes().to_vec()));
        }
    }
}
