//! Runs overlayd's start-up sequence, which [`super`] describes. This file implements the steps before the
//! store responds. The later steps are in [`super::leasing`] and [`super::serving`].

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::config::WireGuardImplementation::BuiltIn;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::env::Previous;
use overlay_api::wire::saved_subnet::SavedSubnet;
use overlay_datapath::status::Source;
use overlay_types::{Family, HostId, WireGuardKey};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::key_clock::{self, Timestamps};
use super::{DaemonError, leftovers, missing_address};
use crate::backend::vxlan::fd_store::FdStore;
use crate::backend::vxlan::userspace::{HostOptions, UserspaceVxlan};
use crate::backend::{self, Backend, vxlan};
use crate::catalog::Catalog;
use crate::diagnosis::probe::handshakes::HandshakeStatus;
use crate::diagnosis::{Exchange, Health, Mailbox, Reporter, StoreKeys};
use crate::host::claim::VniClaim;
use crate::host::kernel::netlink::Netlink;
use crate::host::saved_config::read_config;
use crate::host::system::file::read;
use crate::host::underlay::endpoint::Endpoint;
use crate::host::underlay::iface::External;
use crate::host::watch::HostWatch;
use crate::host::{HostError, cni, saved_subnet};
use crate::isolation::{self, Isolation};
use crate::leases::source::{self, Connected, LeaseSource, Leases, OnNode, ProtectionMonitor, SourceError};
use crate::netfilter::{TunnelFilter, after_reboot, source_check};
use crate::services::Services;

/// How long to wait for the store after a reboot before containers may start without it.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the store after removing the overlay's routes to it. A connection attempt that began with those
/// routes has to time out first.
const STORE_TIMEOUT_WITHOUT_ROUTES: Duration = Duration::from_secs(15);

/// The data path options of one family, and the previous run's data path if it was resumed.
pub(super) type Resumed = (HostOptions, Option<UserspaceVxlan>);

/// The state that all start-up steps share once the store has responded.
pub(super) struct Startup<'a> {
    pub(super) config: &'a Config,
    pub(super) netlink: Netlink,
    pub(super) filter: TunnelFilter,
    pub(super) isolation: Isolation,
    pub(super) leases: Box<dyn Leases>,
    pub(super) network: NetworkConfig,
    pub(super) backend: Box<dyn Backend>,
    /// The channel through which `cli` requests reports from this host.
    pub(super) exchange: Exchange,
    /// The `subnet.env` of the previous run.
    pub(super) previous_env: String,
    /// Whether this is a restart within the process, because the host's address or subnet has changed.
    pub(super) has_moved: bool,
    /// The WireGuard key to replace, because the peers reject its handshakes.
    pub(super) rejected_key: Option<WireGuardKey>,
    /// Publishes which peers do not answer WireGuard handshakes.
    pub(super) handshakes: watch::Sender<HandshakeStatus>,
    /// Passes the data path's status to `/metrics`.
    pub(super) status_tx: watch::Sender<Option<Arc<dyn Source>>>,
    /// Passes the reporter, which detects this host's problems, to `/metrics`.
    pub(super) reporter_tx: watch::Sender<Option<Arc<Reporter>>>,
}

