//! Converts the v2 tree to and from a flat list of nodes, the form in which checkpoints and snapshots store
//! it.

use std::sync::Arc;

use super::children::Children;
use super::event::{Event, EventHistory};
use super::frozen::StoredRef;
use super::node::{Node, NodeContent};
use super::{HISTORY_EVENTS, Tree, path};

/// The stored form of a node, without its children.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StoredNode {
    /// Index of the creation.
    pub created: u64,
    /// Index of the last write.
    pub modified: u64,
    /// When it expires, in nanoseconds of Unix time; `None` if it does not.
    pub expires_ns: Option<i64>,
    /// The value of a file; `None` for a directory.
    pub value: Option<String>,
}

impl From<&Node> for StoredNode {
    fn from(node: &Node) -> StoredNode {
        StoredNode {
            created: node.created,
            modified: node.modified,
            expires_ns: node.expires_ns,
            value: node.value().map(str::to_owned),
        }
    }
}

impl From<StoredRef<'_>> for StoredNode {
    fn from(node: StoredRef<'_>) -> StoredNode {
        let StoredRef { created, modified, expires_ns, value } = node;
        StoredNode { created, modified, expires_ns, value: value.map(str::to_owned) }
    }
}

/// Why stored nodes and events are not a valid tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TreeCheckpointError {
    /// A node came before its directory, or its parent is a file.
    #[error("the directory of the stored key {0} is missing")]
    Orphan(String),
    /// An event is missing, or the last one does not have the tree's index.
    #[error("stored events have a gap before index {0}")]
    Gap(u64),
}

impl Tree {
    /// Returns every node except the root, with directories before their children.
    pub fn stored_nodes(&self) -> Vec<(String, StoredNode)> {
        fn walk(node: &Node, dir_path: &str, into: &mut Vec<(String, StoredNode)>) {
            for (name, child) in node.children().into_iter().flatten() {
                let path = path::join(dir_path, name);
                into.push((path.clone(), child.into()));
                walk(child, &path, into);
            }
        }
        let mut nodes = Vec::new();
        walk(&self.root, "/", &mut nodes);
        nodes
    }

    /// Returns the paths of all nodes that changed since the last call, in order.
    pub fn take_dirty(&mut self) -> Vec<Arc<str>> {
        let mut paths: Vec<_> = std::mem::take(&mut self.dirty).into_iter().collect();
        paths.sort_unstable();
        paths
    }

    /// The number of paths that have changed since [`Tree::take_dirty`].
    pub fn dirty_len(&self) -> usize {
        self.dirty.len()
    }

    /// Rebuilds a tree. A directory must come before its children.
    ///
    /// # Errors
    /// Returns [`TreeCheckpointError`] if the nodes and events are not a valid tree.
    pub fn from_stored(
        index: u64,
        nodes: impl IntoIterator<Item = (String, StoredNode)>,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<Tree, TreeCheckpointError> {
        let mut tree = Tree { index, history: EventHistory::new(HISTORY_EVENTS), ..Tree::new() };
        tree.dirty.clear();
        for (at, stored) in nodes {
            let kind = match stored.value {
                Some(value) => NodeContent::File(value.into()),
                None => NodeContent::Dir(Children::default()),
            };
            let StoredNode { created, modified, expires_ns, .. } = stored;
            let node = Node { created, modified, expires_ns, kind };
            tree.sum.add(&at, &node);
            let name = path::name(&at);
            let Some(children) = tree.find_mut(path::parent(&at)).and_then(Node::children_mut) else {
                return Err(TreeCheckpointError::Orphan(at));
            };
            match children.insert(name, node) {
                Some(old) => tree.sum.remove(&at, &old),
                None => tree.len += 1,
            }
            if let Some(expires) = expires_ns {
                tree.expiries.insert((expires, at));
            }
        }
        let mut last = None;
        for event in events {
            if last.is_some_and(|last| event.index() != last + 1) {
                return Err(TreeCheckpointError::Gap(event.index()));
            }
            last = Some(event.index());
            tree.history.push(Arc::new(event));
        }
        if last.is_some_and(|last| last != index) {
            return Err(TreeCheckpointError::Gap(index));
        }
        Ok(tree)
    }
}
