//! Runs overlayd's start-up sequence, which [`super`] describes. This file implements the steps before the
//! network config is known. The later steps are in [`super::leasing`] and [`super::serving`].

use std::future::pending;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::config::WireGuardImplementation::BuiltIn;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::env::Previous;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::Source;
use overlay_types::{Family, HostId, Vni, WireGuardKey};
use store_client::v3::Client;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::warn;

use super::key_clock::{self, Timestamps};
use super::local::LocalServices;
use super::store_wait::{Connecting, StoreWait};
use super::{DaemonError, leftovers, missing_address};
use crate::backend::vxlan::fd_store::FdStore;
use crate::backend::vxlan::userspace::{HostOptions, UserspaceVxlan};
use crate::backend::{self, Backend, vxlan};
use crate::catalog::Catalog;
use crate::diagnosis::probe::handshakes::HandshakeStatus;
use crate::diagnosis::{Exchange, Health, Mailbox, Reporter, StoreKeys};
use crate::host::claim::VniClaim;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::saved_config::read_config;
use crate::host::system::file::read;
use crate::host::underlay::endpoint::Endpoint;
use crate::host::underlay::iface::External;
use crate::host::watch::HostWatch;
use crate::host::{HostError, saved_subnet};
use crate::isolation::Isolation;
use crate::leases::source::{self, Connected, Leases, OnNode, ProtectionMonitor, SourceError};
use crate::netfilter::{TunnelFilter, source_check};
use crate::problem::Problems;
use crate::services::{Services, balancer};

/// The data path options of one family, and the previous run's data path if it was resumed.
pub(super) type Resumed = (HostOptions, Option<UserspaceVxlan>);

/// The interface through which this host reaches the others, and the data paths that already use it.
pub(super) struct Underlay {
    pub(super) host_watch: HostWatch,
    pub(super) endpoint: Endpoint,
    pub(super) resumed: [Resumed; 2],
}

impl Underlay {
    async fn open(
        config: &Config,
        netlink: &Netlink,
        fd_stores: &[FdStore; 2],
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, HostError> {
        let (host_watch, endpoint) = choose_endpoint(config, netlink).await?;
        let resumed = resume_datapaths(config, netlink, &endpoint.external, fd_stores, tasks).await;
        Ok(Self { host_watch, endpoint, resumed })
    }
}

/// The state of the previous run, which is kept until the new run has replaced it.
struct PreviousRun {
    vni: Option<Vni>,
    protection: Option<ProtectionMonitor>,
    /// The task that keeps the previous source check from expiring.
    renewal: JoinSet<()>,
}

impl PreviousRun {
    fn load(config: &Config, nftables: &Nftables, network: Option<&NetworkConfig>) -> Self {
        let vni = network.map(|network| network.backend.vni());
        let mut previous =
            Self { vni, protection: Some(ProtectionMonitor::load(config, network)), renewal: JoinSet::new() };
        previous.keep_source_check(nftables);
        previous
    }

