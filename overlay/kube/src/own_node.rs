//! Decides what this host's own Node needs: a podCIDR, annotations, or a new start of the daemon. And which of its routes lead to no Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::config::Prefix;
use overlay_api::host_networks::{Reached, ReachedBy};
use overlay_api::wire::lease::{LeaseName, LeaseValue};
use overlay_types::{Family, Subnet, Vni};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::{Node, annotations};

/// The annotation of a Node that has left the address in it for its `InternalIP`, because other Nodes have that address too. It tells those
/// that start later, which would find no Node that still announces it.
pub const SHARED_ADDRESS: &str = "weft/shared-address";

/// Why this host has no subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoSubnet {
    #[error(
        "Kubernetes has no Node {0}: waiting until the kubelet registers it. If this host's Node has another name, set NODE_NAME"
    )]
    NoNode(String),
    #[error(
        "the Node {node} has no podCIDR: waiting for one. kube-controller-manager assigns it with --allocate-node-cidrs=true \
         --cluster-cidr={networks} (kubeadm: --pod-network-cidr={networks})"
    )]
    NoPodCidr { node: String, networks: String },
    #[error(
        "the Node {node} has no {} podCIDR for the network {network}, only {has}: turn that family off in the network config, or add \
         the network to --cluster-cidr of kube-controller-manager and register the Node anew",
        network.family()
    )]
    OtherFamily { node: String, network: Subnet, has: String },
    #[error(
        "the podCIDR {subnet} of the Node {node} lies outside the network {network}: write --cluster-cidr of kube-controller-manager \
         (kubeadm: --pod-network-cidr) as {} into the network config (net-conf.json)",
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

/// This host's Node, and the network that it is to be in.
#[derive(Debug, Clone)]
pub struct OwnNode {
    pub name: String,
    pub prefix: Prefix,
    /// That of IPv4, or of IPv6 where that is alone.
    pub network: Subnet,
    /// That of IPv6 beside it.
    pub ipv6: Option<Subnet>,
    /// Whether no flag says which address to use, so that it is the default route's.
    pub guesses_address: bool,
}

/// What a running daemon stands on.
#[derive(Debug, Clone)]
pub struct Announced {
    pub name: LeaseName,
    pub value: LeaseValue,
    pub vni: Vni,
    /// `node-public-ip` and `node-public-ipv6` as they were at the start.
    pub public_ips: [Option<IpAddr>; 2],
}

/// What is to be done about the Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    Nothing,
    /// To write these annotations, which are missing or differ.
    Patch(BTreeMap<String, Option<String>>),
    Wait(NoSubnet),
    /// To start anew, for this reason.
    Restart(String),
}

impl OwnNode {
    /// The subnets that Kubernetes has given `node`.
    ///
    /// # Errors
    /// Why there are none that fit the network.
    pub fn subnets(&self, node: Option<&Node>) -> Result<LeaseName, NoSubnet> {
        let name = || self.name.clone();
        let node = node.ok_or_else(|| NoSubnet::NoNode(name()))?;
        if node.pod_cidrs.is_empty() {
            let second = self.ipv6.map(|ipv6| format!(",{ipv6}")).unwrap_or_default();
            return Err(NoSubnet::NoPodCidr { node: name(), networks: format!("{}{second}", self.network) });
        }
        let inside = |network: Subnet| match node.subnet(network.family()) {
            Some(subnet) if network.contains_subnet(subnet) => Ok(subnet),
            Some(subnet) => Err(NoSubnet::Outside { node: name(), subnet, network }),
            None => Err(NoSubnet::OtherFamily { node: name(), network, has: node.pod_cidrs.join(",") }),
        };
        Ok(LeaseName::of(inside(self.network)?, self.ipv6.map(inside).transpose()?))
    }

    /// What `node` has in place of `-public-ip` and `-public-ipv6`.
    pub fn public_ips(&self, node: &Node) -> [Option<IpAddr>; 2] {
        let has_left = self.guesses_address && node.annotations.contains_key(SHARED_ADDRESS);
        Family::ALL.map(|family| {
            let internal = node.internal_ip(family).filter(|_| has_left);
            annotations::node_public_ip(node, &self.prefix, family).or(internal)
        })
    }

    /// Whether `other` is another Node with this host's `address`. That of a dead Node may have passed to this host for good.
    pub fn is_twin(&self, other: &Node, address: IpAddr) -> bool {
        let announced = annotations::own_address(other, &self.prefix, Family::of(address));
        let left = other.annotations.get(SHARED_ADDRESS).and_then(|text| text.parse().ok());
        other.name != self.name && (left == Some(address) || announced == Some(address) && !other.is_silent)
    }

