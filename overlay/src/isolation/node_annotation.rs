//! Exchanges [announcements](super::announcements) with the other nodes, through an annotation on each Node.
//! flannel's role lets overlayd watch the Nodes and annotate its own, so this needs no further permission.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_kube::{Client, Node};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::announcements::{Outbox, Published};
use crate::leases::source::kube::retry::Retry;

const ANNOTATION: &str = "weft/pod-addresses";
/// An announcement is withdrawn one to two of these intervals after the pod's status has confirmed it.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between two writes, so that pods which start together share one.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct NodeAnnotation {
    /// The local announcements, or `None` until it is known which of them are needed.
    outbox: watch::Sender<Option<Outbox>>,
    /// The announcements of the other nodes, by node name.
    pub inbox: watch::Sender<BTreeMap<String, Vec<Published>>>,
    /// The name and the announcements of this host's Node.
    own: watch::Sender<Option<(String, Vec<Published>)>>,
}

impl NodeAnnotation {
    /// Reads the announcements of a Node. Those that cannot be parsed or lie outside its subnets are ignored.
    pub(super) fn read(&self, node: &Node, is_own: bool) {
        let subnets = || node.pod_cidrs.iter().filter_map(|text| Node::parse_cidr(text));
        self.read_if(node, is_own, |address| subnets().any(|subnet| subnet.contains(address)));
    }

    /// Reads the announcements of a Node, and keeps those whose addresses all satisfy `may_announce`.
    pub(super) fn read_if(&self, node: &Node, is_own: bool, may_announce: impl Fn(IpAddr) -> bool) {
        let parsed = node.annotations.get(ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
        let mut published: Vec<Published> = parsed.unwrap_or_default();
        if is_own {
            // The Node may have been read as another host's before, so its entry in the inbox is removed too.
            self.own.send_replace(Some((node.name.clone(), std::mem::take(&mut published))));
        }
        published.retain(|announced| announced.pod.addresses.iter().copied().all(&may_announce));
        self.inbox.send_if_modified(|inbox| {
            let has_changed = inbox.remove(&node.name).unwrap_or_default() != published;
            if !published.is_empty() {
                inbox.insert(node.name.clone(), published);
            }
            has_changed
        });
    }

    pub(super) fn set_outbox(&self, outbox: Outbox) {
        self.outbox.send_if_modified(|current| current.replace(outbox) != *current);
    }

    /// Waits until the local pods are bound to a Node other than `known`, and returns its name.
    pub(super) async fn node_of_local_pods(&self, known: Option<&str>) -> String {
        let mut changes = self.outbox.subscribe();
        loop {
            let node = changes.borrow_and_update().as_ref().and_then(|outbox| outbox.node.clone());
            if let Some(node) = node.filter(|node| Some(node.as_str()) != known) {
                return node;
            }
            // The wait cannot fail, because `self` has the sender.
            drop(changes.changed().await);
        }
    }

    /// Keeps the annotation of this host's Node up to date, also if the kubelet registers under a new name.
    pub(super) async fn publish(&self, client: &Client) {
        let mut changes = self.own.subscribe();
        loop {
            let own = changes.wait_for(Option::is_some).await.ok().and_then(|own| own.clone());
            let Some((name, written)) = own else { return };
            let renamed = async {
                drop(changes.wait_for(|own| own.as_ref().is_some_and(|(new, _)| *new != name)).await);
            };
            tokio::select! {
                () = self.publish_on(client, &name, written) => {}
                () = renamed => {}
            }
        }
    }

    /// Keeps the annotation of the Node `name` up to date. It contains `written` at first.
    async fn publish_on(&self, client: &Client, name: &str, mut written: Vec<Published>) {
        let mut changes = self.outbox.subscribe();
        // The wait cannot fail, because `self` has the sender.
        drop(changes.wait_for(Option::is_some).await);
        let mut retry = Retry::default();
        let mut next_expiry = Instant::now() + EXPIRY_INTERVAL;
        let mut expiring = Vec::new();
        let mut has_failed = false;
        loop {
            let outbox = changes.borrow_and_update().clone().unwrap_or_default();
            let mut expired = Vec::new();
            if next_expiry <= Instant::now() {
                expired = std::mem::replace(&mut expiring, outbox.confirmed.clone());
                next_expiry = Instant::now() + EXPIRY_INTERVAL;
            }
            let wanted = outbox.to_publish(&written, &expired);
            if wanted == written && !has_failed {
                tokio::select! {
                    _ = changes.changed() => {}
                    () = sleep_until(next_expiry) => {}
                }
                continue;
            }
            written = wanted;
            let value = serde_json::to_string(&written).ok().filter(|_| !written.is_empty());
            let result = client.annotate(name, &[(ANNOTATION.to_owned(), value)].into()).await;
            has_failed = result.is_err();
            if let Err(error) = result {
                retry.after_error("the addresses of new pods cannot be published", &error).await;
            } else {
                retry.succeeded();
                sleep(MIN_WRITE_INTERVAL).await;
            }
        }
    }
}
