//! The write operations of the v2 tree: set, create, update, compare-and-swap, delete and expire.
//!
//! An operation either fails and changes nothing, or increments the index by one and yields one event.
//! Preconditions are checked in the same order as in etcd.

use std::sync::Arc;

use super::event::{Action, Event};
use super::node::{Node, NodeContent, NodeView};
use super::{Tree, TreeError, TreeErrorCode, path};

/// An operation as it is replicated. Paths start at the root of the tree (`/1/...` for users' keys). Expiry
/// times are absolute, in nanoseconds of Unix time, so that they are the same on every member.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum TreeOp {
    /// Creates or replaces a file, or creates a directory.
    Set {
        path: String,
        /// Whether to create a directory instead of a file.
        dir: bool,
        value: String,
        /// When it expires, in nanoseconds of Unix time; `None` if it does not.
        expires_ns: Option<i64>,
        /// Keep the value, change only the expiry time, and notify no watcher.
        refresh: bool,
    },
    /// Creates a file or directory; fails if the key exists.
    Create {
        /// The key, or with `in_order` the directory in which to create it.
        path: String,
        /// Whether to create a directory instead of a file.
        dir: bool,
        value: String,
        /// When it expires, in nanoseconds of Unix time; `None` if it does not.
        expires_ns: Option<i64>,
        /// Use the new index, padded to 20 digits, as the name of the key.
        in_order: bool,
    },
    /// Changes an existing file, or the expiry time of a directory.
    Update {
        path: String,
        /// The new value; must be empty for a directory.
        value: String,
        /// When it expires, in nanoseconds of Unix time; `None` if it does not.
        expires_ns: Option<i64>,
        /// Keep the value and notify no watcher.
        refresh: bool,
    },
    /// Changes a file if it has the given value and index.
    CompareAndSwap {
        path: String,
        /// The value it must have.
        prev_value: Option<String>,
        /// The modified index it must have.
        prev_index: Option<u64>,
        value: String,
        /// When it expires, in nanoseconds of Unix time; `None` if it does not.
        expires_ns: Option<i64>,
        /// Keep the value and notify no watcher.
        refresh: bool,
    },
    /// Removes a file or a directory.
    Delete {
        path: String,
        /// Allow an empty directory.
        dir: bool,
        /// Allow a directory with everything below it.
        recursive: bool,
    },
    /// Removes a file if it has the given value and index.
    CompareAndDelete {
        path: String,
        /// The value it must have.
        prev_value: Option<String>,
        /// The modified index it must have.
        prev_index: Option<u64>,
    },
}

impl TreeOp {
    /// Returns the expiry time of the written node, or `None` if it does not expire or the operation is a
    /// deletion.
    pub fn expires_ns(&self) -> Option<i64> {
        match self {
            TreeOp::Set { expires_ns, .. }
            | TreeOp::Create { expires_ns, .. }
            | TreeOp::Update { expires_ns, .. }
            | TreeOp::CompareAndSwap { expires_ns, .. } => *expires_ns,
            TreeOp::Delete { .. } | TreeOp::CompareAndDelete { .. } => None,
        }
    }

    /// Sets when the written node expires.
    pub fn set_expires_ns(&mut self, at: Option<i64>) {
        match self {
            TreeOp::Set { expires_ns, .. }
            | TreeOp::Create { expires_ns, .. }
            | TreeOp::Update { expires_ns, .. }
            | TreeOp::CompareAndSwap { expires_ns, .. } => *expires_ns = at,
            TreeOp::Delete { .. } | TreeOp::CompareAndDelete { .. } => {}
        }
    }
}

/// The result of a successful operation.
#[derive(Debug, Clone)]
pub struct OpOutcome {
    pub event: Arc<Event>,
    /// The node that was removed, with everything below it, for watchers below a removed directory.
    removed: Option<Node>,
}

