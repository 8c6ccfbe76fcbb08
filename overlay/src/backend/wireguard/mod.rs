//! The `wireguard` backend: sends encrypted packets over UDP. The device picks the peer for each packet
//! itself, and accepts from each peer only packets from its subnet.
//!
//! A network with both address families has a device for each, or one for both: see [`Mode`]. Hosts behind
//! different NAT routers reach each other through [`relays`].
//!
//! Departures from flannel: the device stays when the daemon exits, so a restart interrupts nothing, and the
//! private key survives a reboot. If the kernel has no WireGuard, overlayd uses its built-in one: see
//! [`provider`].

mod datagram;
mod heartbeat;
mod key;
mod peers;
mod provider;
mod quality;
mod relays;
mod saved_endpoints;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use overlay_api::config::network::wireguard::{Mode, OVERHEAD, WireGuardConfig};
use overlay_api::wire::lease::WIREGUARD;
use overlay_datapath::capture::Capture;
use overlay_datapath::counters::PeerSnapshot;
use overlay_datapath::status::{PeerReport, Report, Source};
use overlay_types::site::{self, Site};
use overlay_types::{Family, HostId, Mtu, Peer, Subnet, Vni, WireGuardKey};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{debug, info};

use self::key::{OwnKey, key_file};
use self::peers::{AddressChanges, Hosts};
use self::provider::Provider;
pub(crate) use self::provider::implementation;
use self::relays::Relays;
use self::saved_endpoints::SavedEndpoints;
use super::device::{DeviceError, check_ipv6_fits, inner_mtu};
use super::routed::{RouteMode, Routed};
use super::status::DeviceStatus;
use super::tunnel::{self, Tunnel};
use super::{Backend, BackendContext, DataPath, DualStackPaths, HostSetup, open_each, vxlan};
use crate::host::kernel::state::KindSpec;
use crate::host::kernel::sysctl;
use crate::host::kernel::wireguard::{self, DeviceChange};
use crate::host::system::mutex::lock;

pub(super) struct WireGuard {
    pub(super) config: WireGuardConfig,
}

impl WireGuard {
    fn mtu(&self, context: &BackendContext) -> Result<Mtu, DeviceError> {
        let mtu = inner_mtu(self.config.mtu, &context.external, OVERHEAD)?;
        if context.network.family() == Family::V6 {
            check_ipv6_fits(mtu, &context.external, OVERHEAD)?;
        }
        Ok(mtu)
    }

    /// Opens the data path for one family.
    async fn open_for(
        &self,
        host: HostSetup,
        role: Role,
        mtu: Mtu,
        relays: Option<SharedRelays>,
    ) -> Result<Box<dyn DataPath>, DeviceError> {
        let HostSetup { context, host_options, resumed, has_moved, .. } = host;
        vxlan::stop_userspace(resumed, &host_options);
        let key = OwnKey::load_or_create(&context.key_file)?;
        let family = context.network.family();
        let (name, port) = self.config.device(family);
        let link = tunnel::link(name, KindSpec::WireGuard, mtu);
        let provider = Provider::new(context.netlink.clone(), link, host_options.options.wireguard).await?;
        provider.ensure_device().await?;
        let tunnel = Tunnel::open(&context, WIREGUARD, (name, KindSpec::WireGuard), mtu, port).await?;
        // Set a new key before the lease announces it. The device then holds packets back until the peers
        // know the key; with the old key it would send them, and they would be dropped. If this fails, the
        // first sync fails too, and is retried.
        let _ = wireguard::change(
            name,
            &DeviceChange { private_key: Some(key.private), ..DeviceChange::default() },
        );
        info!(device = name, "this host's WireGuard key is {}", key.public);

        let mut config = WireGuardConfig { port, ..self.config.clone() };
        let mut lease_data = serde_json::json!({ "PublicKey": key.public.to_string(), "Port": port });
        if let Some(site) = &host_options.options.site {
            lease_data["Site"] = site.as_str().into();
            lease_data["SiteIP"] = context.external.address.to_string().into();
            if config.keepalive_s == 0 {
                config.keepalive_s = site::KEEPALIVE_S;
            }
        }

        let mut tasks = JoinSet::new();
        let extension = if family == Family::V4 { "endpoints.json" } else { "endpoints-v6.json" };
        let saved_endpoints = SavedEndpoints::load(context.key_file.with_extension(extension), &mut tasks);
        if let Some(relays) = &relays
            && !matches!(role, Role::SharedIpv4(_))
        {
            tasks.spawn(heartbeat::run(name, mtu, Arc::clone(relays)));
        }

        let status =
            Arc::new(Status { device: Arc::clone(&tunnel.status), name, family, relays: relays.clone() });
        // The host's IPv6 prefix may have changed while overlayd was down.
        let may_have_moved = context.external.address.is_ipv6()
            && !context.netlink.host_state(None, None).await?.deprecated.is_empty();
        let address_changes = AddressChanges::new(has_moved || may_have_moved);
        let data_path = WireGuardDataPath {
            provider,
            tunnel,
            config,
            key,
            role,
            applied: Hosts::new(),
            address_changes,
            status,
            lease_data,
            relays,
            saved_endpoints,
            _tasks: tasks,
        };
        Ok(Box::new(Routed::new(context, Vni::DEFAULT, RouteMode::OnlyTunnel, Some(Box::new(data_path)))))
    }
}