    /// The `InternalIP` for which `node` can leave a shared `address`, unless the user has chosen that.
    pub fn instead_of(&self, node: &Node, address: IpAddr) -> Option<IpAddr> {
        let family = Family::of(address);
        let is_chosen = !self.guesses_address
            || self.public_ips(node) != [None; 2]
            || annotations::overwrite(node, &self.prefix, family).is_some();
        node.internal_ip(family).filter(|internal| *internal != address && !is_chosen)
    }

    /// What `node` needs so that it says what is `announced`.
    pub fn need(&self, node: Option<&Node>, announced: &Announced) -> Need {
        let (name, node) = match (self.subnets(node), node) {
            (Ok(name), Some(node)) => (name, node),
            (Err(why), _) if why.is_fatal() => {
                return Need::Restart(format!("the Node {} has other podCIDRs now", self.name));
            }
            (Err(why), _) => return Need::Wait(why),
            (Ok(_), None) => return Need::Wait(NoSubnet::NoNode(self.name.clone())),
        };
        if name != announced.name {
            return Need::Restart(format!(
                "the Node {} has the podCIDR {} now",
                self.name,
                node.pod_cidrs.join(",")
            ));
        }
        if self.public_ips(node) != announced.public_ips {
            return Need::Restart(format!("the Node {} has another public address now", self.name));
        }
        let wanted = annotations::of_lease(&announced.value, announced.vni, node, &self.prefix);
        let differing = wanted.into_iter().filter(|(key, value)| node.annotations.get(key) != Some(value));
        let patch: BTreeMap<_, _> = differing.map(|(key, value)| (key, Some(value))).collect();
        if patch.is_empty() { Need::Nothing } else { Need::Patch(patch) }
    }
}

/// What is wrong with the annotation `key`, whose `address` lies in the network of this host's `interface`.
pub fn foreign_address(key: &str, address: IpAddr, interface: &str) -> String {
    format!(
        "the Node's annotation {key}: {address} is no address of this host, and lies in the network of its interface {interface}, so what \
         other Nodes send there does not arrive; write an address that this host has, or remove the annotation"
    )
}

/// The routes, with their gateways, that flanneld has left to deleted Nodes. `reached` is without overlayd's own routes.
///
/// Nothing marks a route as flanneld's. So one counts only beside such a route to a Node that exists, which shows that flanneld ran last and
/// what its routes look like, and only if its gateway is no router to anything else.
pub fn left_by_flanneld(
    reached: &[Reached],
    network: Subnet,
    pod_cidrs: &BTreeSet<Subnet>,
) -> BTreeSet<(Subnet, IpAddr)> {
    let routes = reached.iter().filter_map(|it| match it.by {
        ReachedBy::Route(Some(gateway)) => Some((it.network, gateway, it.interface.as_str())),
        _ => None,
    });
    let (inside, outside): (Vec<_>, Vec<_>) = routes.partition(|(to, ..)| network.contains_subnet(*to));
    let (to_nodes, others): (Vec<_>, Vec<_>) =
        inside.into_iter().partition(|(to, ..)| pod_cidrs.contains(to));
    let forms: BTreeSet<_> = to_nodes.iter().map(|(to, _, interface)| (to.len(), *interface)).collect();
    let routers: BTreeSet<IpAddr> = outside.iter().map(|(_, gateway, _)| *gateway).collect();
    others
        .into_iter()
        .filter(|(to, gateway, interface)| {
            forms.contains(&(to.len(), *interface)) && !routers.contains(gateway)
        })
        .map(|(to, gateway, _)| (to, gateway))
        .collect()
}

/// The patch that tells the scheduler that pods have a network on a Node, in flanneld's words. `now_s` is in seconds since 1970.
pub fn network_available(now_s: u64) -> Value {
    let now = i64::try_from(now_s).ok().and_then(|now_s| OffsetDateTime::from_unix_timestamp(now_s).ok());
    let now = now.and_then(|now| now.format(&Rfc3339).ok());
    json!({ "status": { "conditions": [{
        "type": "NetworkUnavailable",
        "status": "False",
        "reason": "FlannelIsUp",
        "message": "Flannel is running on this node",
        "lastHeartbeatTime": now,
        "lastTransitionTime": now,
    }] } })
}
