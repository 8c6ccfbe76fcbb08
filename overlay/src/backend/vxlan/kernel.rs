//! The kernel's VXLAN device as a [`DataPath`].
//!
//! This is the same device that flannel creates, and it forwards packets without help from overlayd. Two eBPF
//! programs count its packets ([`overlay_datapath::kernel::tunnel`]).

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock to report the uptime")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use futures_util::future::BoxFuture;
use nix::errno::Errno;
use overlay_api::config::DatapathOptions;
use overlay_api::config::network::vxlan::{VxlanConfig, device_name, overhead};
use overlay_bpf::vxlan::Vtep;
use overlay_datapath::capture::Capture;
use overlay_datapath::counters::DropReason;
use overlay_datapath::kernel::tunnel::TunnelCounters;
use overlay_datapath::kernel::{observer, socket};
use overlay_datapath::status::{self, Engine, Kind, Report, Source};
use overlay_types::vxlan::LINUX_PORT;
use overlay_types::{Family, Mtu, Peer, Subnet, Vni, VtepMac, VxlanPeer};
use serde_json::Value;
use tracing::{info, warn};

use super::DataPath;
use super::status::ecn_mismatches;
use crate::backend::device::{Device, DeviceError, inner_mtu};
use crate::backend::fast_path::FastPathSupport;
use crate::backend::status::DeviceStatus;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::state::{KindSpec, LinkSpec, VxlanSpec};
use crate::host::system::mutex::lock;
use crate::host::system::retry::retry_while_taken;
use crate::host::underlay::iface::External;
use crate::problem::{log_info, should_log};

/// A `flannel.<VNI>` device with its routes and entries.
pub struct KernelVxlan {
    device: Device,
    /// The device's options. The parent's index is looked up again when that interface is gone.
    options: VxlanSpec,
    /// Name of the external interface. If it is deleted and created again, its index changes, and our device
    /// is gone.
    parent: String,
    status: Arc<KernelStatus>,
    /// The index of the device to which the programs are attached.
    attached_index: Option<u32>,
    checks_source: bool,
}

/// The status of the kernel's VXLAN device, as reported on the status socket.
struct KernelStatus {
    device: DeviceStatus,
    /// `None` where the programs that count packets cannot be loaded.
    tunnel: Mutex<Option<TunnelCounters>>,
    kind: Kind,
    capture: Arc<Capture>,
    started_at: Instant,
}

impl Source for KernelStatus {
    fn report(&self) -> Report {
        let tunnel = lock(&self.tunnel);
        let peers = tunnel.as_ref().map_or_default(TunnelCounters::report);
        let report = self.device.report();
        let (Kind::Rust, Some(tunnel)) = (self.kind, tunnel.as_ref()) else {
            return Report { traffic: peers, ..report };
        };
        let [sent, received] = tunnel.traffic();
        let dropped = tunnel.dropped();
        let engine = Engine {
            running: true,
            capturing: self.capture.is_on(),
            uptime_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            tier: status::Tier { name: "ebpf".to_owned(), reason: String::new() },
            peers,
            ..Engine::default()
        };
        let engine = [
            (DropReason::UnknownDestination, dropped.unknown_destination),
            (DropReason::Flood, dropped.flood),
            (DropReason::EcnMismatch, ecn_mismatches(&report.device).unwrap_or(0)),
        ]
        .into_iter()
        .fold(engine.with_offloaded(sent, received), |engine, (reason, packets)| {
            engine.with_dropped(reason, packets)
        });
        Report { engine: Some(engine), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        Some(Arc::clone(&self.capture))
    }

    fn on_capture_started(&self) {
        if let Err(error) = observer::observe(&self.device.report().device, Arc::clone(&self.capture)) {
            warn!("packets cannot be captured: {error}");
        }
    }
}

impl KernelVxlan {
    /// Opens the device of the previous run, or creates one. A compatible existing device keeps its MAC
    /// address, so that a restart disrupts nothing; a new device derives it from `mac_seed`. The previous
    /// run's peers stay programmed until the first full sync, so forwarding continues.
    ///
    /// # Errors
    /// Fails if a netlink request fails, or the external interface's MTU is too small.
    pub async fn open(
        netlink: Netlink,
        config: &VxlanConfig,
        external: &External,
        mac_seed: [u8; 6],
    ) -> Result<Self, DeviceError> {
        let tunnel = TunnelCounters::load()
            .inspect_err(|error| info!("per-peer packet counters are unavailable: {error}"))
            .ok();
        Self::open_inner(netlink, config, external, mac_seed, tunnel, Kind::Kernel).await
    }

    /// Turns the source check on or off. It needs nftables, but no eBPF program.
    pub(super) fn with_source_check(self, checks_source: bool) -> Self {
        Self { checks_source, ..self }
    }

    /// Opens the device for `-datapath=rust`, with eBPF programs that are already loaded. See [`Self::open`].
    ///
    /// # Errors
    /// Fails if [`Self::open`] would fail, or the config enables an option that only `-datapath=kernel`
    /// supports.
    pub async fn open_with(
        programs: TunnelCounters,
        netlink: Netlink,
        config: &VxlanConfig,
        external: &External,
        mac_seed: [u8; 6],
        options: &DatapathOptions,
    ) -> Result<Self, DeviceError> {
        super::check_rust_supports(config)?;
        let opened =
            Self::open_inner(netlink, config, external, mac_seed, Some(programs), Kind::Rust).await?;
        Ok(Self { checks_source: options.source_check, ..opened })
    }

