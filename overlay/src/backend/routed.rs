//! Wraps a backend's tunnel, if any, and manages direct routes through the uplink to hosts in the same LAN.
//! Without a tunnel this implements flannel's `host-gw` backend; with a tunnel, flannel's `DirectRouting`
//! option.
//!
//! This module also removes the devices and routes of a previously used backend. flannel leaves them behind,
//! and packets that used them would not be encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::Source;
use overlay_types::{Mtu, Peer, Subnet, Vni};
use serde_json::Value;
use tracing::info;

use super::fast_path::FastPathSupport;
use super::status::DeviceStatus;
use super::{BackendContext, DataPath, DeviceError};
use crate::host::claim::other_network_devices;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::own_routes::OwnRoute;
use crate::host::kernel::state::Route;
use crate::host::underlay::iface::External;
use crate::problem::Problems;

/// How packets reach other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteMode {
    /// All packets use the tunnel, which looks up the destination host itself.
    Tunnel,
    /// Like `Tunnel`, but a guard route keeps packets from taking any other path, because only the tunnel
    /// encrypts them.
    OnlyTunnel,
    /// Packets to on-link hosts are routed directly, and all others use the tunnel.
    DirectOrTunnel,
    /// Packets use a tunnel that needs a route for each host (`ipip`). With `direct`, packets to on-link
    /// hosts are routed directly.
    TunnelRoutes { direct: bool },
    /// All packets are routed directly (`host-gw`).
    Direct,
    /// overlayd installs no routes to peers, and leaves routing to other software (`alloc`).
    Unmanaged,
    /// Packets follow the host's default route to the cloud's routers. The field is the backend's name.
    Cloud(&'static str),
}

/// A data path that combines an optional tunnel with direct routes.
pub(super) struct Routed {
    host: Host,
    mode: RouteMode,
    tunnel: Option<Box<dyn DataPath>>,
    status: Arc<DeviceStatus>,
    /// Whether the routes left by other backends have been removed.
    is_clean: bool,
    /// Warnings about hosts that are unreachable because they are not on-link and there is no tunnel.
    unreachable: Problems,
}

/// This host's netlink handle, uplink and overlay addresses.
struct Host {
    netlink: Netlink,
    external: External,
    network: Subnet,
    /// The network of an earlier run, until its routes have been removed.
    previous_network: Option<Subnet>,
    vni: Vni,
    own_subnet: Option<Subnet>,
    has_blackhole: bool,
}

impl Routed {
    pub(super) fn new(
        context: BackendContext,
        vni: Vni,
        mode: RouteMode,
        tunnel: Option<Box<dyn DataPath>>,
    ) -> Self {
        let BackendContext { netlink, external, network, previous_network, has_blackhole, .. } = context;
        let backend = if let RouteMode::Cloud(name) = mode { name } else { "host-gw" };
        let status =
            Arc::new(DeviceStatus::for_backend(backend, &external.name, external.mtu, 0, external.address));
        let host =
            Host { netlink, external, network, previous_network, vni, own_subnet: None, has_blackhole };
        Self { host, mode, tunnel, status, is_clean: false, unreachable: Problems::new(Code::Routes) }
    }

    /// Returns the routes that prevent leaks. The guard route keeps packets from leaving unencrypted while
    /// the tunnel has no route. The blackhole route keeps packets for this host's subnet from leaving at all.
    fn guard_routes(&self) -> BTreeSet<OwnRoute> {
        let guard = (self.mode == RouteMode::OnlyTunnel).then_some(OwnRoute::Guard(self.host.network));
        let blackhole = self.host.own_subnet.filter(|_| self.host.has_blackhole).map(OwnRoute::Blackhole);
        guard.into_iter().chain(blackhole).collect()
    }
}

/// Removes the devices of other backends that have an address in `networks`, except those for which `keep`
/// returns true. Returns the names of the removed devices.
///
/// # Errors
/// Fails if a netlink request fails.
pub(crate) async fn remove_devices(
    netlink: &Netlink,
    vni: Vni,
    networks: &[Subnet],
    keep: impl Fn(&str) -> bool,
) -> Result<Vec<String>, DeviceError> {
    let interfaces = netlink.interfaces().await?;
    let foreign_devices: BTreeSet<&str> =
        other_network_devices(vni, &interfaces).into_iter().map(|device| device.name.as_str()).collect();
    let is_stale = |name: &str| is_overlay_device(name) && !keep(name) && !foreign_devices.contains(name);
    let mut removed = Vec::new();
    for device in interfaces.iter().filter(|device| is_stale(&device.name)) {
        let is_in_networks = |address: &IpAddr| networks.iter().any(|network| network.contains(*address));
        if !device.addresses.iter().any(is_in_networks) {
            continue;
        }
        info!("deleting the device {}, which this network no longer uses", device.name);
        netlink.delete_link(&device.name).await?;
        removed.push(device.name.clone());
    }
    Ok(removed)
}

