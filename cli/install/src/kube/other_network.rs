//! Detects a pod network that has no objects in Kubernetes, such as overlayd or flanneld under systemd. Only
//! its effects are visible: Nodes that are ready, and pods that have addresses. This module performs no I/O.
//!
//! A second network would put its own CNI configuration on the Nodes. Its IPAM plugin knows nothing of the
//! running pods, and would assign their addresses again.

use std::net::IpAddr;

use anyhow::{Result, bail};
use cli_common::kube::{items, text};
use overlay_kube::Node;
use serde_json::Value;

use super::detect::{KubeNode, full_name};

/// An address that a pod network has given to a pod that still runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PodAddress {
    pub(super) pod: String,
    pub(super) node: String,
    pub(super) address: IpAddr,
}

impl PodAddress {
    /// Returns the addresses of a pod. A finished pod keeps them in its status, but no longer holds them.
    pub(super) fn read(pod: &Value) -> Vec<Self> {
        let has_finished = ["Succeeded", "Failed"].contains(&text(&pod["status"]["phase"]));
        if has_finished || pod["spec"]["hostNetwork"] == true {
            return Vec::new();
        }
        let node = text(&pod["spec"]["nodeName"]);
        let addresses =
            items(&pod["status"]["podIPs"]).iter().filter_map(|entry| text(&entry["ip"]).parse().ok());
        addresses.map(|address| Self { pod: full_name(pod), node: node.to_owned(), address }).collect()
    }

    fn is_in_pod_cidr_of(&self, node: &KubeNode) -> bool {
        let mut subnets = node.pod_cidrs.iter().filter_map(|cidr| Node::parse_cidr(cidr));
        subnets.any(|subnet| subnet.contains(self.address))
    }

    /// Returns whether this address on `node` is a harmless leftover of a network that has been removed.
    fn is_leftover(&self, node: &KubeNode, all: &[KubeNode]) -> bool {
        // The new DaemonSet takes over the address reservations of an earlier one.
        if node.had_flannel && self.is_in_pod_cidr_of(node) {
            return true;
        }
        // A Node may be NotReady for other reasons, while its network runs.
        node.lacks_network && !all.iter().any(|other| self.is_in_pod_cidr_of(other))
    }
}

/// Checks that a cluster without a known DaemonSet has no pod network.
///
/// # Errors
/// Fails with the first sign of a network, and with what to do.
pub(super) fn check_absent(nodes: &[KubeNode], addresses: &[PodAddress]) -> Result<()> {
    let Some(sign) = first_sign(nodes, addresses) else { return Ok(()) };
    bail!(
        "the cluster has a pod network that no DaemonSet of flannel or Weft provides: {sign}. A second \
         network could give new pods the addresses of running ones.\n  \
         If overlayd runs as a service on the hosts, upgrade it there. It can enforce NetworkPolicies \
         without a DaemonSet (`cli help isolation`).\n  \
         If flanneld runs as a service, replace it there (`cli help migration`).\n  \
         To replace another network, drain the Nodes, stop that network, and delete its files in \
         /etc/cni/net.d. Run this command again when the Nodes are NotReady"
    )
}

fn first_sign(nodes: &[KubeNode], addresses: &[PodAddress]) -> Option<String> {
    let linux_nodes = || nodes.iter().filter(|node| node.is_linux);
    for held in addresses {
        let PodAddress { pod, node, address } = held;
        let known_node = linux_nodes().find(|candidate| candidate.name == *node);
        if known_node.is_some_and(|known_node| !held.is_leftover(known_node, nodes)) {
            return Some(format!("the pod {pod} on {node} has the address {address}"));
        }
    }

    // A kubelet is ready only if its runtime has a CNI configuration. A deleted DaemonSet leaves its own
    // behind, which the new one overwrites.
    let node = linux_nodes().find(|node| node.is_ready && !node.had_flannel)?;
    Some(format!("the Node {} is Ready, so it has a CNI configuration", node.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NO_NETWORK: &str = "container runtime network not ready: NetworkReady=false";

    fn node(ready: &str, had_flannel: bool) -> KubeNode {
        node_with(ready, if ready == "False" { NO_NETWORK } else { "" }, had_flannel)
    }

    fn node_with(ready: &str, message: &str, had_flannel: bool) -> KubeNode {
        let annotations =
            if had_flannel { json!({"flannel.alpha.coreos.com/backend-type": "vxlan"}) } else { json!({}) };
        KubeNode::read(&json!({
            "metadata": {"name": "a", "annotations": annotations},
            "spec": {"podCIDRs": ["10.244.0.0/24"]},
            "status": {"conditions": [{"type": "Ready", "status": ready, "message": message}]},
        }))
    }

    fn pod(address: &str, phase: &str, host_network: bool) -> Vec<PodAddress> {
        PodAddress::read(&json!({
            "metadata": {"namespace": "n", "name": "web"},
            "spec": {"nodeName": "a", "hostNetwork": host_network},
            "status": {"phase": phase, "podIPs": [{"ip": address}]},
        }))
    }

    #[test]
    fn only_a_cluster_without_a_running_network_is_accepted() {
        let inside = || pod("10.244.0.3", "Running", false);
        let outside = || pod("172.17.92.3", "Running", false);
        for (case, node, addresses, is_accepted) in [
            ("a new cluster", node("False", false), vec![], true),
            ("its control plane", node("False", false), pod("10.244.0.3", "Running", true), true),
            ("a finished pod", node("False", false), pod("10.244.0.3", "Succeeded", false), true),
            ("a deleted DaemonSet", node("True", true), inside(), true),
            ("a removed network with other addresses", node("False", false), outside(), true),
            ("a removed network with the same addresses", node("False", false), inside(), false),
            ("subnets from the store", node("True", false), outside(), false),
            ("the same, before the first pod", node("True", false), vec![], false),
            ("the same, while the kubelet is down", node("Unknown", false), outside(), false),
            (
                "the same, while the runtime hangs",
                node_with("False", "PLEG is not healthy", false),
                outside(),
                false,
            ),
            ("the same, after an earlier DaemonSet", node("True", true), outside(), false),
            ("a plain bridge in the podCIDR", node("True", false), inside(), false),
            ("Windows", KubeNode { is_linux: false, ..node("True", false) }, outside(), true),
        ] {
            assert_eq!(check_absent(&[node], &addresses).is_ok(), is_accepted, "{case}");
        }
    }
}
