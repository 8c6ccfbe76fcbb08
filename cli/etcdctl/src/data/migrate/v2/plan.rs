//! Computes the writes and deletions with which `cli migrate` synchronizes the new store's v2 keys with the
//! old store's. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use store_client::{Node, Response};

/// The number of digits in the name of an in-order key. The store generates these names.
const IN_ORDER_DIGITS: usize = 20;
/// TTLs that differ by less than this many seconds are treated as equal, because the two stores are not read
/// at the same instant.
const TTL_TOLERANCE_S: i64 = 5;

/// An operation to apply to the new store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CopyStep {
    /// Deletes a key recursively.
    Delete(String),
    /// Creates a directory or updates its TTL.
    Directory {
        key: String,
        ttl: Option<u64>,
    },
    File {
        key: String,
        value: String,
        ttl: Option<u64>,
    },
}

impl CopyStep {
    /// Returns the step that replays a change from the old store, or `None` if the change has no key.
    pub(super) fn from_change(change: &Response) -> Option<Self> {
        let node = change.node.as_ref()?;
        Some(if is_removal(change) { Self::Delete(node.key.clone()) } else { Self::from_node(node) })
    }

    fn from_node(node: &Node) -> Self {
        let key = node.key.clone();
        let ttl = node.ttl.map(|ttl| u64::try_from(ttl).unwrap_or_default().max(1));
        match &node.value {
            Some(value) if !node.dir => Self::File { key, value: value.clone(), ttl },
            _ => Self::Directory { key, ttl },
        }
    }
}

/// Returns whether a change removed its key.
pub(super) fn is_removal(change: &Response) -> bool {
    matches!(change.action.as_str(), "delete" | "expire" | "compareAndDelete")
}

/// Returns a node and all of its descendants, indexed by key. The store's root has no key and is omitted.
fn flatten(root: &Node) -> BTreeMap<&str, &Node> {
    let mut all = BTreeMap::new();
    let mut pending = vec![root];
    if !root.key.is_empty() {
        all.insert(root.key.as_str(), root);
    }
    while let Some(node) = pending.pop() {
        all.extend(node.nodes.iter().map(|child| (child.key.as_str(), child)));
        pending.extend(&node.nodes);
    }
    all
}

/// Returns the steps that turn the tree `new` into `old`: first the deletions, then the writes in the order
/// in which the old store created the keys.
pub(super) fn plan(old: &Node, new: &Node) -> Vec<CopyStep> {
    let old = flatten(old);
    let new = flatten(new);
    let mut steps = Vec::new();
    let mut deleted = BTreeSet::new();
    for (key, node) in &new {
        let mut above = key.match_indices('/').map(|(end, _)| &key[..end]);
        if above.any(|directory| deleted.contains(directory)) {
            continue;
        }
        if old.get(key).is_none_or(|old| old.dir != node.dir) {
            deleted.insert(*key);
            steps.push(CopyStep::Delete((*key).to_owned()));
        }
    }
    let ttls_match = |a: Option<i64>, b: Option<i64>| match (a, b) {
        (Some(a), Some(b)) => a.abs_diff(b) < TTL_TOLERANCE_S.unsigned_abs(),
        (a, b) => a == b,
    };
    let is_equal =
        |old: &Node, new: &Node| old.dir == new.dir && old.value == new.value && ttls_match(old.ttl, new.ttl);
    let mut missing: Vec<&Node> = old
        .iter()
        .filter(|(key, old)| !new.get(*key).is_some_and(|new| is_equal(old, new)))
        .map(|(_, old)| *old)
        .collect();
    missing.sort_by(|a, b| (a.created_index, &a.key).cmp(&(b.created_index, &b.key)));
    steps.extend(missing.into_iter().map(CopyStep::from_node));
    steps
}

/// Returns the most recently modified node.
pub(super) fn newest(root: &Node) -> Option<&Node> {
    flatten(root).into_values().max_by_key(|node| node.modified_index)
}

/// Statistics of a key, or of all keys in a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct KeyStats {
    /// The number of keys.
    pub(super) count: usize,
    /// Whether there are in-order keys, whose names the store has chosen.
    pub(super) has_in_order_keys: bool,
}