impl Host {
    /// Splits the peers into those that are reached without a tunnel, with their routes, and all others.
    async fn partition_peers(
        &self,
        mode: RouteMode,
        peers: &BTreeMap<Subnet, Peer>,
    ) -> Result<(BTreeSet<OwnRoute>, BTreeMap<Subnet, Peer>), DeviceError> {
        if mode == (RouteMode::TunnelRoutes { direct: false }) {
            return Ok((BTreeSet::new(), peers.clone()));
        }
        let mut routes = BTreeSet::new();
        let mut others = BTreeMap::new();
        for (subnet, peer) in peers {
            match self.netlink.onlink_interface(peer.public_ip).await? {
                Some(device) => {
                    routes.insert(OwnRoute::ToPeer {
                        subnet: *subnet,
                        host: peer.public_ip,
                        device,
                        onlink: false,
                    });
                }
                None => drop(others.insert(*subnet, *peer)),
            }
        }
        Ok((routes, others))
    }

    async fn index(&self, device: &str) -> Result<u32, DeviceError> {
        let link = self.netlink.link(device).await?;
        link.map(|link| link.index).ok_or_else(|| DeviceError::NoParent(device.to_owned()))
    }

    /// Returns the current overlay network and the previous one, if any.
    fn networks(&self) -> Vec<Subnet> {
        [self.network].into_iter().chain(self.previous_network).collect()
    }

    /// Installs `routes` and removes any other routes that overlayd owns. If `peers` is given, also removes
    /// the routes that flanneld installed for them.
    async fn sync_routes(
        &mut self,
        peers: Option<&BTreeMap<Subnet, Peer>>,
        routes: &BTreeSet<OwnRoute>,
    ) -> Result<usize, DeviceError> {
        // A gateway route to this host's subnet is stale: it points to the subnet's previous owner.
        let is_flannel_route = |route: &Route| {
            peers.filter(|_| route.gateway.is_some()).is_some_and(|peers| {
                Some(route.to) == self.own_subnet
                    || peers.get(&route.to).map(|peer| peer.public_ip) == route.gateway
            })
        };
        let applied = self.netlink.reconcile_routes(&self.networks(), routes, is_flannel_route).await?;
        self.previous_network = None;
        Ok(applied)
    }

    /// Returns the extra routes that a host without a tunnel needs: a local route for its overlay address,
    /// which is not assigned to any device, and the route that reserves the network.
    fn routes_without_tunnel(&self, device: u32) -> impl Iterator<Item = OwnRoute> {
        let local = self.own_subnet.map(|own| OwnRoute::Local(own.base()));
        let network = self.network;
        let reserving = Route::can_reserve(network).then_some(OwnRoute::Reserving { network, device });
        local.into_iter().chain(reserving)
    }
}

impl DataPath for Routed {
    fn device(&self) -> &str {
        self.tunnel.as_ref().map_or(self.host.external.name.as_str(), |tunnel| tunnel.device())
    }

    fn uplink(&self) -> Option<&str> {
        let is_direct =
            matches!(self.mode, RouteMode::DirectOrTunnel | RouteMode::TunnelRoutes { direct: true });
        is_direct.then_some(&self.host.external.name)
    }

    fn fast_path_support(&self) -> FastPathSupport {
        match &self.tunnel {
            Some(tunnel) => tunnel.fast_path_support(),
            None if self.mode == RouteMode::Unmanaged => {
                FastPathSupport::Unsupported("the alloc backend does not forward packets")
            }
            None => FastPathSupport::Device,
        }
    }

    fn source_check(&self) -> Option<(Vni, u16)> {
        self.tunnel.as_ref()?.source_check()
    }

    fn mtu(&self) -> Mtu {
        self.tunnel.as_ref().map_or(self.host.external.mtu, |tunnel| tunnel.mtu())
    }

