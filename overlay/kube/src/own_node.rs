//! Reconciles this host's Kubernetes Node: decides whether overlayd must wait for a `podCIDR`, patch the
//! annotations, or restart. It also finds stale flanneld routes to deleted Nodes. This module performs no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::config::Prefix;
use overlay_api::host_networks::{ReachableNetwork, ReachedBy};
use overlay_api::wire::lease::{LeaseName, LeaseValue};
use overlay_types::{Family, Subnet, Vni};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::{Node, annotations};

/// The annotation in which a Node records an address that it gave up for its `InternalIP`, because other
/// Nodes have that address too. Daemons that start later detect the conflict by it, even though no Node
/// announces the address any more.
pub const SHARED_ADDRESS: &str = "weft/shared-address";

/// Why this host has no subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoSubnet {
    #[error(
        "Kubernetes has no Node {0}: waiting until the kubelet registers it. If this host's Node has a \
         different name, set NODE_NAME"
    )]
    NoNode(String),
    #[error(
        "the Node {node} has no podCIDR: waiting for one. kube-controller-manager assigns it with \
         --allocate-node-cidrs=true --cluster-cidr={networks} (kubeadm: --pod-network-cidr={networks})"
    )]
    NoPodCidr { node: String, networks: String },
    #[error(
        "the Node {node} has no {} podCIDR for the network {network}, only {has}: turn that family off in \
         the network config, or add the network to --cluster-cidr of kube-controller-manager and register \
         the Node again",
        network.family()
    )]
    OtherFamily { node: String, network: Subnet, has: String },
    #[error(
        "the podCIDR {subnet} of the Node {node} lies outside the network {network}: write --cluster-cidr of \
         kube-controller-manager (kubeadm: --pod-network-cidr) as {} into the network config (net-conf.json)",
        if network.family() == Family::V4 { "Network" } else { "IPv6Network" }
    )]
    Outside { node: String, subnet: Subnet, network: Subnet },
}

impl NoSubnet {
    /// Whether waiting would not help: podCIDRs never change, and the network config is read once.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::OtherFamily { .. } | Self::Outside { .. })
    }
}

/// This host's Node, and the overlay network that it joins.
#[derive(Debug, Clone)]
pub struct OwnNode {
    pub name: String,
    pub prefix: Prefix,
    /// The IPv4 overlay network, or the IPv6 network if IPv4 is disabled.
    pub network: Subnet,
    /// The IPv6 network of a dual-stack cluster.
    pub ipv6: Option<Subnet>,
    /// Whether the host's address was detected from the default route, because no flag selects one.
    pub guesses_address: bool,
}

/// The lease and settings that the running daemon has announced.
#[derive(Debug, Clone)]
pub struct Announced {
    pub name: LeaseName,
    pub value: LeaseValue,
    pub vni: Vni,
    /// The values of `node-public-ip` and `node-public-ipv6` at startup.
    pub public_ips: [Option<IpAddr>; 2],
}

/// The action that the Node's current state requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAction {
    Nothing,
    /// Write these annotations, which are missing or differ.
    Patch(BTreeMap<String, Option<String>>),
    Wait(NoSubnet),
    /// Restart the daemon, for this reason.
    Restart(String),
}

impl OwnNode {
    /// The subnets that Kubernetes has given `node`.
    ///
    /// # Errors
    /// Fails if the Node is missing or has no pod CIDRs that fit the network.
    pub fn subnets(&self, node: Option<&Node>) -> Result<LeaseName, NoSubnet> {
        let name = || self.name.clone();
        let node = node.ok_or_else(|| NoSubnet::NoNode(name()))?;
        if node.pod_cidrs.is_empty() {
            let ipv6_suffix = self.ipv6.map_or_default(|ipv6| format!(",{ipv6}"));
            return Err(NoSubnet::NoPodCidr {
                node: name(),
                networks: format!("{}{ipv6_suffix}", self.network),
            });
        }
        let inside = |network: Subnet| match node.subnet(network.family()) {
            Some(subnet) if network.contains_subnet(subnet) => Ok(subnet),
            Some(subnet) => Err(NoSubnet::Outside { node: name(), subnet, network }),
            None => Err(NoSubnet::OtherFamily { node: name(), network, has: node.pod_cidrs.join(",") }),
        };
        Ok(LeaseName::new(inside(self.network)?, self.ipv6.map(inside).transpose()?))
    }

    /// Returns the addresses with which `node` overrides `-public-ip` and `-public-ipv6`.
    pub fn public_ips(&self, node: &Node) -> [Option<IpAddr>; 2] {
        let uses_fallback = self.guesses_address && node.annotations.contains_key(SHARED_ADDRESS);
        Family::ALL.map(|family| {
            let internal = node.internal_ip(family).filter(|_| uses_fallback);
            annotations::node_public_ip(node, &self.prefix, family).or(internal)
        })
    }

    /// Returns whether `other` is a different Node that has this host's `address`. The announcement of a dead
    /// Node is ignored, because its address may have been reassigned to this host.
    pub fn shares_address(&self, other: &Node, address: IpAddr) -> bool {
        let announced = annotations::own_address(other, &self.prefix, Family::of(address));
        let abandoned = other.annotations.get(SHARED_ADDRESS).and_then(|text| text.parse().ok());
        other.name != self.name
            && (abandoned == Some(address) || announced == Some(address) && !other.is_silent)
    }