impl KeyStats {
    pub(super) fn from_node(root: &Node) -> Self {
        let is_in_order = |key: &str| {
            let name = key.rsplit('/').next().unwrap_or_default();
            name.len() == IN_ORDER_DIGITS && name.bytes().all(|byte| byte.is_ascii_digit())
        };
        let mut all = flatten(root);
        if root.dir {
            all.remove(root.key.as_str());
        }
        Self { count: all.len(), has_in_order_keys: all.keys().any(|key| is_in_order(key)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(key: &str, value: &str, created_index: u64) -> Node {
        Node { key: key.to_owned(), value: Some(value.to_owned()), created_index, ..Node::default() }
    }

    fn dir(key: &str, created_index: u64, nodes: Vec<Node>) -> Node {
        Node { key: key.to_owned(), dir: true, created_index, nodes, ..Node::default() }
    }

    fn delete(key: &str) -> CopyStep {
        CopyStep::Delete(key.to_owned())
    }

    fn write(key: &str, value: &str, ttl: Option<u64>) -> CopyStep {
        CopyStep::File { key: key.to_owned(), value: value.to_owned(), ttl }
    }

    #[test]
    fn newest_finds_the_last_modified_key_at_any_depth() {
        let written = |key: &str, modified_index| Node { modified_index, ..file(key, "", 1) };
        let below = Node { nodes: vec![written("/a/b", 9), written("/a/c", 4)], ..written("/a", 3) };
        let root = Node { nodes: vec![below, written("/d", 7)], ..Node::default() };
        assert_eq!(newest(&root).map(|node| node.key.as_str()), Some("/a/b"));
        assert_eq!(newest(&Node::default()), None);
    }

    #[test]
    fn plan_writes_only_differences_in_creation_order() {
        let with_ttl = |ttl| Node { ttl: Some(ttl), ..file("/ttl", "t", 3) };
        let old = dir(
            "",
            0,
            vec![
                file("/same", "1", 9),
                file("/late", "2", 8),
                dir("/d", 4, vec![file("/d/a", "3", 5)]),
                with_ttl(60),
                file("/was-dir", "4", 7),
            ],
        );
        let new = dir(
            "",
            0,
            vec![
                file("/same", "1", 1),
                file("/late", "other", 2),
                with_ttl(58),
                dir("/was-dir", 3, vec![file("/was-dir/x", "", 4)]),
                dir("/gone", 5, vec![file("/gone/x", "", 6)]),
                file("/gone-too", "", 7),
            ],
        );
        assert_eq!(
            plan(&old, &new),
            [
                delete("/gone"),
                delete("/gone-too"),
                delete("/was-dir"),
                CopyStep::Directory { key: "/d".to_owned(), ttl: None },
                write("/d/a", "3", None),
                write("/was-dir", "4", None),
                write("/late", "2", None),
            ]
        );
        assert_eq!(plan(&old, &old), []);
        let sooner = dir("", 0, vec![with_ttl(10)]);
        assert_eq!(plan(&dir("", 0, vec![with_ttl(60)]), &sooner), [write("/ttl", "t", Some(60))]);
    }

    #[test]
    fn changes_are_converted_to_steps() {
        let change = |action: &str, node: Node| {
            CopyStep::from_change(&Response {
                action: action.to_owned(),
                node: Some(node),
                ..Response::default()
            })
        };
        assert_eq!(change("set", file("/a", "1", 1)), Some(write("/a", "1", None)));
        assert_eq!(change("expire", file("/a", "1", 1)), Some(delete("/a")));
        let expiring = Node { ttl: Some(-1), ..dir("/d", 1, Vec::new()) };
        assert_eq!(
            change("update", expiring),
            Some(CopyStep::Directory { key: "/d".to_owned(), ttl: Some(1) })
        );
    }

    #[test]
    fn in_order_keys_are_detected() {
        let stats = |key: &str| KeyStats::from_node(&dir("", 0, vec![file(key, "", 1)]));
        assert!(stats("/q/00000000000000000007").has_in_order_keys && !stats("/q/7").has_in_order_keys);
        assert_eq!(stats("/q").count, 1);
    }
}