    fn lease_data(&self) -> Option<Value> {
        self.tunnel.as_ref()?.lease_data()
    }

    fn reserve(&mut self, network: Subnet) {
        if let Some(tunnel) = &mut self.tunnel {
            tunnel.reserve(network);
        }
    }

    fn status_source(&self) -> Arc<dyn Source> {
        match &self.tunnel {
            Some(tunnel) => tunnel.status_source(),
            None => Arc::clone(&self.status) as Arc<dyn Source>,
        }
    }

    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>> {
        Box::pin(async move {
            self.host.own_subnet = Some(own);
            self.status.set_subnet(own);
            // Install the guard routes before the old devices and their routes are removed.
            let mut guards = self.guard_routes();
            if self.mode == RouteMode::OnlyTunnel {
                // The tunnel is missing while it is replaced, and the guard's ICMP errors would then abort
                // new connections. Drop their packets instead, so that clients retransmit. The first sync
                // removes this route.
                guards.insert(OwnRoute::Blackhole(self.host.network));
            }
            self.host.netlink.add_routes(&guards).await?;
            let device = self.device().to_owned();
            let Host { netlink, vni, .. } = &self.host;
            remove_devices(netlink, *vni, &self.host.networks(), |name| name == device).await?;
            if let Some(tunnel) = &mut self.tunnel {
                return tunnel.configure(own).await;
            }
            // Add the local route now, because other hosts start probing this address immediately.
            let routes = BTreeSet::from([OwnRoute::Local(own.base())]);
            Ok(self.host.netlink.add_routes(&routes).await.map(drop)?)
        })
    }

    fn sync_incremental<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        new: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        Box::pin(async move {
            if let RouteMode::Tunnel | RouteMode::OnlyTunnel | RouteMode::Unmanaged = self.mode {
                let mut guard = self.guard_routes();
                // Without a device, a local route is needed to respond to other hosts' probes.
                guard.extend(
                    self.host
                        .own_subnet
                        .filter(|_| self.mode == RouteMode::Unmanaged)
                        .map(|own| OwnRoute::Local(own.base())),
                );
                let mut applied = match &mut self.tunnel {
                    Some(tunnel) => tunnel.sync_incremental(peers, new).await?,
                    None => 0,
                };
                if new.is_none() && !(self.is_clean && guard.is_empty()) {
                    // With `alloc`, routes that look like flanneld's may belong to the operator, so keep
                    // them.
                    let peers = (self.mode != RouteMode::Unmanaged).then_some(peers);
                    applied += self.host.sync_routes(peers, &guard).await?;
                    self.is_clean = true;
                }
                return Ok(applied);
            }
            let is_cloud = matches!(self.mode, RouteMode::Cloud(_));
            let (mut routes, off_link_peers) = if is_cloud {
                Default::default()
            } else {
                self.host.partition_peers(self.mode, peers).await?
            };
            self.status.set_peers(if is_cloud { peers.len() } else { routes.len() });
            routes.extend(self.guard_routes());
            let Some(tunnel) = &mut self.tunnel else {
                self.unreachable.set(off_link_peers.iter().map(|(subnet, peer)| {
                    format!(
                        "containers in {subnet} cannot be reached: their host {} is not in the LAN of {}, \
                         and the host-gw backend has no tunnel. In the network config, set Backend.Type to \
                         vxlan and Backend.DirectRouting to true, and restart overlayd on all hosts",
                        peer.public_ip, self.host.external.name
                    )
                }));
                routes.extend(
                    self.host.routes_without_tunnel(self.host.index(&self.host.external.name).await?),
                );
                return self.host.sync_routes(Some(peers), &routes).await;
            };
            // Sync the tunnel first: a peer that is no longer on-link needs its tunnel route before its
            // direct route is removed.
            let applied = tunnel.sync(&off_link_peers).await?;
            if matches!(self.mode, RouteMode::TunnelRoutes { .. }) {
                let device = self.host.index(tunnel.device()).await?;
                let via_tunnel = |(subnet, peer): (&Subnet, &Peer)| OwnRoute::ToPeer {
                    subnet: *subnet,
                    host: peer.public_ip,
                    device,
                    onlink: true,
                };
                routes.extend(off_link_peers.iter().map(via_tunnel));
            }
            Ok(applied + self.host.sync_routes(Some(peers), &routes).await?)
        })
    }
}