impl OpOutcome {
    /// Whether the operation has removed the node at the clean `path`, by itself or with an ancestor.
    pub fn has_removed(&self, path: &str) -> bool {
        let Some(below) = path.strip_prefix(&*self.event.node.path) else { return false };
        if !below.is_empty() && !below.starts_with('/') {
            return false;
        }
        let Some(removed) = &self.removed else { return false };
        path::components(below).try_fold(removed, |node, (_, name)| node.children()?.get(name)).is_some()
    }
}

impl Tree {
    /// Applies one operation to the tree.
    ///
    /// # Errors
    /// The rule that the operation violates; the tree is unchanged.
    pub fn apply(&mut self, op: &TreeOp) -> Result<OpOutcome, TreeError> {
        match op {
            TreeOp::Set { path, dir, value, expires_ns, refresh } => {
                self.set(&path::clean(path), *dir, value, *expires_ns, *refresh)
            }
            TreeOp::Create { path, dir, value, expires_ns, in_order } => {
                let path = if *in_order { format!("{path}/{:020}", self.index + 1) } else { path.clone() };
                let path = path::clean(&path);
                let (node, prev) = self.insert_node(&path, *dir, value, *expires_ns, false)?;
                Ok(self.commit(Action::Create, node, prev, false))
            }
            TreeOp::Update { path, value, expires_ns, refresh } => {
                self.update(&path::clean(path), value, *expires_ns, *refresh)
            }
            TreeOp::CompareAndSwap { path, prev_value, prev_index, value, expires_ns, refresh } => {
                let path = path::clean(path);
                self.check_writable(&path)?;
                let prev = self.compare(&path, prev_value.as_deref(), *prev_index)?;
                let kept = if *refresh { prev.value.clone() } else { None };
                let value = kept.unwrap_or_else(|| value.as_str().into());
                Ok(self.rewrite(Action::CompareAndSwap, &path, Some(value), *expires_ns, prev, *refresh))
            }
            TreeOp::Delete { path, dir, recursive } => self.delete(&path::clean(path), *dir, *recursive),
            TreeOp::CompareAndDelete { path, prev_value, prev_index } => {
                let path = path::clean(path);
                let prev = self.compare(&path, prev_value.as_deref(), *prev_index)?;
                Ok(self.remove(Action::CompareAndDelete, prev))
            }
        }
    }

    /// Removes nodes that have expired at `now_ns`, earliest first, until at least `limit` are removed. Each
    /// expired node has an index and an event of its own. A directory is removed with everything below it in
    /// one event, which may exceed `limit`. The other expired nodes remain [due](Tree::next_expiry).
    pub fn expire(&mut self, now_ns: i64, limit: usize) -> Vec<OpOutcome> {
        let mut outcomes = Vec::new();
        let len_before = self.len;
        while len_before - self.len < limit
            && let Some((_, path)) = self.expiries.first().filter(|(at, _)| *at <= now_ns).cloned()
        {
            let Ok(prev) = self.find(&path).map(|node| node.view(path.as_str())) else {
                unreachable!("every path in `expiries` is a node of the tree: {path}");
            };

            outcomes.push(self.remove(Action::Expire, prev));
        }
        outcomes
    }

    fn check_writable(&self, path: &str) -> Result<(), TreeError> {
        if path::is_too_long(path) {
            return Err(self.error(TreeErrorCode::KeyTooLong, path::too_long_cause()));
        }
        if Tree::is_read_only(path) { Err(self.error(TreeErrorCode::RootIsReadOnly, "/")) } else { Ok(()) }
    }

    fn set(
        &mut self,
        path: &str,
        dir: bool,
        value: &str,
        expires_ns: Option<i64>,
        refresh: bool,
    ) -> Result<OpOutcome, TreeError> {
        let kept = if refresh { Some(self.find(path)?.value().unwrap_or_default().to_owned()) } else { None };
        let (node, prev) = self.insert_node(path, dir, kept.as_deref().unwrap_or(value), expires_ns, true)?;
        Ok(self.commit(Action::Set, node, prev, refresh))
    }