    fn keep_source_check(&mut self, nftables: &Nftables) {
        self.renewal = JoinSet::new();
        if let Some(vni) = self.vni {
            self.renewal.spawn(source_check::renew_previous(nftables.clone(), vni));
        }
    }
}

/// The state that all start-up steps share once the network config is known.
pub(super) struct Startup<'a> {
    pub(super) config: &'a Config,
    pub(super) netlink: Netlink,
    pub(super) kernel: &'a balancer::Kernel,
    pub(super) filter: TunnelFilter,
    pub(super) isolation: Isolation,
    services: &'a Services,
    /// The catalog, and the store in which it publishes this host's containers.
    pub(super) records: Option<(&'a Catalog, Client)>,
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
    /// Passes this host's readiness to `/readyz`.
    pub(super) ready: watch::Sender<bool>,
    /// Passes the data path's status to `/metrics`.
    pub(super) status_tx: watch::Sender<Option<Arc<dyn Source>>>,
    /// Passes the reporter, which detects this host's problems, to `/metrics`.
    pub(super) reporter_tx: watch::Sender<Option<Arc<Reporter>>>,
}

/// Starts all parts and runs the main loop. `mac` is the address for a new device, and is set to the one in
/// the lease.
pub(super) async fn start(
    config: &Config,
    fd_stores: &[FdStore; 2],
    local: &LocalServices,
    has_moved: bool,
    rejected_key: Option<WireGuardKey>,
    mac: &mut [u8; 6],
    tasks: &mut JoinSet<()>,
) -> Result<(), DaemonError> {
    let netlink = Netlink::open()?;
    let (catalog, nftables) = (local.catalog.as_ref(), &local.kernel.nftables);
    let filter = TunnelFilter::resume(config, nftables.clone()).await?;
    let saved_config = read_config(&config.persistent_file("config.json"));
    let mut previous = PreviousRun::load(config, nftables, saved_config.as_ref());

    let source = source::open(config)?;
    tasks.spawn(filter.clone().maintain(config.iptables_resync, source.endpoints()).boxed());
    let config = &source.apply_overrides(config).await;
    let api = match &config.policy_api {
        Some(options) => Some(source::kube::api_client(options).map_err(SourceError::Policies)?),
        None => source.kubernetes(),
    };
    let isolation = Isolation::start(config, nftables, catalog, api, tasks);
    let services = Services::start(config.into(), catalog, saved_config.clone(), local.kernel.clone(), tasks);
    Box::pin(missing_address::serve_saved_subnet(config, &netlink, nftables, &isolation)).await;
    let mut underlay = Underlay::open(config, &netlink, fd_stores, tasks).await?;
    let public_ip = underlay.endpoint.public_ip;

    let saved = saved_subnet::from_before_reboot(config, public_ip);
    let previous_env = saved
        .as_ref()
        .map_or_else(|| read_previous_env(&config.subnet_file), |saved| saved.subnet_env.clone());
    protect_host_routes(&netlink, &underlay.host_watch, &previous_env).await;
    if let Some(saved_config) = &saved_config {
        // Containers may start before the store answers.
        isolation.configure(saved_config, &previous_env).await;
    }
    let previous_env = saved_subnet::or_expired(previous_env, config, public_ip);

    let (ready, ready_rx) = watch::channel(false);
    let (status_tx, status_rx) = watch::channel(None);
    let (reporter_tx, reporter) = watch::channel(None);
    if let Some(mut address) = config.healthz {
        // `cli cluster` writes the same address into `-iface` and `-healthz-ip`.
        if underlay.host_watch.replaceable_address() == Some(address.ip()) {
            address.set_ip(underlay.endpoint.external.address);
        }
        let health = Health::bind(address).map_err(|error| DaemonError::Health { address, error })?;
        let table = catalog.map(|catalog| catalog.subscribe().1);
        tasks.spawn(health.serve(ready_rx, status_rx, reporter, table, netlink.clone()).boxed());
    }

    let mailbox = Mailbox::new(source.kubernetes());
    let startup = |(leases, network): Connected| Startup {
        config,
        netlink: netlink.clone(),
        kernel: &local.kernel,
        filter: filter.clone(),
        isolation: isolation.clone(),
        services: &services,
        records: catalog.zip(source.store()),
        backend: backend::select(&network.backend),
        exchange: match leases.keys() {
            Some((keys, prefix)) => Exchange::Store(StoreKeys { keys, prefix }),
            None => Exchange::Kube(mailbox.clone()),
        },
        leases,
        network,
        previous_env: previous_env.clone(),
        has_moved,
        rejected_key,
        handshakes: watch::Sender::default(),
        ready: ready.clone(),
        status_tx: status_tx.clone(),
        reporter_tx: reporter_tx.clone(),
    };

    let mut connecting = source.connect(config, node_observer(&mailbox, &isolation));
    let wait = StoreWait {
        config,
        netlink: &netlink,
        nftables,
        endpoints: source.endpoints(),
        saved: saved.as_ref(),
    };
    let mut connected = wait.first_network(&underlay.host_watch, &mut connecting).await?;
    if !connected.0.is_current() {
        connected =
            Box::pin(startup(connected).run_from_snapshot(&wait, underlay, &mut previous, connecting))
                .await?;
        underlay = Underlay::open(config, &netlink, fd_stores, tasks).await?;
    }
    Box::pin(startup(connected).run(underlay, &mut previous, mac, tasks, pending())).await
}

impl Startup<'_> {
    /// Runs the saved network until the store answers, and returns the network in the store.
    async fn run_from_snapshot(
        self,
        wait: &StoreWait<'_>,
        underlay: Underlay,
        previous: &mut PreviousRun,
        mut connecting: Connecting<'_>,
    ) -> Result<Connected, SourceError> {
        let uplink = underlay.endpoint.external.name.clone();
        let mut tasks = JoinSet::new();
        let outcome =
            Box::pin(self.run(underlay, previous, &mut rand::random(), &mut tasks, &mut connecting)).await;

        // The next run needs the ports and devices that these refer to.
        tasks.shutdown().await;
        self.reporter_tx.send_replace(None);
        self.status_tx.send_replace(None);
        self.isolation.set_datapath(None).await;
        previous.keep_source_check(&self.kernel.nftables);

        match outcome {
            Ok(connected) => connected,
            // The config in the store may not have this fault, so it is not fatal.
            Err(error) => {
                let mut problem = Problems::new(Code::StoreAway);
                problem
                    .warn(&format!("waiting for the store, because the saved state cannot be used: {error}"));
                wait.wait_without_tunnel(&uplink, &mut connecting).await
            }
        }
    }

