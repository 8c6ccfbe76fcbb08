//! Parses the v2 keys in an etcd snapshot file. They are stored as a JSON tree, in which each directory
//! contains its children.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::keyspace::v2::checkpoint::StoredNode;
use crate::keyspace::v2::{Tree, path};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EtcdStore {
    root: EtcdNode,
    current_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EtcdNode {
    created_index: u64,
    modified_index: u64,
    expire_time: String,
    value: String,
    /// The children of a directory, or `null` for a key with a value.
    children: Option<BTreeMap<String, EtcdNode>>,
}

/// Parses a node's expiry into Unix nanoseconds. Go's zero time means that the node never expires.
fn expires_ns(text: &str) -> Result<Option<i64>> {
    let at = OffsetDateTime::parse(text, &Rfc3339)
        .map_err(|error| anyhow!("invalid expiry time {text:?}: {error}"))?;
    Ok(i64::try_from(at.unix_timestamp_nanos()).ok().filter(|ns| *ns > 0))
}

fn collect(node: EtcdNode, at: &str, into: &mut Vec<(String, StoredNode)>) -> Result<()> {
    if at != "/" {
        let stored = StoredNode {
            created: node.created_index,
            modified: node.modified_index,
            expires_ns: expires_ns(&node.expire_time)?,
            value: node.children.is_none().then_some(node.value),
        };
        into.push((at.to_owned(), stored));
    }
    node.children
        .into_iter()
        .flatten()
        .try_for_each(|(name, child)| collect(child, &path::join(at, &name), into))
}

pub(super) fn read(json: &[u8]) -> Result<Tree> {
    let store: EtcdStore =
        serde_json::from_slice(json).map_err(|error| anyhow!("its keys cannot be read: {error}"))?;
    let mut nodes = Vec::new();
    collect(store.root, "/", &mut nodes)?;
    Ok(Tree::from_stored(store.current_index, nodes, [])?)
}
