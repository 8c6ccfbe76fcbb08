//! The nodes of the v2 tree (files and directories), and their representation in events and responses.

use std::sync::Arc;

use super::children::Children;

/// A file or a directory of the tree. A clone shares the value or the children with the original.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Index of the operation that created it.
    pub created: u64,
    /// Index of the operation that last wrote it.
    pub modified: u64,
    /// When it expires, in nanoseconds of Unix time; `None` if it does not.
    pub expires_ns: Option<i64>,
    /// The value of a file, or the children of a directory.
    pub kind: NodeContent,
}

/// The content of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeContent {
    /// A value.
    File(Arc<str>),
    /// Children by name.
    Dir(Children<Node>),
}

/// A node with its path, as events and responses show it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeView {
    /// Full path from the root of the tree.
    pub path: Arc<str>,
    /// The value of a file; `None` for directories and removed nodes.
    pub value: Option<Arc<str>>,
    /// Whether it is a directory.
    pub dir: bool,
    /// When it expires, in nanoseconds of Unix time; `None` if it does not.
    pub expires_ns: Option<i64>,
    /// The children that a response lists.
    pub nodes: Vec<NodeView>,
    /// Index of the last write.
    pub modified: u64,
    /// Index of the creation.
    pub created: u64,
}

impl Node {
    /// Creates a file with the creation index `index`.
    pub fn file(index: u64, value: &str, expires_ns: Option<i64>) -> Node {
        Node { created: index, modified: index, expires_ns, kind: NodeContent::File(value.into()) }
    }

    /// Creates an empty directory with the creation index `index`.
    pub fn dir(index: u64, expires_ns: Option<i64>) -> Node {
        Node { created: index, modified: index, expires_ns, kind: NodeContent::Dir(Children::default()) }
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        matches!(self.kind, NodeContent::Dir(_))
    }

    /// The children of a directory.
    pub fn children(&self) -> Option<&Children<Node>> {
        match &self.kind {
            NodeContent::Dir(children) => Some(children),
            NodeContent::File(_) => None,
        }
    }

    /// The children of a directory, mutable.
    pub fn children_mut(&mut self) -> Option<&mut Children<Node>> {
        match &mut self.kind {
            NodeContent::Dir(children) => Some(children),
            NodeContent::File(_) => None,
        }
    }

    /// The value of a file.
    pub fn value(&self) -> Option<&str> {
        self.shared_value().map(|value| &**value)
    }

    fn shared_value(&self) -> Option<&Arc<str>> {
        match &self.kind {
            NodeContent::File(value) => Some(value),
            NodeContent::Dir(_) => None,
        }
    }

    /// Inserts a child into a directory. Does nothing for a file.
    pub(super) fn insert(&mut self, name: &str, child: Node) {
        if let Some(children) = self.children_mut() {
            children.insert(name, child);
        }
    }

    /// Returns the node as it appears in events, with the path `at` and without children. The value is
    /// shared, not copied.
    pub fn view(&self, at: impl Into<Arc<str>>) -> NodeView {
        NodeView {
            path: at.into(),
            value: self.shared_value().cloned(),
            dir: self.is_dir(),
            expires_ns: self.expires_ns,
            nodes: Vec::new(),
            modified: self.modified,
            created: self.created,
        }
    }
}