    /// Sets the network up, and runs the main loop until it fails or `end` completes.
    async fn run<T>(
        &self,
        underlay: Underlay,
        previous: &mut PreviousRun,
        mac: &mut [u8; 6],
        tasks: &mut JoinSet<()>,
        end: impl Future<Output = T>,
    ) -> Result<T, DaemonError> {
        let is_current = self.leases.is_current();
        let host = self.inspect_host(underlay, *mac).await?;
        let (status, mut claim) = self.claim_files_and_vni().await?;
        if is_current && let Some(protection) = previous.protection.take() {
            tasks.spawn(self.leases.monitor_protection(protection));
        }

        self.filter.configure(&self.network, self.config.kube.is_some()).await;
        let leased = Box::pin(self.lease(host, mac)).await?;
        claim.advertise_subnet(leased.name.subnet);
        let key_rejection = self.key_rejection(leased.id);

        let configured = self.set_up(leased, tasks).await?;
        previous.renewal.abort_all();
        self.start_isolation(&configured, tasks).await;
        if let Some(vni) = previous.vni.filter(|vni| *vni != self.network.backend.vni()) {
            self.remove_rules_of(vni).await;
        }

        let bridge = self.publish_subnet(&configured, tasks)?;
        if is_current {
            saved_subnet::confirm(self.config);
        }

        // Dropping this removes the socket.
        let _status = status
            .map(|status| status.serve_with(Arc::clone(&configured.source), Some(self.isolation.clone())));

        self.services.configure(&self.network);
        if let Some((catalog, client)) = &self.records {
            self.start_records(&configured, catalog, client.clone(), tasks);
        }

        let main_loop = self.serve(configured, &bridge, tasks)?;
        tokio::select! {
            error = main_loop.run() => Err(error),
            Some(error) = key_rejection => Err(error),
            outcome = end => Ok(outcome),
        }
    }

    /// Removes the rules of the network's previous VNI, unless another overlayd now uses that VNI.
    async fn remove_rules_of(&self, vni: Vni) {
        let Ok(_claim) = VniClaim::try_take(vni, self.leases.name()) else { return };

        for family in Family::ALL {
            balancer::remove(&self.kernel.nftables, family, vni).await;
        }
        if let Err(error) = leftovers::remove_tables(&self.kernel.nftables, vni, None) {
            warn!("cannot remove the rules for VNI {vni}: {error}");
        }
    }

    /// Waits until this host needs a new WireGuard key. Returns `None` if `id` is not a WireGuard key, or if
    /// an attempt to replace it has already failed.
    async fn key_rejection(&self, id: HostId) -> Option<DaemonError> {
        let key = match id {
            HostId::WireGuard(key) if Some(key) != self.rejected_key => key,
            _ => return None,
        };
        let file = self.config.persistent_file("wgtime");
        let is_built_in = backend::wireguard_implementation(self.config.datapath.wireguard) == BuiltIn;
        let timestamps = if is_built_in { Timestamps::Monotonic } else { Timestamps::SystemClock };
        // A restart needs the store, and would apply a changed config, for which the operator chooses the
        // moment.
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

/// Chooses the external interface and address. The network config is not known yet, so this tries the family
/// of the previous run first.
async fn choose_endpoint(config: &Config, netlink: &Netlink) -> Result<(HostWatch, Endpoint), HostError> {
    let likely = saved_subnet::last_family(config);
    let other = if likely == Family::V4 { Family::V6 } else { Family::V4 };
    match HostWatch::new(netlink, config, likely).await {
        Ok(found) => Ok(found),
        Err(error) => HostWatch::new(netlink, config, other).await.map_err(|_| error),
    }
}

/// Resumes the user-space data paths of the previous run, if it had any. The second is for IPv6 in a
/// dual-stack network.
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

/// Reads the text of the previous run's `subnet.env`; empty if there is none.
fn read_previous_env(file: &Path) -> String {
    match read(file, false) {
        Ok(text) => {
            if Family::ALL.iter().all(|family| Previous::parse_family(*family, &text).subnet.is_none()) {
                warn!(file = %file.display(), "{} contains no subnet, so this host may get a different \
                    one", file.display());
            }
            text
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => {
            warn!(file = %file.display(), "{} cannot be read, so this host may get another subnet: \
                {error}", file.display());
            String::new()
        }
    }
}
