//! Turns the Kubernetes Nodes into lease updates for the main loop: lists and watches them, and lists again
//! whenever a change may have been missed.
//!
//! The routes stay as they are until a list is complete.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use overlay_kube::table::NodeTable;
use overlay_kube::{ApiError, Node, WatchEvent};
use overlay_types::Subnet;
use tokio::sync::mpsc;
use tracing::debug;

use super::Cluster;
use super::reflector::{self, Cache, WatchStatus};
use super::retry::Retry;
use crate::leases::registry::Update;
use crate::problem::{log_info, stats};

/// A snapshot of all Nodes at one resource version.
pub(super) struct NodeSnapshot {
    pub(super) table: NodeTable,
    /// The pod CIDRs of all Nodes, including those without a lease.
    pub(super) pod_cidrs: BTreeSet<Subnet>,
    version: String,
    own: Option<Node>,
}

impl Cluster {
    /// Lists all Nodes, retrying until the list is complete.
    pub(super) async fn list(&self, retry: &mut Retry) -> NodeSnapshot {
        loop {
            let mut table = self.empty_table();
            let mut own = None;
            let mut pod_cidrs = BTreeSet::new();
            let on_node = |node: Node| {
                pod_cidrs.extend(self.families.each().filter_map(|family| node.subnet(family)));
                table.insert(&node);
                self.inspect_node(&node);
                if node.name == self.own.name {
                    own = Some(node);
                }
            };
            match self.client.list(on_node).await {
                Ok(version) => return NodeSnapshot { table, pod_cidrs, version, own },
                Err(error) => {
                    self.set_watching(false);
                    retry.after_error("the Nodes cannot be listed", &error).await;
                }
            }
        }
    }

    fn empty_table(&self) -> NodeTable {
        NodeTable::new(&self.own.name, &self.own.prefix, self.families)
    }

    /// Sends the leases of `listed`, then their changes. Ends when the receiver is dropped.
    pub(super) async fn follow(&self, listed: NodeSnapshot, updates: mpsc::Sender<Update>) {
        reflector::run(&self.client, NodeCache { cluster: self, listed, is_initial_list: true, updates })
            .await;
    }

    async fn forward(&self, event: WatchEvent, table: &mut NodeTable, updates: &mpsc::Sender<Update>) {
        stats::record_contact();
        let (changes, node, exists) = match event {
            WatchEvent::Put(node) => (table.put(&node), node, true),
            WatchEvent::Deleted(node) => {
                (table.remove(&node.name), Node { name: node.name, ..Node::default() }, false)
            }
            WatchEvent::Bookmark => return,
        };
        self.inspect_node(&node);
        if node.name == self.own.name {
            self.node.send_replace(exists.then_some(node));
        }
        for change in changes {
            // `relist` notices that the receiver is gone.
            let _ = updates.send(Update::One(change, 0)).await;
        }
    }

    /// Passes a Node to its observers, and checks it for a conflict with this host's address.
    fn inspect_node(&self, node: &Node) {
        (self.on_node)(node, node.name == self.own.name);
        let shares_address =
            self.address.get().is_some_and(|address| self.own.shares_address(node, *address));
        if shares_address && !self.has_address_conflict.swap(true, Ordering::Relaxed) {
            // Wake up `maintain_node`.
            self.node.send_modify(|_| {});
        }
    }

    fn set_watching(&self, is_watching: bool) {
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.is_watching, is_watching) != is_watching
        });
    }
}

/// Turns the list and the changes of the Nodes into updates of the leases.
struct NodeCache<'a> {
    cluster: &'a Cluster,
    listed: NodeSnapshot,
    /// Whether `listed` was read during start-up, and has not been sent yet.
    is_initial_list: bool,
    updates: mpsc::Sender<Update>,
}

impl Cache for NodeCache<'_> {
    type Object = Node;

    async fn relist(&mut self, retry: &mut Retry) -> Result<Option<String>, ApiError> {
        if !std::mem::take(&mut self.is_initial_list) {
            // Free the old table first: with thousands of Nodes, two of them would raise the peak memory.
            self.listed.table = self.cluster.empty_table();
            self.listed = self.cluster.list(retry).await;
            self.cluster.node.send_replace(self.listed.own.take());
        }
        if self.updates.send(Update::All(self.listed.table.listing())).await.is_err() {
            return Ok(None);
        }
        stats::record_contact();
        Ok(Some(self.listed.version.clone()))
    }

    async fn apply(&mut self, event: WatchEvent) {
        self.cluster.forward(event, &mut self.listed.table, &self.updates).await;
    }

    fn failure_warning(&self) -> String {
        "the Nodes cannot be watched".to_owned()
    }

    fn on_status(&self, status: WatchStatus) {
        match status {
            WatchStatus::Opened { after_failure } => {
                self.cluster.set_watching(true);
                if after_failure {
                    log_info("the Node watch has recovered");
                }
            }
            WatchStatus::Broken(error) => {
                debug!("the watch of the Nodes has broken: {error}");
                self.cluster.set_watching(false);
            }
            WatchStatus::Expired => log_info(
                "listing all Nodes again: the Kubernetes API no longer has the changes since the last event",
            ),
            WatchStatus::Failed => self.cluster.set_watching(false),
        }
    }
}