    /// Returns the `InternalIP` that `node` can use instead of a shared `address`. Returns `None` if the user
    /// chose the address explicitly.
    pub fn fallback_address(&self, node: &Node, address: IpAddr) -> Option<IpAddr> {
        let family = Family::of(address);
        let is_chosen = !self.guesses_address
            || self.public_ips(node) != [None; 2]
            || annotations::overwrite(node, &self.prefix, family).is_some();
        node.internal_ip(family).filter(|internal| *internal != address && !is_chosen)
    }

    /// Returns the action that makes `node` consistent with `announced`.
    pub fn required_action(&self, node: Option<&Node>, announced: &Announced) -> NodeAction {
        let (name, node) = match (self.subnets(node), node) {
            (Ok(name), Some(node)) => (name, node),
            (Err(why), _) if why.is_fatal() => {
                return NodeAction::Restart(format!("the podCIDRs of the Node {} have changed", self.name));
            }
            (Err(why), _) => return NodeAction::Wait(why),
            (Ok(_), None) => return NodeAction::Wait(NoSubnet::NoNode(self.name.clone())),
        };
        if name != announced.name {
            return NodeAction::Restart(format!(
                "the Node {} has the podCIDR {} now",
                self.name,
                node.pod_cidrs.join(",")
            ));
        }
        if self.public_ips(node) != announced.public_ips {
            return NodeAction::Restart(format!("the public address of the Node {} has changed", self.name));
        }
        let wanted = annotations::from_lease(&announced.value, announced.vni, node, &self.prefix);
        let differing = wanted.into_iter().filter(|(key, value)| node.annotations.get(key) != Some(value));
        let patch: BTreeMap<_, _> = differing.map(|(key, value)| (key, Some(value))).collect();
        if patch.is_empty() { NodeAction::Nothing } else { NodeAction::Patch(patch) }
    }
}

/// Returns the message for an annotation `key` whose `address` is in the network of this host's `interface`
/// but does not belong to the host.
pub fn foreign_address(key: &str, address: IpAddr, interface: &str) -> String {
    format!(
        "the Node's annotation {key}: {address} is not an address of this host, but lies in the network of \
         its interface {interface}, so packets from other Nodes do not arrive; set an address that this \
         host has, or remove the annotation"
    )
}

/// Returns the stale routes that flanneld has left to deleted Nodes, with their gateways. `reached` must not
/// include overlayd's own routes.
///
/// flanneld does not mark its routes, so this is a heuristic. A route must have the same prefix length and
/// interface as a route to an existing Node, which shows that flanneld ran last. In addition, its gateway
/// must not be the next hop of any route outside the overlay network.
pub fn left_by_flanneld(
    reached: &[ReachableNetwork],
    network: Subnet,
    pod_cidrs: &BTreeSet<Subnet>,
) -> BTreeSet<(Subnet, IpAddr)> {
    let routes = reached.iter().filter_map(|reached| match reached.by {
        ReachedBy::Route(Some(gateway)) => Some((reached.network, gateway, reached.interface.as_str())),
        _ => None,
    });
    let (inside, outside): (Vec<_>, Vec<_>) = routes.partition(|(to, ..)| network.contains_subnet(*to));
    let (to_nodes, others): (Vec<_>, Vec<_>) =
        inside.into_iter().partition(|(to, ..)| pod_cidrs.contains(to));
    let node_route_shapes: BTreeSet<_> =
        to_nodes.iter().map(|(to, _, interface)| (to.len(), *interface)).collect();
    let routers: BTreeSet<IpAddr> = outside.iter().map(|(_, gateway, _)| *gateway).collect();
    others
        .into_iter()
        .filter(|(to, gateway, interface)| {
            node_route_shapes.contains(&(to.len(), *interface)) && !routers.contains(gateway)
        })
        .map(|(to, gateway, _)| (to, gateway))
        .collect()
}

/// The reason of a `NetworkUnavailable` condition that overlayd has set to `True`.
pub const NO_CLOUD_ROUTE: &str = "WeftHasNoCloudRoute";

/// Returns the patch that tells the scheduler whether a Node's pod network is ready. A Node that `is_routed`
/// gets flanneld's reason and message. `now_s` is a Unix timestamp in seconds.
pub fn network_condition(is_routed: bool, now_s: u64) -> Value {
    let (status, reason, message) = if is_routed {
        ("False", "FlannelIsUp", "Flannel is running on this node")
    } else {
        ("True", NO_CLOUD_ROUTE, "The cloud does not route this node's podCIDR: see the log of overlayd")
    };
    let now = i64::try_from(now_s).ok().and_then(|now_s| OffsetDateTime::from_unix_timestamp(now_s).ok());
    let now = now.and_then(|now| now.format(&Rfc3339).ok());
    json!({ "status": { "conditions": [{
        "type": "NetworkUnavailable",
        "status": status,
        "reason": reason,
        "message": message,
        "lastHeartbeatTime": now,
        "lastTransitionTime": now,
    }] } })
}