    fn update(
        &mut self,
        path: &str,
        value: &str,
        expires_ns: Option<i64>,
        refresh: bool,
    ) -> Result<OpOutcome, TreeError> {
        self.check_writable(path)?;
        let prev = self.find(path)?.view(path);
        if prev.dir && !value.is_empty() {
            return Err(self.error(TreeErrorCode::NotAFile, path));
        }

        let value = match (&prev.value, refresh) {
            (None, _) => None,
            (Some(kept), true) => Some(kept.clone()),
            (Some(_), false) => Some(value.into()),
        };
        Ok(self.rewrite(Action::Update, path, value, expires_ns, prev, refresh))
    }

    fn delete(&mut self, path: &str, dir: bool, recursive: bool) -> Result<OpOutcome, TreeError> {
        self.check_writable(path)?;
        let node = self.find(path)?;
        if let Some(children) = node.children() {
            if !dir && !recursive {
                return Err(self.error(TreeErrorCode::NotAFile, path));
            }
            if !children.is_empty() && !recursive {
                return Err(self.error(TreeErrorCode::DirectoryNotEmpty, path));
            }
        }

        let prev = node.view(path);
        Ok(self.remove(Action::Delete, prev))
    }

    /// Returns the file at `path` if it has the given value and index.
    fn compare(
        &self,
        path: &str,
        prev_value: Option<&str>,
        prev_index: Option<u64>,
    ) -> Result<NodeView, TreeError> {
        let node = self.find(path)?;
        let Some(stored) = node.value() else { return Err(self.error(TreeErrorCode::NotAFile, path)) };

        let value_differs = prev_value.filter(|&wanted| wanted != stored);
        let index_differs = prev_index.filter(|&wanted| wanted != node.modified);
        let cause = match (value_differs, index_differs) {
            (None, None) => return Ok(node.view(path)),
            (Some(value), None) => format!("[{value} != {stored}]"),
            (None, Some(index)) => format!("[{index} != {}]", node.modified),
            (Some(value), Some(index)) => format!("[{value} != {stored}] [{index} != {}]", node.modified),
        };
        Err(self.error(TreeErrorCode::CompareFailed, cause))
    }

    /// Inserts a new node at `path` with the next index, and creates missing parent directories. Returns the
    /// new node and the node that it replaces, if any.
    fn insert_node(
        &mut self,
        path: &str,
        dir: bool,
        value: &str,
        expires_ns: Option<i64>,
        replace: bool,
    ) -> Result<(NodeView, Option<NodeView>), TreeError> {
        self.check_writable(path)?;
        let prev = match self.find(path) {
            Ok(node) if !replace => {
                debug_assert_ne!(path, "/");
                debug_assert!(node.created <= self.index);
                return Err(self.error(TreeErrorCode::AlreadyExists, path));
            }
            Ok(node) if node.is_dir() => return Err(self.error(TreeErrorCode::NotAFile, path)),
            Ok(node) => Some(node.view(path)),
            Err(error) if error.code == TreeErrorCode::KeyNotFound => None,
            Err(error) => return Err(error),
        };
        if let Some(prev) = &prev {
            self.forget_node(prev);
        }

        let next = self.index + 1;
        let node = if dir { Node::dir(next, expires_ns) } else { Node::file(next, value, expires_ns) };
        let view = match &prev {
            Some(prev) => node.view(Arc::clone(&prev.path)),
            None => node.view(path),
        };

        self.sum.add(path, &node);
        if let Some(at) = expires_ns {
            self.expiries.insert((at, path.to_owned()));
        }

        if prev.is_some() {
            let Some(slot) = self.find_mut(path) else { unreachable!("prev was read from {path}") };
            *slot = node;
            return Ok((view, prev));
        }

        self.len += 1;
        let parent_path = path::parent(path);
        let mut parent = &mut self.root;
        for (end, name) in path::components(parent_path) {
            let NodeContent::Dir(children) = &mut parent.kind else {
                unreachable!("`find` has found no file on this path: {path}");
            };
            parent = children.get_or_insert_with(name, || {
                let new_dir = Node::dir(next, None);
                self.sum.add(&parent_path[..end], &new_dir);
                self.dirty.insert(&parent_path[..end]);
                self.len += 1;
                new_dir
            });
        }
        parent.insert(path::name(path), node);
        Ok((view, prev))
    }

