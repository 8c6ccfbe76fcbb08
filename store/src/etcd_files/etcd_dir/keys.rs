//! Reads and writes the v2 keys in an etcd snapshot file. They are stored as a JSON tree, in which each
//! directory contains its children.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::keyspace::v2::checkpoint::StoredNode;
use crate::keyspace::v2::{Tree, path};

/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct EtcdStore {
    root: EtcdNode,
    current_index: u64,
    #[serde(skip_deserializing)]
    watcher_hub: serde_json::Value,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct EtcdNode {
    #[serde(skip_deserializing)]
    path: String,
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

fn etcd_node(path: &str, stored: StoredNode) -> Result<EtcdNode> {
    let expire_time = match stored.expires_ns {
        Some(ns) => OffsetDateTime::from_unix_timestamp_nanos(ns.into())?.format(&Rfc3339)?,
        None => NEVER.to_owned(),
    };
    Ok(EtcdNode {
        path: path.to_owned(),
        created_index: stored.created,
        modified_index: stored.modified,
        expire_time,
        children: stored.value.is_none().then(BTreeMap::new),
        value: stored.value.unwrap_or_default(),
    })
}

/// Returns the members, keys and users of `tree` in etcd's form.
pub(super) fn write(tree: &Tree) -> Result<Vec<u8>> {
    let mut root = etcd_node("/", StoredNode { created: 0, modified: 0, expires_ns: None, value: None })?;
    tree.freeze().for_each(&mut |at, stored| {
        let names: Vec<&str> = path::components(at).map(|(_, name)| name).collect();
        // The store has further directories for its own use.
        let ([top, ..], [ancestors @ .., name]) = (&names[..], &names[..]) else { return Ok(()) };
        if !["0", "1", "2"].contains(top) {
            return Ok(());
        }

        let mut children = root.children.as_mut();
        for ancestor in ancestors {
            children = children.and_then(|all| all.get_mut(*ancestor)?.children.as_mut());
        }
        children.context("a key has no directory")?.insert((*name).to_owned(), etcd_node(at, stored.into())?);
        anyhow::Ok(())
    })?;

    // etcd tells a watcher that earlier events are cleared only if its history begins after them.
    let index = tree.index();
    let watcher_hub = serde_json::json!({"EventHistory": {"StartIndex": index + 1, "LastIndex": index}});
    Ok(serde_json::to_vec(&EtcdStore { root, current_index: index, watcher_hub })?)
}
