//! Follows all Nodes: lists them, watches from there, and lists again whenever a change may have been missed.
//!
//! The routes stay as they are until a list is complete.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use overlay_kube::table::NodeTable;
use overlay_kube::{ApiError, Change, Changes, Node, WatchEvent};
use overlay_types::Subnet;
use tokio::sync::mpsc;
use tracing::debug;

use super::Cluster;
use super::retry::Retry;
use crate::leases::registry::Update;
use crate::problem::{log_info, stats};

/// All Nodes, as of a version.
pub(super) struct Listed {
    pub(super) table: NodeTable,
    /// Those of all Nodes, also of the ones without a lease.
    pub(super) pod_cidrs: BTreeSet<Subnet>,
    version: String,
    own: Option<Node>,
}

impl Cluster {
    /// Tries until there is a complete list.
    pub(super) async fn list(&self, retry: &mut Retry) -> Listed {
        loop {
            let (mut table, mut own) =
                (NodeTable::new(&self.own.name, &self.own.prefix, self.families), None);
            let mut pod_cidrs = BTreeSet::new();
            let each = |node: Node| {
                pod_cidrs.extend(self.families.each().filter_map(|family| node.subnet(family)));
                table.insert(&node);
                self.notice(&node);
                if node.name == self.own.name {
                    own = Some(node);
                }
            };
            match self.client.list(each).await {
                Ok(version) => return Listed { table, pod_cidrs, version, own },
                Err(error) => self.fail(retry, "the Nodes cannot be listed", &error).await,
            }
        }
    }

    /// Sends the leases of `listed`, then their changes. Ends when the receiver is dropped.
    pub(super) async fn follow(&self, mut listed: Listed, updates: mpsc::Sender<Update>) {
        let mut retry = Retry::default();
        while updates.send(Update::All(listed.table.listing())).await.is_ok() {
            stats::heard();
            match self.watch(listed, &updates, &mut retry).await {
                Ok(()) => {}
                Err(error) if error.code() == Some(410) => {
                    log_info(
                        "listing all Nodes again: the Kubernetes API no longer has all changes since the last one",
                    );
                    retry.pause().await;
                }
                Err(error) => self.fail(&mut retry, "the Nodes cannot be watched", &error).await,
            }
            listed = self.list(&mut retry).await;
            self.node.send_replace(listed.own.take());
        }
    }

    /// Watches until it is time for a new list.
    async fn watch(
        &self,
        mut listed: Listed,
        updates: &mpsc::Sender<Update>,
        retry: &mut Retry,
    ) -> Result<(), ApiError> {
        let mut changes = Changes::after(&self.client, listed.version);
        while let Some(change) = changes.next().await? {
            match change {
                Change::Opened => {
                    self.set_watching(true);
                    if retry.succeeded() {
                        log_info("the Kubernetes API reports changes of Nodes again");
                    }
                }
                Change::Event(event) => self.forward(event, &mut listed.table, updates).await,
                Change::Broken(error) => {
                    debug!("the watch of the Nodes has broken: {error}");
                    self.set_watching(false);
                }
            }
        }
        Ok(())
    }

    async fn forward(&self, event: WatchEvent, table: &mut NodeTable, updates: &mpsc::Sender<Update>) {
        stats::heard();
        let (changes, node, is_there) = match event {
            WatchEvent::Put(node) => (table.put(&node), node, true),
            WatchEvent::Deleted(node) => (table.remove(&node.name), node, false),
            WatchEvent::Bookmark => return,
        };
        self.notice(&node);
        if node.name == self.own.name {
            self.node.send_replace(is_there.then_some(node));
        }
        for change in changes {
            // `follow` notices that the receiver is gone.
            let _ = updates.send(Update::One(change, 0)).await;
        }
    }

    /// Looks at any Node for requests of `cli`, and for this host's address.
    fn notice(&self, node: &Node) {
        (self.on_annotations)(&node.annotations);
        let is_twin = self.address.get().is_some_and(|address| self.own.is_twin(node, *address));
        if is_twin && !self.has_twin.swap(true, Ordering::Relaxed) {
            // Wakes `keep`.
            self.node.send_modify(|_| {});
        }
    }

    async fn fail(&self, retry: &mut Retry, what: &str, error: &ApiError) {
        self.set_watching(false);
        retry.after(what, error).await;
    }

    fn set_watching(&self, is_watching: bool) {
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.is_watching, is_watching) != is_watching
        });
    }
}
