//! Converts the v2 tree to and from a flat list of nodes, the form in which checkpoints and snapshots store
//! it.

use std::sync::Arc;

use super::children::Children;
use super::dirty::DirtyPaths;
use super::event::Event;
use super::frozen::StoredRef;
use super::node::{Node, NodeContent};
use super::{Tree, path};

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

    /// Returns the paths of all nodes that changed since the last call, in order, or `None` if they were too
    /// many to track.
    pub fn take_dirty(&mut self) -> Option<Vec<Arc<str>>> {
        std::mem::take(&mut self.dirty).into_sorted()
    }

    /// The paths that have changed since [`Tree::take_dirty`].
    pub fn dirty(&self) -> &DirtyPaths {
        &self.dirty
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
        let mut restorer = TreeRestorer::default();
        for (at, stored) in nodes {
            restorer.set(at, stored)?;
        }
        restorer.finish(index, events)
    }
}

/// Rebuilds a tree from one stored node at a time, so that their paths are never in memory together.
#[derive(Debug)]
pub struct TreeRestorer {
    tree: Tree,
}

impl Default for TreeRestorer {
    fn default() -> TreeRestorer {
        TreeRestorer { tree: Tree { dirty: DirtyPaths::overflowed(), ..Tree::new() } }
    }
}

impl TreeRestorer {
    /// Adds or replaces the node at a path. A directory that replaces a directory keeps its children.
    ///
    /// # Errors
    /// Returns [`TreeCheckpointError::Orphan`] if the node's directory has not been added.
    pub fn set(&mut self, at: String, stored: StoredNode) -> Result<(), TreeCheckpointError> {
        let StoredNode { created, modified, expires_ns, value } = stored;
        let kind = match value {
            Some(value) => NodeContent::File(value.into()),
            None => NodeContent::Dir(Children::default()),
        };
        let mut node = Node { created, modified, expires_ns, kind };

        let tree = &mut self.tree;
        match tree.find_mut(&at).cloned() {
            Some(old) if old.is_dir() && node.is_dir() => {
                tree.forget_node(&old.view(at.as_str()));
                tree.len -= 1;
                node.kind = old.kind;
            }
            Some(_) => drop(tree.take_subtree(&at)),
            None => {}
        }

        tree.sum.add(&at, &node);
        let Some(children) = tree.find_mut(path::parent(&at)).and_then(Node::children_mut) else {
            return Err(TreeCheckpointError::Orphan(at));
        };
        children.insert(path::name(&at), node);
        tree.len += 1;
        if let Some(expires) = expires_ns {
            tree.expiries.insert((expires, at));
        }
        Ok(())
    }

    /// Removes the node at a path with everything below it, if it exists.
    pub fn remove(&mut self, at: &str) {
        self.tree.take_subtree(at);
    }

    /// Returns the tree, whose last change has this index.
    ///
    /// # Errors
    /// Returns [`TreeCheckpointError::Gap`] if the events do not lead up to `index`.
    pub fn finish(
        self,
        index: u64,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<Tree, TreeCheckpointError> {
        let mut tree = Tree { index, dirty: DirtyPaths::default(), ..self.tree };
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