/// Starts all parts and runs the main loop. `mac` is the address for a new device, and is set to the one in the lease.
pub(super) async fn start(
    config: &Config,
    fd_stores: &[FdStore; 2],
    catalog: Option<&Catalog>,
    has_moved: bool,
    rejected_key: Option<WireGuardKey>,
    mac: &mut [u8; 6],
    tasks: &mut JoinSet<()>,
) -> Result<(), DaemonError> {
    let netlink = Netlink::open()?;
    let filter = TunnelFilter::resume(config).await?;
    let saved_config = read_config(&config.persistent_file("config.json"));
    let protection = ProtectionMonitor::load(config, saved_config.as_ref());
    let last_vni = saved_config.as_ref().map(|saved_config| saved_config.backend.vni());
    // Keep the previous run's source check from expiring until the new one is installed.
    let mut startup_tasks = JoinSet::new();
    if let Some(vni) = last_vni {
        startup_tasks.spawn(source_check::renew_previous(vni));
    }
    let source = source::open(config)?;
    tasks.spawn(filter.clone().maintain(config.iptables_resync, source.endpoints()).boxed());
    let config = &source.apply_overrides(config).await;
    let isolation = Isolation::start(config, catalog, source.kubernetes(), tasks);
    let services = Services::start(config.into(), catalog, saved_config.clone(), tasks);
    Box::pin(missing_address::serve_saved_subnet(config, &netlink, &isolation)).await;
    let (host_watch, endpoint) = choose_endpoint(config, &netlink).await?;
    let resumed = resume_datapaths(config, &netlink, &endpoint.external, fd_stores, tasks).await;

    let saved = saved_subnet::from_before_reboot(config, endpoint.public_ip);
    let previous_env = saved
        .as_ref()
        .map_or_else(|| read_previous_env(&config.subnet_file), |saved| saved.subnet_env.clone());
    protect_host_routes(&netlink, &host_watch, &previous_env).await;
    if let Some(saved_config) = &saved_config {
        // Containers may start before the store answers.
        isolation.configure(saved_config, &previous_env).await;
    }
    let previous_env = saved_subnet::or_expired(previous_env, config, endpoint.public_ip);
    let (ready, ready_rx) = watch::channel(false);
    let (status_tx, status_rx) = watch::channel(None);
    let (reporter_tx, reporter) = watch::channel(None);
    if let Some(address) = config.healthz {
        let health = Health::bind(address).map_err(|error| DaemonError::Health { address, error })?;
        let table = catalog.map(|catalog| catalog.subscribe().1);
        tasks.spawn(health.serve(ready_rx.clone(), status_rx, reporter, table, netlink.clone()).boxed());
    }
    let mailbox = Mailbox::default();
    let on_node = node_observer(&mailbox, &isolation);
    let (leases, network) =
        wait_for_store(config, &netlink, &*source, on_node, &host_watch, saved.as_ref()).await?;
    let backend = backend::select(&network.backend);
    let exchange = match leases.keys() {
        Some((keys, prefix)) => Exchange::Store(StoreKeys { keys, prefix }),
        None => Exchange::Kube(mailbox),
    };
    let startup = Startup {
        config,
        netlink,
        filter,
        isolation,
        leases,
        network,
        backend,
        exchange,
        previous_env,
        has_moved,
        rejected_key,
        handshakes: watch::Sender::default(),
        status_tx,
        reporter_tx,
    };

    let host = startup.inspect_host(host_watch, endpoint, resumed, *mac).await?;
    let (status, mut claim) = startup.claim_files_and_vni().await?;
    tasks.spawn(startup.leases.monitor_protection(protection));
    startup.filter.configure(&startup.network, config.kube.is_some()).await;
    let leased = Box::pin(startup.lease(host, mac)).await?;
    claim.advertise_subnet(leased.name.subnet);

    let key_rejection = startup.key_rejection(leased.id);
    let configured = startup.set_up(leased, tasks).await?;
    drop(startup_tasks);
    startup.start_isolation(&configured, tasks).await;
    // If the network's VNI has changed, remove the old VNI's rules. If the claim fails, another overlayd now
    // uses that VNI.
    if let Some(vni) = last_vni.filter(|saved_config| *saved_config != startup.network.backend.vni())
        && let Ok(_claim) = VniClaim::try_take(vni, startup.leases.name())
    {
        for family in Family::ALL {
            leftovers::remove_source_check(family, vni);
            crate::services::balancer::remove(family, vni).await;
        }
        isolation::remove(vni).unwrap_or_else(|error| {
            warn!("cannot remove the network isolation rules for VNI {vni}: {error}");
        });
    }
    let bridge = startup.publish_subnet(&configured, tasks)?;
    // Dropping this removes the socket.
    let _status = status
        .map(|status| status.serve_with(Arc::clone(&configured.source), Some(startup.isolation.clone())));

    services.configure(&startup.network);
    if let Some((catalog, client)) = catalog.zip(source.store()) {
        startup.start_records(&configured, catalog, client, tasks);
    }
    let main_loop = startup.serve(configured, &bridge, ready, ready_rx, tasks)?;
    tokio::select! {
        error = main_loop.run() => Err(error),
        Some(error) = key_rejection => Err(error),
    }
}

impl Startup<'_> {
    /// Waits until this host needs a new WireGuard key. Returns `None` if `id` is not a WireGuard key, or if an
    /// attempt to replace it has already failed.
    async fn key_rejection(&self, id: HostId) -> Option<DaemonError> {
        let key = match id {
            HostId::WireGuard(key) if Some(key) != self.rejected_key => key,
            _ => return None,
        };
        let file = self.config.persistent_file("wgtime");
        let is_built_in = backend::wireguard_implementation(self.config.datapath.wireguard) == BuiltIn;
        let timestamps = if is_built_in { Timestamps::Monotonic } else { Timestamps::SystemClock };
        // A restart needs the store, and would apply a changed config, for which the operator chooses the moment.
        let may_restart = async || self.leases.confirm_config(self.config).await;
        let step =
            key_clock::wait_until_rejected(key, timestamps, file, self.handshakes.subscribe(), may_restart)
                .await?;
        Some(DaemonError::ClockSetBack { key, seconds: step.as_secs() })
    }
}