/// The relays of one device. The lock is held while the device's peers are read and written.
type SharedRelays = Arc<Mutex<Relays>>;

/// Returns `None` unless this host is behind NAT.
fn relays(host: &HostSetup) -> Result<Option<SharedRelays>, DeviceError> {
    let Some(site) = &host.host_options.options.site else { return Ok(None) };
    let key = OwnKey::load_or_create(&host.context.key_file)?;
    Ok(Some(Arc::new(Mutex::new(Relays::new(Site::new(site), key.public)))))
}

impl Backend for WireGuard {
    fn previous_id<'a>(
        &'a self,
        context: &'a BackendContext,
    ) -> BoxFuture<'a, Result<Option<HostId>, DeviceError>> {
        Box::pin(async { Ok(Some(HostId::WireGuard(OwnKey::load_or_create(&context.key_file)?.public))) })
    }

    fn regenerate_id<'a>(&'a self, host: &'a mut HostSetup) -> BoxFuture<'a, Result<(), DeviceError>> {
        Box::pin(async { OwnKey::generate(&key_file(&host.context.key_file)).map(drop) })
    }

    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            let mtu = self.mtu(&host.context)?;
            let relays = relays(&host)?;
            self.open_for(host, Role::Dedicated, mtu, relays).await
        })
    }

    fn open_dual_stack(
        &self,
        ipv4: HostSetup,
        ipv6: HostSetup,
    ) -> BoxFuture<'_, Result<DualStackPaths, DeviceError>> {
        if self.config.mode == Mode::Separate {
            return open_each(self, ipv4, ipv6);
        }
        Box::pin(async move {
            let mtu = self.mtu(&ipv4.context)?.min(self.mtu(&ipv6.context)?);
            let (sender, ipv4_peers) = watch::channel(None);
            let ipv6_role = Role::SharedIpv6 { ipv4_peers, own: ipv6.context.external.address };
            let relays = relays(&ipv4)?;
            Ok([
                self.open_for(ipv4, Role::SharedIpv4(sender), mtu, relays.clone()).await?,
                self.open_for(ipv6, ipv6_role, mtu, relays).await?,
            ])
        })
    }
}

/// The device and its peers, for one address family.
struct WireGuardDataPath {
    provider: Provider,
    tunnel: Tunnel,
    config: WireGuardConfig,
    key: OwnKey,
    role: Role,
    /// The peers as they were last written to the device.
    applied: Hosts,
    address_changes: AddressChanges,
    status: Arc<Status>,
    lease_data: Value,
    relays: Option<SharedRelays>,
    saved_endpoints: SavedEndpoints,
    /// Dropping this ends the tasks.
    _tasks: JoinSet<()>,
}

/// Which family's data path writes the peers to the device. If both share one device, each keeps its own
/// address and route, but a peer must be set with both of its subnets at once.
enum Role {
    /// The device carries this family alone.
    Dedicated,
    /// The IPv4 data path of a shared device. It passes its peers to the IPv6 data path.
    SharedIpv4(watch::Sender<Option<BTreeMap<Subnet, Peer>>>),
    /// The IPv6 data path of a shared device. It writes the peers of both families. `own` is this host's
    /// underlay address: its IPv6 address, if it uses one.
    SharedIpv6 { ipv4_peers: watch::Receiver<Option<BTreeMap<Subnet, Peer>>>, own: IpAddr },
}

