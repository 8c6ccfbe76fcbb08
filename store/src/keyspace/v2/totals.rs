//! The sums over all nodes of the v2 tree, which every change of a node keeps up to date: their hash, and the
//! memory that they take. This module also decides which operations add to that memory.

use super::hash::{Digest, TreeHash};
use super::node::{Node, NodeView};
use super::{Tree, TreeOp, path};
use crate::keyspace::{allocated, allocated_shared};

/// The memory of a node among the children of its directory, where half of the slots may be empty.
const NODE_BYTES: usize = 184;
/// The length up to which a name is stored in its node's slot.
const INLINE_NAME_BYTES: usize = 23;
/// The memory of a directory's map with one child, except for what that child is charged.
const DIRECTORY_BYTES: usize = 1152 - NODE_BYTES;
/// The memory of an entry in the tree's set of expiry times, without its path.
const EXPIRY_BYTES: usize = 72;
/// The size up to which overwriting a value does not count as growth. The history keeps the old values.
const SMALL_VALUE_BYTES: usize = 4 << 10;

/// The hash and the memory of a tree's nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NodeTotals {
    pub(super) hash: TreeHash,
    /// The memory, in bytes.
    pub(super) memory: usize,
}

impl NodeTotals {
    /// Adds the node at `path`.
    pub(super) fn add(&mut self, path: &str, node: &Node) {
        self.hash.add(path, node);
        self.memory += node_memory(path, node.value(), node.expires_ns.is_some());
    }

    /// Subtracts the node at `path`, before it is removed or changed.
    pub(super) fn remove(&mut self, path: &str, node: &Node) {
        self.hash.remove(path, node);
        self.memory -= node_memory(path, node.value(), node.expires_ns.is_some());
    }

    /// Subtracts the node described by `view`.
    pub(super) fn remove_view(&mut self, view: &NodeView) {
        self.hash.remove_view(view);
        self.memory -= node_memory(&view.path, view.value.as_deref(), view.expires_ns.is_some());
    }

    pub(super) fn digest(self) -> Digest {
        self.hash.digest()
    }
}

impl Tree {
    /// Returns whether an operation may add to the memory of the users' keys. Renewing a key's TTL does not,
    /// whether by a refresh or, as flanneld does it, by writing its small value again.
    pub fn may_grow(&self, op: &TreeOp) -> bool {
        let (path, value) = match op {
            TreeOp::Delete { .. }
            | TreeOp::CompareAndDelete { .. }
            | TreeOp::Set { refresh: true, .. }
            | TreeOp::Update { refresh: true, .. }
            | TreeOp::CompareAndSwap { refresh: true, .. } => return false,
            TreeOp::Create { path, .. } => (path::clean(path), None),
            TreeOp::Set { path, value, .. }
            | TreeOp::Update { path, value, .. }
            | TreeOp::CompareAndSwap { path, value, .. } => (path::clean(path), Some(value)),
        };
        // The other directories hold the members, the users and the revoked certificates.
        if path::components(&path).next().is_none_or(|(_, name)| name != "1") {
            return false;
        }

        let (Some(value), Ok(old)) = (value, self.find(&path)) else { return true };
        let memory = |value| node_memory(&path, value, false);
        value.len() > SMALL_VALUE_BYTES || memory(Some(value)) > memory(old.value())
    }
}

impl TreeOp {
    /// Returns the memory that this operation takes if none of the directories on its path exists yet.
    pub fn max_growth(&self) -> usize {
        match self {
            TreeOp::Delete { .. } | TreeOp::CompareAndDelete { .. } => 0,
            TreeOp::Create { path, value, .. }
            | TreeOp::Set { path, value, .. }
            | TreeOp::Update { path, value, .. }
            | TreeOp::CompareAndSwap { path, value, .. } => {
                let directories = path.bytes().filter(|byte| *byte == b'/').count();
                // The path is in the names, in the set of expiry times and in the history. So is the value in
                // its node and in the history.
                (directories + 1) * (NODE_BYTES + DIRECTORY_BYTES + 32) + 3 * path.len() + 2 * value.len()
            }
        }
    }
}

/// Returns the memory of a node, without its children. A directory has no `value`.
fn node_memory(path: &str, value: Option<&str>, expires: bool) -> usize {
    let name_bytes = path::name(path).len();
    let name = if name_bytes > INLINE_NAME_BYTES { allocated_shared(name_bytes) } else { 0 };
    let content = value.map_or(DIRECTORY_BYTES, |value| allocated_shared(value.len()));
    let expiry = if expires { EXPIRY_BYTES + allocated(path.len()) } else { 0 };
    NODE_BYTES + name + content + expiry
}