fn node_observer(mailbox: &Mailbox, isolation: &Isolation) -> OnNode {
    let (mailbox, isolation) = (mailbox.clone(), isolation.clone());
    Box::new(move |node, is_own| {
        mailbox.handle_annotations(&node.annotations);
        isolation.observe_node(node, is_own);
    })
}

/// Chooses the external interface and address. The network config is not known yet, so this tries the family of the previous
/// run first.
async fn choose_endpoint(config: &Config, netlink: &Netlink) -> Result<(HostWatch, Endpoint), HostError> {
    let likely = saved_subnet::last_family(config);
    let other = if likely == Family::V4 { Family::V6 } else { Family::V4 };
    match HostWatch::new(netlink, config, likely).await {
        Ok(found) => Ok(found),
        Err(error) => HostWatch::new(netlink, config, other).await.map_err(|_| error),
    }
}

/// Resumes the user-space data paths of the previous run, if it had any. The second is for IPv6 in a dual-stack network.
async fn resume_datapaths(
    config: &Config,
    netlink: &Netlink,
    external: &External,
    fd_stores: &[FdStore; 2],
    tasks: &mut JoinSet<()>,
) -> [Resumed; 2] {
    let [primary_store, ipv6_store] = fd_stores;
    let local = |fd_store: &FdStore, handover| HostOptions {
        options: config.datapath.clone(),
        handover: config.runtime_file(handover),
        fd_store: fd_store.clone(),
    };
    let (local, ipv6_local) =
        (local(primary_store, "handover.json"), local(ipv6_store, "handover-ipv6.json"));
    let resumed = vxlan::resume(netlink, external, &local).await;
    let ipv6_resumed = vxlan::resume(netlink, external, &ipv6_local).await;
    for fd_store in fd_stores {
        tasks.spawn(fd_store.clone().close_when_too_old().boxed());
    }
    [(local, resumed), (ipv6_local, ipv6_resumed)]
}

/// Makes sure that the state left by the previous run does not break the host's own routes.
async fn protect_host_routes(netlink: &Netlink, host_watch: &HostWatch, previous_env: &str) {
    if let Some(network) = Previous::parse(previous_env).network {
        host_watch.remove_shadowing_routes(network).await;
    }
    if Previous::parse_family(Family::V6, previous_env).subnet.is_some() {
        // Containers may start, and turn on forwarding, before the store answers.
        netlink.keep_router_advertisements(None).await;
    }
}

/// Waits for the network config. If that takes long, lets containers start in the `saved` subnet meanwhile.
async fn wait_for_store(
    config: &Config,
    netlink: &Netlink,
    source: &dyn LeaseSource,
    on_node: OnNode,
    host_watch: &HostWatch,
    saved: Option<&SavedSubnet>,
) -> Result<Connected, SourceError> {
    let mut connecting = source.connect(config, on_node);
    if let Ok(connected) = timeout(STORE_TIMEOUT, &mut connecting).await {
        return connected;
    }
    // These tasks end when the store answers.
    let mut interim_tasks = JoinSet::new();
    if let Some(saved) = saved {
        saved_subnet::restore(config, saved, host_watch, netlink, "the store does not answer").await;
        after_reboot::maintain_rules(config, saved, host_watch, netlink, &mut interim_tasks).await;
    }
    cni::restore(config);
    let routes = host_watch.remove_routes_to_store(&source.endpoints()).await;
    let wait = if routes.is_empty() { Duration::ZERO } else { STORE_TIMEOUT_WITHOUT_ROUTES };
    if let Ok(connected) = timeout(wait, &mut connecting).await {
        return connected;
    }
    host_watch.restore_routes(routes).await;
    connecting.await
}

/// Reads the text of the previous run's `subnet.env`; empty if there is none.
fn read_previous_env(file: &Path) -> String {
    match read(file, false) {
        Ok(text) => {
            if Family::ALL.iter().all(|family| Previous::parse_family(*family, &text).subnet.is_none()) {
                warn!(file = %file.display(), "{} contains no subnet, so this host may get a different one", file.display());
            }
            text
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => {
            warn!(file = %file.display(), "{} cannot be read, so this host may get another subnet: {error}", file.display());
            String::new()
        }
    }
}
