//! The error type of both lease sources (the store and Kubernetes): the reasons why this host cannot acquire
//! a lease or has lost it.

use std::path::PathBuf;

use overlay_api::host_networks::ReachableNetwork;
use overlay_kube::AccessError;
use overlay_kube::own_node::NoSubnet;
use overlay_types::Subnet;
use store_client::ClientError;

use super::duplicate::DuplicateError;
use crate::host::kernel::netlink::NetlinkError;
use crate::leases::lease::{LeaseError, LeaseLoss};
use crate::leases::registry::RegistryError;

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// Kubernetes has assigned this host another subnet or address. The daemon restarts with it.
    #[error("{0}")]
    Reassigned(String),
    #[error("the other hosts know this host by a different address or key")]
    UnknownToPeers,
    #[error(transparent)]
    PodCidr(#[from] NoSubnet),
    #[error(
        "this host's podCIDR {own} overlaps {reached}, which pods would make unreachable: give the cluster \
         a pod network that no host uses (--cluster-cidr of kube-controller-manager)"
    )]
    PodCidrInUse { own: Subnet, reached: ReachableNetwork },
    #[error("flag -kube-subnet-mgr: {0}")]
    Kubernetes(#[from] AccessError),
    #[error("flag -network-policy: {0}")]
    Policies(AccessError),
    #[error(
        "this host already has a flannel network that Kubernetes does not manage, in which docker0 has the \
         subnet {subnet}: replace that flanneld with overlayd instead of adding a DaemonSet (`cli help \
         migration`), or stop it and delete {}", file.display()
    )]
    OtherNetwork { subnet: Subnet, file: PathBuf },
    #[error("flag -net-config-path: {}: {why}", path.display())]
    NetConf { path: PathBuf, why: String },
    /// The store's client cannot be set up.
    #[error("flag {flag}: {error}")]
    Store { flag: &'static str, error: ClientError },
    /// The network config cannot be used, and waiting would not help.
    #[error(transparent)]
    Config(#[from] RegistryError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Duplicate(#[from] DuplicateError),
    #[error(transparent)]
    Lost(#[from] LeaseLoss),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}
