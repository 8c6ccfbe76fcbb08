//! The errors that end the daemon.

use std::net::IpAddr;
use std::path::PathBuf;

use store_client::ClientError;

use crate::backend::DeviceError;
use crate::diagnosis::status_socket::server::StatusError;
use crate::host::claim::VniTaken;
use crate::host::kernel::netlink::NetlinkError;
use crate::host::underlay::endpoint::Endpoint;
use crate::host::underlay::iface::InterfaceError;
use crate::host::underlay::networks::Reached;
use crate::leases::kube::AccessError;
use crate::leases::kube::own_node::NoSubnet;
use crate::leases::lease::{LeaseError, Loss};
use crate::leases::registry::RegistryError;
use crate::leases::source::duplicate::DuplicateError;
use crate::types::{Family, Subnet};

/// Why the daemon stopped; all of these are exit code 1.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    /// The packet filter of an encrypted network cannot be installed.
    #[error("{0}")]
    Filter(String),
    /// The host's underlay address has changed. The daemon restarts with the new one.
    #[error("this host has the address {} at {} now", .0.external.address, .0.external.name)]
    Moved(Box<Endpoint>),
    /// The store does not answer, and its name now resolves to an address that one of our routes hides. The daemon restarts
    /// to reach it there.
    #[error(
        "the store does not answer, and its name now leads to {address}, which lies in another host's subnet {subnet}"
    )]
    StoreMoved { address: IpAddr, subnet: Subnet },
    /// The store's address lies in the overlay network, the backend routes that whole network, and the host has no more
    /// specific route to the store.
    #[error(
        "the store's address {address} lies in the overlay network, and the backend {backend} would take its packets: give this host a route \
         of its own to it (`ip route add {address} via ROUTER`, and the same where the host's routes are made at boot), or write a Network that \
         no host uses to the network config"
    )]
    StoreHidden { address: IpAddr, backend: &'static str },
    /// The host's own subnet overlaps a network that it reaches, and has no containers yet. The daemon restarts and leases
    /// another subnet.
    #[error("this host's own subnet {own} overlaps {reached}")]
    Overlap { own: Subnet, reached: Reached },
    /// Kubernetes has assigned this host another subnet or address. The daemon restarts with it.
    #[error("{0}")]
    Reassigned(String),
    #[error(transparent)]
    PodCidr(#[from] NoSubnet),
    #[error(
        "this host's podCIDR {own} overlaps {reached}, which pods would hide: give the cluster a pod network that no host uses \
         (--cluster-cidr of kube-controller-manager)"
    )]
    PodCidrInUse { own: Subnet, reached: Reached },
    #[error("flag -kube-subnet-mgr: {0}")]
    Kubernetes(#[from] AccessError),
    #[error("flag -net-config-path: {}: {why}", path.display())]
    NetConf { path: PathBuf, why: String },
    /// A netlink request failed before the device existed.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// The store's client cannot be set up.
    #[error("flag {flag}: {error}")]
    Store { flag: &'static str, error: ClientError },
    /// The network config cannot be used, and waiting would not help.
    #[error(transparent)]
    Config(#[from] RegistryError),
    /// The device cannot be created or given its address.
    #[error("the overlay's device cannot be set up: {0}")]
    Device(#[from] DeviceError),
    /// Another overlay network on this host uses the same VNI.
    #[error(transparent)]
    Vni(#[from] VniTaken),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Duplicate(#[from] DuplicateError),
    #[error(transparent)]
    Lost(#[from] Loss),
    #[error("flag -healthz-port: cannot listen on {address}: {error}")]
    Health { address: std::net::SocketAddr, error: std::io::Error },
    /// `subnet.env` cannot be written.
    #[error("flag -subnet-file: {}: {error}", path.display())]
    SubnetFile { path: PathBuf, error: std::io::Error },
    #[error("flag -cni-conf: {}: {error}", path.display())]
    CniConf { path: PathBuf, error: std::io::Error },
    #[error("flag -status-socket: {0}")]
    Status(#[from] StatusError),
    #[error("signals cannot be received: {0}")]
    Signal(std::io::Error),
}

impl DaemonError {
    /// The public address that this host has lost, unless a `flag` has given it. Then it is the source's, which waits for a better one.
    pub(super) fn lost_address(&self, flag: impl Fn(Family) -> Option<IpAddr>) -> Option<IpAddr> {
        let Self::Interface(InterfaceError::PublicIp { public_ip, .. }) = self else { return None };
        Some(*public_ip).filter(|address| flag(Family::of(*address)) != Some(*address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::kube::own_node::foreign_address;
    use crate::leases::kube::{Prefix, annotations};

    #[test]
    fn a_wrong_public_address_is_blamed_on_what_has_given_it() {
        let public_ip = IpAddr::from([10, 99, 0, 88]);
        let network = Subnet::all(Family::V4);
        let error =
            DaemonError::from(InterfaceError::PublicIp { public_ip, interface: "eth0".into(), network });
        assert_eq!(error.lost_address(|_| None), Some(public_ip));
        let key = annotations::node_public_ip_key(&Prefix::default(), Family::V4);
        assert!(
            foreign_address(&key, public_ip, "eth0").starts_with(
                "the Node's annotation flannel.alpha.coreos.com/node-public-ip: 10.99.0.88 is no"
            )
        );
        assert_eq!(error.lost_address(|_| Some(public_ip)), None);
        assert!(error.to_string().starts_with("flag -public-ip: 10.99.0.88 is no"));
    }
}
