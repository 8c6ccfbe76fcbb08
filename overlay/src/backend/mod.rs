//! The backends, which carry containers' packets between hosts. The network config selects one backend for
//! all hosts.
//!
//! Each backend is a module with a type that implements [`Backend`], and has a match arm in [`select`]:
//!
//! | backend | packets travel |
//! |---|---|
//! | [`vxlan`] | in UDP, through the kernel's VXLAN device or the user-space data path |
//! | `wireguard` | encrypted, in UDP |
//! | `host_gw` | unencapsulated, within one LAN or via a cloud's route table |
//! | `ipip` | in IP |
//! | `udp` | in UDP, through this process |
//!
//! [`plan`] computes, without I/O, the changes that a tunnel device needs, and `device` applies them.
//! `routed` manages direct routes that bypass a tunnel. [`fast_path`] uses eBPF to let established flows
//! bypass the host's bridge, netfilter and routing. The backends' options are in [`BackendConfig`].

mod device;
pub(crate) mod fast_path;
mod host_gw;
mod ipip;
pub(crate) mod plan;
mod repairs;
mod routed;
mod status;
mod tunnel;
mod udp;
pub(crate) mod vxlan;
mod wireguard;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::{BoxFuture, ready};
use overlay_api::config::network::BackendConfig;
use overlay_datapath::status::Source;
use overlay_types::{HostId, Mtu, Peer, Subnet, Vni};
use serde_json::Value;

pub(crate) use self::device::DeviceError;
use self::fast_path::FastPathSupport;
use self::routed::RouteMode;
pub(crate) use self::routed::remove_devices;
pub(crate) use self::status::DualStack;
use self::vxlan::Vxlan;
use self::vxlan::userspace::{HostOptions, UserspaceVxlan};
pub(crate) use self::wireguard::implementation as wireguard_implementation;
use crate::host::kernel::netlink::Netlink;
use crate::host::underlay::iface::External;

/// Returns the backend that the network config selects. Changes nothing on the host yet.
pub(crate) fn select(config: &BackendConfig) -> Box<dyn Backend> {
    match config.clone() {
        BackendConfig::Vxlan(config) => Box::new(Vxlan::from(config)),
        BackendConfig::WireGuard(config) => Box::new(wireguard::WireGuard { config }),
        BackendConfig::HostGw => Box::new(host_gw::HOST_GW),
        BackendConfig::IpIp { direct_routing } => Box::new(ipip::IpIp { direct_routing }),
        BackendConfig::Udp { port } => Box::new(udp::Udp { port }),
        BackendConfig::Alloc => Box::new(host_gw::ALLOC),
        BackendConfig::Cloud(cloud) => {
            Box::new(host_gw::WithoutTunnel { mode: RouteMode::Cloud(cloud.name()) })
        }
    }
}

/// Sets a backend up on this host.
pub(crate) trait Backend: Send + Sync {
    /// Returns this host's VTEP MAC address or WireGuard key from the previous run, if there is one.
    fn previous_id<'a>(
        &'a self,
        _context: &'a BackendContext,
    ) -> BoxFuture<'a, Result<Option<HostId>, DeviceError>> {
        Box::pin(ready(Ok(None)))
    }

    /// Generates a new host ID. Called when another host has the same ID.
    fn regenerate_id<'a>(&'a self, _host: &'a mut HostSetup) -> BoxFuture<'a, Result<(), DeviceError>> {
        Box::pin(ready(Ok(())))
    }

    /// Sets up the data path, without peers.
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>>;

    /// Sets up both data paths of a dual-stack network, without peers. The caller always syncs the IPv4 data
    /// path before the IPv6 one.
    fn open_dual_stack(
        &self,
        ipv4: HostSetup,
        ipv6: HostSetup,
    ) -> BoxFuture<'_, Result<DualStackPaths, DeviceError>> {
        open_each(self, ipv4, ipv6)
    }
}

/// The data paths for IPv4 and IPv6.
pub(crate) type DualStackPaths = [Box<dyn DataPath>; 2];

/// Sets up two independent data paths.
fn open_each<B: Backend + ?Sized>(
    backend: &B,
    ipv4: HostSetup,
    ipv6: HostSetup,
) -> BoxFuture<'_, Result<DualStackPaths, DeviceError>> {
    Box::pin(async move { Ok([backend.open(ipv4).await?, backend.open(ipv6).await?]) })
}

/// The host and network on which a backend is set up.
#[derive(Clone)]
pub struct BackendContext {
    pub netlink: Netlink,
    pub external: External,
    /// The overlay network.
    pub network: Subnet,
    /// The network of the previous run, if it was a different one.
    pub previous_network: Option<Subnet>,
    /// Where WireGuard's private key is kept.
    pub key_file: PathBuf,
    /// Whether to add a blackhole route for this host's subnet.
    pub has_blackhole: bool,
}

/// The input of [`Backend::open`].
pub(crate) struct HostSetup {
    pub context: BackendContext,
    /// The data path options from this host's flags, as opposed to the shared network config.
    pub host_options: HostOptions,
    /// The bytes from which a new device's MAC address is derived: the previous address if it is known,
    /// otherwise random.
    pub mac_seed: [u8; 6],
    /// The user-space data path of the previous run, if it was resumed.
    pub resumed: Option<UserspaceVxlan>,
    /// Whether this is a restart within the process, because the host's address or subnet has changed.
    pub has_moved: bool,
}

/// An open backend, which carries the overlay's packets on this host.
pub trait DataPath: Send {
    /// The device that containers' packets to other hosts leave through.
    fn device(&self) -> &str;

    /// The interface on which packets arrive from directly routed peers, if there can be any.
    fn uplink(&self) -> Option<&str> {
        None
    }

    /// Returns how far the eBPF fast path may forward packets.
    fn fast_path_support(&self) -> FastPathSupport {
        FastPathSupport::Device
    }

    /// Returns the VNI and UDP port of the datagrams whose source address the firewall must check.
    fn source_check(&self) -> Option<(Vni, u16)> {
        None
    }

    /// The MTU for containers.
    fn mtu(&self) -> Mtu;

    /// The `BackendData` of this host's lease.
    fn lease_data(&self) -> Option<Value>;

    /// Reserves the overlay network with a route, so that programs such as dockerd do not allocate from it.
    /// Takes effect at the next sync.
    fn reserve(&mut self, network: Subnet);

    /// Returns the source of the status that the status server and `/metrics` report.
    fn status_source(&self) -> Arc<dyn Source>;

    /// Gives the device our subnet's base address and brings it up. Called once, after the lease is acquired.
    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>>;

    /// Makes exactly `peers` reachable, and repairs any drift. Returns the number of changes applied.
    ///
    /// If peers have only been added since the last call, `new` lists them, and the others need not be
    /// checked.
    fn sync_incremental<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        new: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>>;

    /// Like [`Self::sync_incremental`], but always checks all peers.
    fn sync<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        self.sync_incremental(peers, None)
    }
}
