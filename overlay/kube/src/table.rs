//! Tracks the subnet leases of all Kubernetes Nodes, and translates Node events into lease events. Most Node
//! events change no lease, because the kubelet updates each Node's status every few minutes.
//!
//! Leases are identified by their subnets, and a subnet can move from one Node to another. While two Nodes
//! have the same subnet, this host's own Node wins, or else the older Node.

use std::collections::BTreeMap;

use overlay_api::config::Prefix;
use overlay_api::leases::events::{LeaseEvent, Listing};
use overlay_api::wire::lease::{Lease, LeaseName};
use tracing::warn;

use crate::annotations::{self, AnnotationError};
use crate::{Families, Node};

#[derive(Debug, Clone)]
pub struct NodeTable {
    own: String,
    prefix: Prefix,
    families: Families,
    /// Each Node's lease or annotation error, by Node name.
    nodes: BTreeMap<String, Result<Lease, AnnotationError>>,
}

impl NodeTable {
    /// Creates an empty table. `own` is the name of this host's Node.
    pub fn new(own: &str, prefix: &Prefix, families: Families) -> Self {
        Self { own: own.to_owned(), prefix: prefix.clone(), families, nodes: BTreeMap::new() }
    }

    /// Adds a Node from a list without producing events. Call [`Self::listing`] after the last Node.
    pub fn insert(&mut self, node: &Node) {
        self.replace(&node.name, annotations::lease(node, &self.prefix, self.families).transpose());
    }

    /// Records a new or changed Node, and returns the resulting lease events.
    pub fn put(&mut self, node: &Node) -> Vec<LeaseEvent> {
        self.change(&node.name, annotations::lease(node, &self.prefix, self.families).transpose())
    }

    /// Removes a deleted Node, and returns the resulting lease events.
    pub fn remove(&mut self, name: &str) -> Vec<LeaseEvent> {
        self.change(name, None)
    }

    /// The leases of the other Nodes, with their names.
    pub fn others(&self) -> impl Iterator<Item = (&str, &Lease)> {
        self.leases().filter(|(name, _)| *name != self.own)
    }

    /// Returns the effective leases, one for each lease name.
    pub fn listing(&self) -> Listing {
        let mut holders: Vec<(&str, &Lease)> = self.leases().collect();
        holders.sort_by_key(|&(name, lease)| (lease.subnet, lease.rest.as_str(), self.rank(name, lease)));
        holders.dedup_by(|(name, lease), (holder, first)| {
            let is_same = lease.name() == first.name();
            if is_same {
                warn_duplicate_pod_cidr(name, holder, lease);
            }
            is_same
        });
        Listing {
            leases: holders.into_iter().map(|(_, lease)| lease.clone()).collect(),
            ..Listing::default()
        }
    }

    fn leases(&self) -> impl Iterator<Item = (&str, &Lease)> {
        self.nodes.iter().filter_map(|(name, lease)| Some((name.as_str(), lease.as_ref().ok()?)))
    }

    /// Returns the sort key for Nodes with the same subnet: this host's Node first, then by age, then by
    /// name.
    fn rank<'a>(&self, name: &'a str, lease: &Lease) -> (bool, u64, &'a str) {
        (name != self.own, lease.created_index, name)
    }

    /// Returns the Node whose lease is effective for the name `wanted`.
    fn holder(&self, wanted: &LeaseName) -> Option<(&str, &Lease)> {
        let candidates =
            self.leases().filter(|(_, lease)| lease.subnet == wanted.subnet && lease.rest == wanted.rest);
        candidates.min_by_key(|&(name, lease)| self.rank(name, lease))
    }

    fn replace(&mut self, name: &str, now: Option<Result<Lease, AnnotationError>>) -> Option<Lease> {
        if let Some(Err(why)) = &now {
            warn!("ignoring the Node {name}: {why}");
        }
        let before = match now {
            Some(now) => self.nodes.insert(name.to_owned(), now),
            None => self.nodes.remove(name),
        };
        before?.ok()
    }

    fn change(&mut self, name: &str, now: Option<Result<Lease, AnnotationError>>) -> Vec<LeaseEvent> {
        if self.nodes.get(name) == now.as_ref() {
            return Vec::new();
        }
        let acquired = now.as_ref().and_then(|now| now.as_ref().ok()).map(Lease::name);
        let released = self
            .replace(name, now)
            .map(|before| before.name())
            .filter(|released| Some(released) != acquired.as_ref());
        if let Some((holder, lease)) = acquired.as_ref().and_then(|acquired| self.holder(acquired))
            && holder != name
        {
            warn_duplicate_pod_cidr(name, holder, lease);
        }
        let event = |name: LeaseName| match self.holder(&name) {
            Some((_, lease)) => LeaseEvent::Put(lease.clone()),
            None => LeaseEvent::Removed(name),
        };
        // Emit the new lease first, so that a route that both leases need is not removed in between.
        acquired.into_iter().chain(released).map(event).collect()
    }
}

fn warn_duplicate_pod_cidr(name: &str, holder: &str, lease: &Lease) {
    warn!(
        "ignoring the Node {name}: the Node {holder} has the podCIDR {} too; delete one of the two",
        lease.subnet
    );
}
