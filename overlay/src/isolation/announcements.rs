//! Tracks the addresses that the CNI plugin has assigned to pods. A pod's status shows them only a second or
//! more after the pod has started, and may still show them after they have passed to another pod. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::wire::cni::NewPod;
use serde::{Deserialize, Serialize};

use super::objects::{Key, Pod};

/// The maximum number of local announcements. It matters only for pods that are not on a bridge, whose end
/// cannot be observed.
pub(super) const MAX_LOCAL: usize = 1024;

/// A pod on this node, as the CNI plugin has announced it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Local {
    pub pod: NewPod,
    /// The ID of the pod's [bridge endpoint](crate::host::kernel::bridge_endpoints::BridgeEndpoint).
    pub endpoint: Option<u32>,
}

/// An announcement that a node has published for the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Published {
    #[serde(flatten)]
    pub pod: NewPod,
    /// The addresses that the pod's status showed at the time. A status with yet other addresses is newer,
    /// which matters if the announcement outlives the overlayd that made it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<IpAddr>,
    /// The UIDs of other pods whose status showed one of the addresses. They lose it even if the API server
    /// does not know the announced pod.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub predecessors: BTreeSet<String>,
}

/// The local announcements, divided by whether other nodes need them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Outbox {
    pub needed: Vec<Published>,
    /// The pods whose addresses follow from the statuses alone.
    pub confirmed: Vec<NewPod>,
    /// The name of the Node to which the newest of these pods is bound.
    pub node: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Announcements {
    pub local: Vec<Local>,
    /// The announcements of the other nodes, by node name.
    pub remote: BTreeMap<String, Vec<Published>>,
}

/// Looks up an announced pod. A pod with the same name and another UID is its predecessor or successor.
pub(super) fn find<'a>(pods: &'a BTreeMap<Key, Pod>, new: &NewPod) -> Option<(&'a Key, &'a Pod)> {
    let (key, pod) = pods.get_key_value(&(new.namespace.clone(), new.name.clone()))?;
    (new.uid.is_empty() || new.uid == pod.uid || new.uid == pod.runtime_uid()).then_some((key, pod))
}

/// Compares addresses in any order, because the kubelet sorts them by the node's preferred family.
fn are_same(one: &[IpAddr], other: &[IpAddr]) -> bool {
    one.len() == other.len() && one.iter().all(|address| other.contains(address))
}

impl Announcements {
    /// Adds an announcement, which supersedes earlier ones for the same pod or addresses.
    pub(super) fn add(&mut self, pod: NewPod, endpoint: Option<u32>) {
        self.local.retain(|Local { pod: old, .. }| {
            (&old.namespace, &old.name, &old.uid) != (&pod.namespace, &pod.name, &pod.uid)
                && !old.addresses.iter().any(|address| pod.addresses.contains(address))
        });
        if self.local.len() >= MAX_LOCAL {
            self.local.remove(0);
        }
        self.local.push(Local { pod, endpoint });
    }

    /// Forgets the pods whose sandbox is gone. `holder` returns the ID of the endpoint that has an address.
    pub(super) fn retain_attached(&mut self, holder: impl Fn(IpAddr) -> Option<u32>) {
        self.local.retain(|Local { pod, endpoint }| {
            endpoint.is_none() || pod.addresses.iter().any(|address| holder(*address) == *endpoint)
        });
    }

    /// Assigns each address to one pod. An announcement takes precedence over a status, and the status of a
    /// newer pod over that of an older one.
    pub(super) fn owners<'a>(&self, pods: &'a BTreeMap<Key, Pod>) -> BTreeMap<IpAddr, (&'a Key, &'a Pod)> {
        let mut announced = Vec::new();
        let mut outdated = BTreeSet::new();
        for (node, published) in &self.remote {
            for Published { pod: new, replaces, predecessors } in published {
                for uid in predecessors {
                    outdated.extend(new.addresses.iter().map(|address| (address, uid)));
                }
                let Some((key, pod)) = find(pods, new).filter(|(_, pod)| pod.node == *node) else { continue };
                if are_same(&pod.addresses, replaces) || are_same(&pod.addresses, &new.addresses) {
                    announced.push((&new.addresses, Some((key, pod))));
                }
            }
        }
        announced.extend(self.local.iter().map(|local| (&local.pod.addresses, find(pods, &local.pod))));
        let overridden: BTreeSet<&Key> =
            announced.iter().filter_map(|(_, owner)| Some((*owner)?.0)).collect();

        let mut owners: BTreeMap<IpAddr, (&Key, &Pod)> = BTreeMap::new();
        for (key, pod) in pods.iter().filter(|(key, _)| !overridden.contains(key)) {
            for address in pod.addresses.iter().filter(|address| !outdated.contains(&(*address, &pod.uid))) {
                if owners.get(address).is_none_or(|(_, other)| other.created < pod.created) {
                    owners.insert(*address, (key, pod));
                }
            }
        }
        for (addresses, owner) in announced {
            for address in addresses {
                // Even a pod that the API server has not reported takes the address from its previous owner.
                owners.remove(address);
                owners.extend(owner.map(|owner| (*address, owner)));
            }
        }
        owners
    }

    pub(super) fn outbox(&self, pods: &BTreeMap<Key, Pod>) -> Outbox {
        let local_addresses = self.local.iter().flat_map(|local| &local.pod.addresses);
        let mut claims: BTreeMap<_, _> = local_addresses.map(|address| (address, Vec::new())).collect();
        for pod in pods.values() {
            for address in &pod.addresses {
                claims.entry(address).and_modify(|uids| uids.push(&pod.uid));
            }
        }
        let mut outbox = Outbox::default();
        for local in &self.local {
            let known = find(pods, &local.pod).map(|(_, pod)| pod);
            if let Some(known) = known.filter(|known| !known.node.is_empty()) {
                outbox.node = Some(known.node.clone());
            }
            let pod =
                NewPod { uid: known.map_or(&local.pod.uid, |known| &known.uid).clone(), ..local.pod.clone() };
            let claimants = local.pod.addresses.iter().flat_map(|address| &claims[address]).copied();
            let predecessors: BTreeSet<String> = claimants.filter(|uid| **uid != pod.uid).cloned().collect();
            if predecessors.is_empty() && known.is_none_or(|known| are_same(&known.addresses, &pod.addresses))
            {
                outbox.confirmed.push(pod);
            } else {
                let replaces = known.map_or_default(|known| known.addresses.clone());
                outbox.needed.push(Published { pod, replaces, predecessors });
            }
        }
        outbox
    }
}

impl Outbox {
    /// Returns the announcements that should replace the `current` ones. A confirmed announcement stays until
    /// it is `expired`, because other nodes may see the pod's status later than this one.
    pub(super) fn to_publish(&self, current: &[Published], expired: &[NewPod]) -> Vec<Published> {
        let lingering = current
            .iter()
            .filter(|local| self.confirmed.contains(&local.pod) && !expired.contains(&local.pod));
        let mut all: Vec<Published> = lingering.chain(&self.needed).cloned().collect();
        all.sort_by(|one, other| one.pod.addresses.cmp(&other.pod.addresses));
        all
    }
}
