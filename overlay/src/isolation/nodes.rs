//! Watches the Kubernetes Nodes for [their announcements](super::node_annotation), if the subnets come from
//! the store. With `-kube-subnet-mgr`, the lease source watches the Nodes instead.
//!
//! No flag names this host's Node. It is the one to which the API server has bound the pods that the CNI
//! plugin announces here. Until there is such a pod, this host has nothing to publish.

use std::collections::BTreeSet;

use overlay_kube::{ApiError, Client, Node, WatchEvent};

use super::node_annotation::NodeAnnotation;
use crate::leases::source::kube::reflector::{self, Cache};
use crate::leases::source::kube::retry::Retry;

/// Passes all Nodes to `annotation`, until the task is aborted.
pub(super) async fn follow(client: &Client, annotation: &NodeAnnotation) {
    let mut own = None;
    loop {
        let nodes = Nodes { client, annotation, own: own.clone() };
        tokio::select! {
            () = reflector::run(client, nodes) => return,
            // A new list shows what an earlier process has published on that Node.
            name = annotation.node_of_local_pods(own.as_deref()) => own = Some(name),
        }
    }
}

struct Nodes<'a> {
    client: &'a Client,
    annotation: &'a NodeAnnotation,
    /// The name of this host's Node, once it is known.
    own: Option<String>,
}

impl Nodes<'_> {
    fn read(&self, node: &Node) {
        // The API does not say which subnet a Node has leased, so any address is accepted. A kubelet can put
        // any address into the status of its pods as well.
        self.annotation.read_if(node, self.own.as_ref() == Some(&node.name), |_| true);
    }
}

impl Cache for Nodes<'_> {
    type Object = Node;

    async fn relist(&mut self, _: &mut Retry) -> Result<Option<String>, ApiError> {
        let mut names = BTreeSet::new();
        let read = |node: Node| {
            self.read(&node);
            names.insert(node.name);
        };
        let version = self.client.list(read).await?;
        self.annotation.inbox.send_modify(|inbox| inbox.retain(|name, _| names.contains(name)));
        Ok(Some(version))
    }

    async fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Put(node) => self.read(&node),
            WatchEvent::Deleted(node) => self.read(&Node { name: node.name, ..Node::default() }),
            WatchEvent::Bookmark => {}
        }
    }

    fn failure_warning(&self) -> String {
        "new pods on other hosts are recognized late, because the Nodes cannot be watched".to_owned()
    }
}
