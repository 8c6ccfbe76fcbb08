//! Measures the v3 keys and their history from the index alone, in slices between which the keyspace may
//! change.

use std::ops::Range;

use super::index::KeyRange;
use super::stored::USERS_KEY;
use super::{KeyBytes, Keyspace};

/// The size and the activity of one key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyUsage {
    /// The size of its current version, or `None` if it is deleted.
    pub bytes: Option<u64>,
    /// The number of its stored versions, including deletions.
    pub revisions: u64,
    /// The size of these versions.
    pub stored_bytes: u64,
    /// The number of these versions whose revision is in the requested range.
    pub writes: u64,
}

/// Some consecutive keys.
#[derive(Debug, Default)]
pub struct UsageSlice {
    pub keys: Vec<(KeyBytes, KeyUsage)>,
    /// The key at which the next slice begins, unless this is the last.
    pub next: Option<KeyBytes>,
}

impl Keyspace {
    /// Measures the keys from `from` on that begin with `prefix`. It stops after the key with which it has
    /// visited `max_versions` versions. The changes at the revisions `recent` count as writes.
    pub fn usage(&self, prefix: &[u8], from: &[u8], recent: &Range<i64>, max_versions: u64) -> UsageSlice {
        let mut slice = UsageSlice::default();
        let mut visited = 0;
        let in_prefix = self.index.range(KeyRange::From(from)).take_while(|(key, _)| key.starts_with(prefix));
        for (key, history) in in_prefix.filter(|(key, _)| ***key != *USERS_KEY) {
            if visited >= max_versions {
                slice.next = Some(KeyBytes::clone(key));
                break;
            }

            let mut usage = KeyUsage::default();
            for (revision, bytes) in history.sizes() {
                usage.bytes = bytes;
                usage.revisions += 1;
                // A deletion stores only the key.
                usage.stored_bytes += bytes.unwrap_or(key.len() as u64);
                usage.writes += u64::from(recent.contains(&revision));
            }
            visited += usage.revisions;
            slice.keys.push((KeyBytes::clone(key), usage));
        }
        slice
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;

    use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
    use prost::Message as _;

    use super::*;
    use crate::keyspace::v3::request::{V3Op, V3Request};
    use crate::testing::random::SeededRng;

    #[test]
    fn slices_of_any_size_add_up_to_the_changes_of_each_key() {
        let mut random = SeededRng(1);
        let mut keyspace = Keyspace::default();
        let mut expected = BTreeMap::<KeyBytes, KeyUsage>::new();
        let recent = 100..200;
        for _ in 0..500 {
            let key = bytes::Bytes::from(format!("/{}/{}", random.below(3), random.below(20)));
            let op = if random.below(4) == 0 {
                V3Op::DeleteRange(DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() })
            } else {
                let value = vec![0; random.below(300).try_into().unwrap()].into();
                V3Op::Put(PutRequest { key: key.clone(), value, ..PutRequest::default() })
            };
            let outcome = keyspace.apply(V3Request::internal(0, op)).unwrap();
            if outcome.changes.is_empty() || !key.starts_with(b"/1/") {
                continue;
            }

            let usage = expected.entry(KeyBytes::from(&*key)).or_default();
            let read = keyspace.range(&RangeRequest { key: key.clone(), ..RangeRequest::default() }).unwrap();
            usage.bytes = read.kvs.first().map(|kv| kv.encoded_len() as u64);
            usage.revisions += 1;
            usage.stored_bytes += usage.bytes.unwrap_or(key.len() as u64);
            usage.writes += u64::from(recent.contains(&keyspace.revision()));
        }

        for max_versions in [1, 20, 1000] {
            let mut measured = Vec::new();
            let mut next = Some(KeyBytes::from(&b"/1/"[..]));
            while let Some(from) = next {
                let slice = keyspace.usage(b"/1/", &from, &recent, max_versions);
                assert!(slice.keys.len() as u64 <= max_versions);
                measured.extend(slice.keys);
                next = slice.next;
            }
            assert_eq!(measured, Vec::from_iter(expected.clone()), "{max_versions}");
        }
    }
}