    /// Changes the value and expiry time of the node described by `prev`. A directory keeps its modified
    /// index, as in etcd; only the event shows the new one.
    fn rewrite(
        &mut self,
        action: Action,
        path: &str,
        value: Option<Arc<str>>,
        expires_ns: Option<i64>,
        prev: NodeView,
        refresh: bool,
    ) -> OpOutcome {
        let next = self.index + 1;
        self.forget_node(&prev);
        if let Some(at) = expires_ns {
            self.expiries.insert((at, path.to_owned()));
        }

        let view =
            NodeView { value: value.clone(), expires_ns, modified: next, nodes: Vec::new(), ..prev.clone() };

        let mut sum = self.sum;
        let Some(node) = self.find_mut(path) else { unreachable!("prev was read from {path}") };
        node.expires_ns = expires_ns;
        if let Some(value) = value {
            node.kind = NodeContent::File(value);
            node.modified = next;
        }
        sum.add(path, node);
        self.sum = sum;

        self.commit(action, view, Some(prev), refresh)
    }

    /// Removes the node described by `prev` with everything below it.
    fn remove(&mut self, action: Action, prev: NodeView) -> OpOutcome {
        let path = Arc::clone(&prev.path);
        let Some(node) = self.take_subtree(&path) else { unreachable!("prev was read from {path}") };

        let view = NodeView {
            path,
            value: None,
            dir: prev.dir,
            expires_ns: None,
            nodes: Vec::new(),
            modified: self.index + 1,
            created: prev.created,
        };
        let mut outcome = self.commit(action, view, Some(prev), false);
        outcome.removed = Some(node);
        outcome
    }

    /// Takes the node at `path` out of the tree, with everything below it.
    pub(super) fn take_subtree(&mut self, path: &str) -> Option<Node> {
        let node = self.find_mut(path::parent(path))?.children_mut()?.remove(path::name(path))?;
        self.forget_subtree(&node, path);
        Some(node)
    }

    fn forget_subtree(&mut self, node: &Node, path: &str) {
        for (name, child) in node.children().into_iter().flatten() {
            self.forget_subtree(child, &path::join(path, name));
        }

        if let Some(at) = node.expires_ns {
            self.expiries.remove(&(at, path.to_owned()));
        }
        self.sum.remove(path, node);
        self.dirty.insert(path);
        self.len -= 1;
    }

    /// Removes the node described by `node` from the hash and the expiry times, before it is replaced or
    /// changed.
    pub(super) fn forget_node(&mut self, node: &NodeView) {
        self.sum.remove_view(node);
        if let Some(at) = node.expires_ns {
            self.expiries.remove(&(at, node.path.as_ref().to_owned()));
        }
    }

    pub(super) fn find_mut(&mut self, path: &str) -> Option<&mut Node> {
        path::components(path).try_fold(&mut self.root, |node, (_, name)| node.children_mut()?.get_mut(name))
    }

    /// Completes a change: increments the index, adds the event to the history, and marks the path as
    /// changed.
    fn commit(&mut self, action: Action, node: NodeView, prev: Option<NodeView>, refresh: bool) -> OpOutcome {
        self.index += 1;
        self.dirty.insert(Arc::clone(&node.path));

        let event = Arc::new(Event { action, node, prev, refresh });
        debug_assert_eq!(event.index(), self.index);
        self.history.push(Arc::clone(&event));
        OpOutcome { event, removed: None }
    }
}