/// The WireGuard device's status and per-peer counters, as reported on the status socket.
struct Status {
    device: Arc<DeviceStatus>,
    name: &'static str,
    family: Family,
    relays: Option<SharedRelays>,
}

impl Source for Status {
    fn report(&self) -> Report {
        let report = self.device.report();
        let state = wireguard::read(self.name).unwrap_or_default();
        let relayed = self.relays.as_ref().map_or_default(|relays| lock(relays).relayed_subnets());
        let peer = |(key, peer): (&WireGuardKey, &wireguard::PeerState)| {
            Some(PeerReport {
                // WireGuard counts per peer, not per subnet, so report a peer with two subnets only once.
                subnet: peer
                    .allowed
                    .difference(&relayed)
                    .copied()
                    .min()
                    .filter(|subnet| subnet.family() == self.family)?,
                underlay: peer.endpoint.map_or(Family::V4.unspecified(), |endpoint| endpoint.ip()),
                // WireGuard identifies a peer by its public key instead of a MAC address.
                mac: key.to_string(),
                handshake_s: peer.handshake.map(|ago| ago.as_secs()),
                counters: PeerSnapshot {
                    sent_bytes: peer.sent_bytes,
                    received_bytes: peer.received_bytes,
                    ..PeerSnapshot::default()
                },
            })
        };
        Report { traffic: state.peers.iter().filter_map(peer).collect(), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        None
    }
}

impl WireGuardDataPath {
    /// Writes keys and peers to the device. Returns the number of changes.
    fn write_peers(&mut self, peers: &BTreeMap<Subnet, Peer>) -> io::Result<usize> {
        let port = self.config.port;
        let mut hosts = match &self.role {
            Role::Dedicated => peers::single_stack_hosts(peers, port),
            Role::SharedIpv4(sender) => {
                sender.send_replace(Some(peers.clone()));
                return Ok(0);
            }
            Role::SharedIpv6 { ipv4_peers, own } => match &*ipv4_peers.borrow() {
                Some(ipv4_peers) => {
                    peers::dual_stack_hosts([ipv4_peers, peers], port, self.config.mode, *own)
                }
                None => return Ok(0),
            },
        };

        let mut relays = self.relays.as_deref().map(lock);
        let state = self.provider.read_device()?;
        if let Some(relays) = &mut relays {
            relays.set_hosts(hosts, &state);
            hosts = relays.peers();
            self.address_changes.is_behind_nat = true;
        } else if hosts.values().any(|host| host.site.is_some())
            && let Err(error) = sysctl::relay_through(self.device())
        {
            // A container runtime enables forwarding too.
            debug!("cannot prepare {} for relaying: {error}", self.device());
        }

        self.address_changes.record(&self.applied, &hosts);
        let mut change = peers::changes(
            &self.config,
            self.key.private,
            (&self.applied, &hosts),
            &self.address_changes,
            &state,
        );
        self.saved_endpoints.record(&hosts, &state);
        self.saved_endpoints.complete(&mut change);

        let count = change.removed_peers.len()
            + change.peers.len()
            + usize::from(change.private_key.is_some() || change.port.is_some());
        if count > 0 {
            wireguard::change(self.device(), &change)?;
        }
        self.applied = hosts;
        Ok(count)
    }
}

impl DataPath for WireGuardDataPath {
    fn device(&self) -> &str {
        self.tunnel.device()
    }

    fn mtu(&self) -> Mtu {
        self.tunnel.mtu()
    }

    fn lease_data(&self) -> Option<Value> {
        Some(self.lease_data.clone())
    }

    fn reserve(&mut self, network: Subnet) {
        self.tunnel.reserve(network);
    }

    fn status_source(&self) -> Arc<dyn Source> {
        Arc::clone(&self.status) as Arc<dyn Source>
    }

    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>> {
        self.tunnel.configure(own)
    }

    fn sync_incremental<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        _: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        Box::pin(async move {
            self.provider.ensure_current_device().await?;
            // Set the peers before adding the route.
            let changes = self.write_peers(peers).map_err(|error| match error.kind() {
                ErrorKind::AddrInUse => DeviceError::WireGuardPort(self.config.port),
                _ => DeviceError::WireGuard(error),
            })?;
            Ok(changes + self.tunnel.sync(peers).await?)
        })
    }
}
