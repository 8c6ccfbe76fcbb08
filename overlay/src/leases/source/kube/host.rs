//! Compares the Kubernetes Nodes with this host's network state: validates the addresses in users'
//! annotations, detects the network of another flanneld, and removes stale routes that flanneld has left.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::config::{Config, InterfaceChoice};
use overlay_api::runtimes::slices::DOCKER_BRIDGE;
use overlay_api::wire::env::{Previous, VERSION_FILE};
use overlay_kube::own_node::left_by_flanneld;
use overlay_types::{Family, Subnet};
use tracing::{info, warn};

use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::state::Route;
use crate::host::system::file;
use crate::host::underlay::endpoint::{EndpointFlags, check, choose};
use crate::host::underlay::iface::InterfaceError;
use crate::leases::source::SourceError;

/// Returns the interface whose network contains `address`, if this host does not have that address. Packets
/// sent to such an address would not reach this host.
pub(super) async fn interface_of_foreign_address(
    netlink: &Netlink,
    interface: &InterfaceChoice,
    address: IpAddr,
) -> Option<String> {
    let family = Family::of(address);
    let flags = EndpointFlags {
        interface: interface.clone(),
        public_ip: Some(address),
        family,
        is_behind_nat: false,
    };
    let host = netlink.for_family(family).host_state(interface.can_reach, None).await.ok()?;
    match choose(&flags, &host).and_then(|endpoint| check(&flags, &endpoint, &host)) {
        Err(InterfaceError::PublicIp { interface, .. }) => Some(interface),
        _ => None,
    }
}

/// Whether an interface of this host has `address`.
pub(super) async fn has_address(netlink: &Netlink, address: IpAddr) -> bool {
    let host = netlink.for_family(Family::of(address)).host_state(None, None).await;
    host.is_ok_and(|host| host.interfaces.iter().any(|interface| interface.addresses.contains(&address)))
}

/// Fails if Docker uses a subnet that flanneld has written to `subnet.env`. The caller has found no lease on
/// the Node, so that flanneld has its subnet from etcd, and would compete for the device and the routes.
///
/// flanneld holds no lock, so this is the only certain sign. A device or a CNI bridge may just be left over
/// from `kubeadm reset`.
pub(super) async fn check_no_flanneld_serves_docker(
    config: &Config,
    netlink: &Netlink,
) -> Result<(), SourceError> {
    let is_written_by_overlayd = config.runtime_file(VERSION_FILE).exists();
    if is_written_by_overlayd {
        return Ok(());
    }
    let subnet_env = file::read(&config.subnet_file, false).unwrap_or_default();
    let Some(subnet) = Previous::parse(&subnet_env).subnet else { return Ok(()) };

    let bridge = netlink.for_family(subnet.family()).container_bridge(DOCKER_BRIDGE).await?;
    if bridge.is_some_and(|bridge| bridge.network_in(subnet).is_some()) {
        return Err(SourceError::OtherNetwork { subnet, file: config.subnet_file.clone() });
    }
    Ok(())
}

/// Removes flanneld's routes to Nodes that were deleted while it was not watching. `pod_cidrs` contains the
/// pod CIDRs of all Nodes.
pub(super) async fn remove_dead_routes(netlink: &Netlink, network: Subnet, pod_cidrs: &BTreeSet<Subnet>) {
    let netlink = netlink.for_family(network.family());
    let dead = match netlink.host_state(None, Some(network)).await {
        Ok(host) => left_by_flanneld(&host.networks, network, pod_cidrs),
        Err(error) => return warn!("{error}"),
    };
    if dead.is_empty() {
        return;
    }
    for (subnet, host) in &dead {
        info!("removing flanneld's route to {subnet} through {host}: no Node has that podCIDR any more");
    }
    let is_dead = |route: &Route| route.gateway.is_some_and(|host| dead.contains(&(route.to, host)));
    if let Err(error) = netlink.reconcile_routes(&[], &BTreeSet::new(), is_dead).await {
        warn!("{error}");
    }
}
