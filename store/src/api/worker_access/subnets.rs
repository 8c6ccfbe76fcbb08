//! Reads the overlay's subnet leases from either keyspace, so that the same rules decide in both APIs which
//! host owns a subnet.

use bytes::Bytes;
use etcd_proto::etcdserverpb::RangeRequest;
use etcd_proto::mvccpb::KeyValue;

use super::WorkerRefusal;
use crate::keyspace::v2::{Node, Tree};
use crate::keyspace::v3::Keyspace;
use crate::wire::v2::full_path;

/// The subnet leases of one network in one keyspace. A v2 key appears as a v3 key without a v3 lease, whose
/// revisions are its indexes.
#[derive(Debug, Clone, Copy)]
pub struct Subnets<'a> {
    /// The prefix of the network's keys.
    pub(super) network: &'a str,
    pub(super) keys: Keys<'a>,
}

/// The keyspace of one API.
#[derive(Debug, Clone, Copy)]
pub(super) enum Keys<'a> {
    V2(&'a Tree),
    V3(&'a Keyspace),
}

impl<'a> Subnets<'a> {
    /// Returns the subnet leases that overlayd uses. It chooses the keyspace that has the network config. If
    /// both have one, it chooses v3, unless only v2 has subnet leases.
    ///
    /// # Errors
    /// Fails if the v3 keyspace cannot be read.
    pub fn in_use(network: &'a str, tree: &'a Tree, keyspace: &'a Keyspace) -> Result<Self, WorkerRefusal> {
        let v2 = Subnets { network, keys: Keys::V2(tree) };
        let v3 = Subnets { network, keys: Keys::V3(keyspace) };
        if !v2.has_config()? {
            return Ok(v3);
        }

        let is_v2 = !v3.has_config()? || (v3.all()?.is_empty() && !v2.all()?.is_empty());
        Ok(if is_v2 { v2 } else { v3 })
    }

    pub(super) fn has_config(self) -> Result<bool, WorkerRefusal> {
        Ok(self.key(format!("{}/config", self.network))?.is_some())
    }

    /// Returns the subnet lease with exactly this name.
    pub(super) fn named(self, name: &str) -> Result<Option<KeyValue>, WorkerRefusal> {
        self.key(format!("{}/subnets/{name}", self.network))
    }

    pub(super) fn all(self) -> Result<Vec<KeyValue>, WorkerRefusal> {
        self.starting_with("")
    }

    /// Returns the key that holds this subnet. The key is the subnet's name, optionally followed by `&` and
    /// an IPv6 subnet. The oldest key wins, as in overlayd.
    pub(super) fn holder(self, subnet: &str) -> Result<Option<KeyValue>, WorkerRefusal> {
        let dual_stack = self.starting_with(&format!("{subnet}&"))?;
        Ok(self.named(subnet)?.into_iter().chain(dual_stack).min_by_key(|kv| kv.create_revision))
    }

    fn key(self, key: String) -> Result<Option<KeyValue>, WorkerRefusal> {
        match self.keys {
            Keys::V2(tree) => {
                let found = tree.get(&full_path(&key), false).ok();
                Ok(found.and_then(|found| from_v2(key, found.listing().node)))
            }
            Keys::V3(keyspace) => Ok(range(keyspace, key.into(), Bytes::new())?.pop()),
        }
    }

    fn starting_with(self, start: &str) -> Result<Vec<KeyValue>, WorkerRefusal> {
        let dir = format!("{}/subnets", self.network);
        match self.keys {
            Keys::V2(tree) => {
                let Ok(found) = tree.get(&full_path(&dir), false) else { return Ok(Vec::new()) };
                let matching = found.listing().children().filter(|(name, _)| name.starts_with(start));
                Ok(matching
                    .filter_map(|(name, child)| from_v2(format!("{dir}/{name}"), child.node))
                    .collect())
            }
            Keys::V3(keyspace) => {
                let key = format!("{dir}/{start}");
                // No name contains this byte, because names are UTF-8.
                let end = [key.as_bytes(), &[0xff]].concat();
                range(keyspace, key.into(), end.into())
            }
        }
    }
}

/// Converts a v2 key, unless it is a directory.
fn from_v2(key: String, node: &Node) -> Option<KeyValue> {
    Some(KeyValue {
        key: key.into(),
        value: Bytes::copy_from_slice(node.value()?.as_bytes()),
        create_revision: node.created.cast_signed(),
        mod_revision: node.modified.cast_signed(),
        ..KeyValue::default()
    })
}

/// Reads a range. If that fails, the write is refused.
fn range(keyspace: &Keyspace, key: Bytes, range_end: Bytes) -> Result<Vec<KeyValue>, WorkerRefusal> {
    let request = RangeRequest { key, range_end, ..RangeRequest::default() };
    keyspace.range(&request).map(|found| found.kvs).map_err(|_| WorkerRefusal::Write)
}
