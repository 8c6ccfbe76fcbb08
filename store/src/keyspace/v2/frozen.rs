//! Immutable copy-on-write views of the v2 tree or a subtree. They allow a snapshot or a response to be
//! encoded while the tree keeps changing.

use std::sync::Arc;

use super::children::Children;
use super::event::Event;
use super::node::Node;
use super::{Tree, TreeError, path};

/// A copy of a tree at one moment. It shares unchanged nodes with the tree.
#[derive(Debug)]
pub struct FrozenTree {
    root: Node,
    index: u64,
    len: usize,
    events: Vec<Arc<Event>>,
}

/// The stored form of a node, without its children. This is the borrowed equivalent of
/// [`super::checkpoint::StoredNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct StoredRef<'a> {
    /// Index of the creation.
    pub created: u64,
    /// Index of the last write.
    pub modified: u64,
    /// When it expires, in nanoseconds of Unix time; `None` if it does not.
    pub expires_ns: Option<i64>,
    /// The value of a file; `None` for a directory.
    pub value: Option<&'a str>,
}

impl<'a> From<&'a Node> for StoredRef<'a> {
    fn from(node: &'a Node) -> StoredRef<'a> {
        let Node { created, modified, expires_ns, .. } = *node;
        StoredRef { created, modified, expires_ns, value: node.value() }
    }
}

impl Tree {
    /// Returns an immutable copy of the current tree. This is cheap for a tree of any size.
    pub fn freeze(&self) -> FrozenTree {
        let events = self.history.iter().cloned().collect();
        FrozenTree { root: self.root.clone(), index: self.index, len: self.len, events }
    }
}

impl FrozenTree {
    /// The index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Number of nodes without the root.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no nodes. Never true, because `/0` and `/1` always exist.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the recent events, oldest first.
    pub fn events(&self) -> &[Arc<Event>] {
        &self.events
    }

    /// Returns the node at a normalized path, if it exists.
    pub fn get(&self, path: &str) -> Option<StoredRef<'_>> {
        let mut node = &self.root;
        for (_, name) in path::components(path) {
            node = node.children()?.get(name)?;
        }
        Some(node.into())
    }

    /// Calls `visit` for every node but the root, in order of their paths, directories before their children.
    ///
    /// # Errors
    /// Returns the first error that `visit` returns.
    pub fn for_each<E>(&self, visit: &mut impl FnMut(&str, StoredRef<'_>) -> Result<(), E>) -> Result<(), E> {
        walk(&self.root, "/", visit)
    }
}

/// A copy of a node and everything below it at one moment. It shares unchanged nodes with the tree.
#[derive(Debug, Clone)]
pub struct FrozenNode {
    path: String,
    node: Node,
    depth: Depth,
}

/// How deeply a response lists a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// The node alone.
    Node,
    /// The node and its direct children that are not hidden.
    Children,
    /// The whole visible subtree.
    All,
}

/// A borrowed node of a [`FrozenNode`], with the depth to which a response lists its children.
#[derive(Debug, Clone, Copy)]
pub struct ListedNode<'a> {
    /// The node itself.
    pub node: &'a Node,
    depth: Depth,
}

impl Tree {
    /// Reads the node at `path`. A directory lists its visible children, or its whole visible subtree if
    /// `recursive` is set. The only cost is the lookup of the node, because the copy shares everything below
    /// it.
    ///
    /// # Errors
    /// [`TreeErrorCode::KeyNotFound`](super::TreeErrorCode::KeyNotFound) with the deepest missing path,
    /// [`TreeErrorCode::NotADirectory`](super::TreeErrorCode::NotADirectory) if an ancestor is a file.
    pub fn get(&self, path: &str, recursive: bool) -> Result<FrozenNode, TreeError> {
        let path = path::clean(path);
        let node = self.find(&path)?.clone();
        Ok(FrozenNode {
            path: path.into_owned(),
            node,
            depth: if recursive { Depth::All } else { Depth::Children },
        })
    }
}

impl FrozenNode {
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the root of the subtree, from which the listing starts.
    pub fn listing(&self) -> ListedNode<'_> {
        ListedNode { node: &self.node, depth: self.depth }
    }
}

impl<'a> ListedNode<'a> {
    /// Returns the children to list, sorted by name and excluding hidden ones.
    pub fn children(self) -> impl Iterator<Item = (&'a str, ListedNode<'a>)> {
        self.below().into_iter().flat_map(|(depth, children)| {
            let visible = children.iter().filter(|(name, _)| !path::is_hidden_name(name));
            visible.map(move |(name, node)| (name, ListedNode { node, depth }))
        })
    }

    /// Returns the number of children that [`ListedNode::children`] examines, including the hidden ones that
    /// it skips.
    pub fn entries(self) -> usize {
        self.below().map_or(0, |(_, children)| children.len())
    }

    /// Returns the children to list, and the depth to which each of them is listed.
    fn below(self) -> Option<(Depth, &'a Children<Node>)> {
        let depth = match self.depth {
            Depth::Node => return None,
            Depth::Children => Depth::Node,
            Depth::All => Depth::All,
        };
        Some((depth, self.node.children()?))
    }
}

fn walk<E>(
    node: &Node,
    dir_path: &str,
    visit: &mut impl FnMut(&str, StoredRef<'_>) -> Result<(), E>,
) -> Result<(), E> {
    for (name, child) in node.children().into_iter().flatten() {
        let path = path::join(dir_path, name);
        visit(&path, child.into())?;
        walk(child, &path, visit)?;
    }
    Ok(())
}