    async fn open_inner(
        netlink: Netlink,
        config: &VxlanConfig,
        external: &External,
        mac_seed: [u8; 6],
        tunnel: Option<TunnelCounters>,
        kind: Kind,
    ) -> Result<Self, DeviceError> {
        let options = VxlanSpec {
            vni: config.vni,
            port: config.port,
            parent: external.index,
            local: external.address,
            gbp: config.gbp,
            learning: config.learning,
        };
        let link = LinkSpec {
            name: device_name(config.vni, Family::of(external.address)),
            kind: KindSpec::Vxlan(options.clone()),
            mtu: inner_mtu(config.mtu, external, overhead(Family::of(external.address)))?,
            mac: VtepMac::locally_administered(mac_seed),
        };
        // Devices can share a port with each other, but not with a process. The kernel would report that only
        // when the device comes up.
        retry_while_taken(|| socket::check_for_device(config.udp_port()), |_| true).await?;
        netlink.check_port(&link).await?;
        let device = Device::open(netlink, link).await?;
        let link = &device.desired.link;
        let status = DeviceStatus::new(kind, link, config.vni, config.udp_port(), external.address);
        let status = KernelStatus {
            device: status,
            tunnel: Mutex::new(tunnel),
            kind,
            capture: Arc::default(),
            started_at: Instant::now(),
        };
        let parent = external.name.clone();
        let status = Arc::new(status);
        Ok(Self { device, options, parent, status, attached_index: None, checks_source: false })
    }

    /// Finds the external interface by its index, which survives renaming, or else by its name.
    async fn find_parent(&mut self) -> Result<(), DeviceError> {
        let netlink = &self.device.netlink;
        if netlink.has_link(self.options.parent).await? {
            return Ok(());
        }
        let found = netlink.link(&self.parent).await?;
        let found = found.ok_or_else(|| DeviceError::NoParent(self.parent.clone()))?;
        info!(
            interface = self.parent,
            index = found.index,
            "the external interface was deleted and created again"
        );
        self.options.parent = found.index;
        self.device.desired.link.kind = KindSpec::Vxlan(self.options.clone());
        Ok(())
    }

    /// Writes the peers into the programs' map.
    fn write_peers(&self, new: Option<&BTreeMap<Subnet, VxlanPeer>>) {
        let mut tunnel = lock(&self.status.tunnel);
        let Some(tunnel) = tunnel.as_mut() else { return };
        let result = match new {
            Some(new) => tunnel.add(new),
            None => tunnel.update(&self.device.desired.peers),
        };
        if let Err(error) = result
            && should_log("the programs do not know some peers")
        {
            warn!(
                "some hosts' packets are not counted, because their addresses cannot be added to the eBPF \
                 map: {error}"
            );
        }
    }

    /// Attaches the programs to the device with this index, replacing those of the previous run.
    async fn attach_programs(&mut self, index: u32) {
        // Take the descriptors out, so that the lock is not held across the await.
        let programs = lock(&self.status.tunnel).as_ref().map(TunnelCounters::programs);
        let Some(Ok([egress, ingress])) = programs else { return };
        match self.device.netlink.attach_tunnel_programs(index, egress.as_fd(), ingress.as_fd()).await {
            Ok(()) => self.attached_index = Some(index),
            // The device was just deleted. Its successor will get the programs.
            Err(error) if error.errno() == Some(Errno::ENODEV) => {}
            Err(error) => log_info(&format!("per-peer packet counters are unavailable: {error}")),
        }
    }

    async fn has_programs(&self, index: u32) -> bool {
        // Not every kernel supports the query.
        self.device.netlink.has_tunnel_programs(index).await.unwrap_or(true)
    }
}

impl DataPath for KernelVxlan {
    fn device(&self) -> &str {
        self.device.name()
    }

    fn fast_path_support(&self) -> FastPathSupport {
        let VxlanSpec { vni, port, local, .. } = self.options;
        let peers = lock(&self.status.tunnel).as_ref().map(TunnelCounters::peer_map);
        match (local, peers) {
            (IpAddr::V4(local), Some(peers)) => FastPathSupport::Uplink {
                vtep: Vtep::new(local.octets(), port.unwrap_or(LINUX_PORT), vni.get()),
                peers,
            },
            _ => FastPathSupport::Device,
        }
    }

    fn source_check(&self) -> Option<(Vni, u16)> {
        self.checks_source.then_some((self.options.vni, self.options.port.unwrap_or(LINUX_PORT)))
    }

    fn mtu(&self) -> Mtu {
        self.device.desired.link.mtu
    }

    fn lease_data(&self) -> Option<Value> {
        Some(self.device.lease_data())
    }

    fn reserve(&mut self, network: Subnet) {
        self.device.reserve(network);
    }

    fn status_source(&self) -> Arc<dyn Source> {
        Arc::clone(&self.status) as Arc<dyn Source>
    }

    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>> {
        Box::pin(async move {
            self.status.device.set_subnet(own);
            self.find_parent().await?;
            self.device.set_address(own.base()).await
        })
    }

    fn sync_incremental<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        new: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        Box::pin(async move {
            let (new, has_changed) = self.device.set_peers(peers, new);
            let new = new.as_ref();
            self.find_parent().await?;
            self.status.device.set_peers(peers.len());
            if has_changed {
                // Update the map before adding the routes.
                self.write_peers(new);
            }
            let applied = self.device.program(new).await?;
            if new.is_none()
                && let Some(index) = self.device.index()
                && !(self.attached_index == Some(index) && self.has_programs(index).await)
            {
                self.attach_programs(index).await;
            }
            self.device.mark_synced();
            Ok(applied)
        })
    }
}
