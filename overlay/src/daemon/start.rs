//! The order of the steps that [`super`] lists, and those before the store has answered. [`super::leasing`] and [`super::serving`] have
//! the others.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::source::{self, Connected, LeaseSource, Leases};
use super::surroundings::HostWatch;
use super::tunnel_filter::TunnelFilter;
use super::{DaemonError, cni, saved_subnet};
use crate::backend::vxlan;
use crate::backend::vxlan::userspace::{HostOptions, RustVxlan};
use crate::backend::vxlan::waiting::Waiting;
use crate::config::Config;
use crate::datapath::status::Source;
use crate::health::Health;
use crate::names::Names;
use crate::net::netlink::Netlink;
use crate::netconf::NetworkConfig;
use crate::system::file::read;
use crate::types::Family;
use crate::underlay::endpoint::Endpoint;
use crate::underlay::iface::External;
use crate::wire::env::Previous;
use crate::wire::saved_subnet::SavedSubnet;

/// How long the store may take to answer after a reboot, before containers start without it.
const STORE_PATIENCE: Duration = Duration::from_secs(2);
/// How long it may take to answer without routes that lead to it through the overlay. An attempt to connect may have begun with them.
const WITHOUT_ROUTES: Duration = Duration::from_secs(15);

/// The options for our own data path of one family, and that of an earlier run if it carries packets already.
pub(super) type Resumed = (HostOptions, Option<RustVxlan>);

/// What is known once the store has answered, and holds for all later steps.
pub(super) struct Start<'a> {
    pub(super) config: &'a Config,
    pub(super) netlink: Netlink,
    pub(super) filter: TunnelFilter,
    pub(super) leases: Box<dyn Leases>,
    pub(super) network: NetworkConfig,
    /// The `subnet.env` of an earlier run.
    pub(super) left: String,
    /// Whether the daemon starts anew because the host has another address or subnet.
    pub(super) has_moved: bool,
    /// Tells `/metrics` what carries the packets.
    pub(super) carries: watch::Sender<Option<Arc<dyn Source>>>,
}

/// Starts all parts and runs the main loop. `mac` is the hardware address for a new device, and becomes that of the lease.
pub(super) async fn start(
    config: &Config,
    waiting: &[Waiting; 2],
    names: Option<&Names>,
    has_moved: bool,
    mac: &mut [u8; 6],
    tasks: &mut JoinSet<()>,
) -> Result<(), DaemonError> {
    let netlink = Netlink::open()?;
    let filter = TunnelFilter::resume(config).await?;
    let source = source::open(config)?;
    tasks.spawn(filter.clone().keep(config.iptables_resync, source.endpoints()));
    let config = &source.adjust(config).await;
    let (surroundings, endpoint) = choose_endpoint(config, &netlink).await?;
    let resumed = resume_datapaths(config, &netlink, &endpoint.external, waiting, tasks).await;

    let saved = saved_subnet::of_before_the_reboot(config, endpoint.public_ip);
    let left = saved.as_ref().map_or_else(|| left_in(&config.subnet_file), |saved| saved.subnet_env.clone());
    protect_host_routes(&netlink, &surroundings, &left).await;
    let (ready, is_ready) = watch::channel(false);
    let (carries, carrying) = watch::channel(None);
    if let Some(address) = config.healthz {
        let health = Health::bind(address).await.map_err(|error| DaemonError::Health { address, error })?;
        tasks.spawn(health.serve(is_ready.clone(), carrying, netlink.clone()));
    }
    let (leases, network) = wait_for_store(config, &netlink, &*source, &surroundings, saved.as_ref()).await?;
    let start = Start { config, netlink, filter, leases, network, left, has_moved, carries };

    let host = start.survey(surroundings, endpoint, resumed, *mac).await?;
    let (status, _vni) = start.claim_files_and_vni().await?;
    start.filter.configure(&start.network, config.kube.is_some()).await;
    let leased = Box::pin(start.lease(host, mac)).await?;

    let node = start.set_up(leased, tasks).await?;
    let bridge = start.offer_subnet(&node, tasks)?;
    // Dropped with everything else, and its socket with it.
    let _status = status.map(|status| status.serve(Arc::clone(&node.source)));

    if let (Some(names), Some(client), Some((_, prefix))) = (names, source.store(), start.leases.keys()) {
        tasks.spawn(node.share_names(names, client, &prefix));
    }
    let main_loop = start.serve(node, &bridge, ready, is_ready, tasks)?;
    Err(main_loop.run().await)
}

/// Chooses the external interface and address, for the family of the last run if there is one. The config says for certain which families
/// the network has.
async fn choose_endpoint(config: &Config, netlink: &Netlink) -> Result<(HostWatch, Endpoint), DaemonError> {
    let likely = saved_subnet::last_family(config);
    let other = if likely == Family::V4 { Family::V6 } else { Family::V4 };
    match HostWatch::new(netlink, config, likely).await {
        Ok(found) => Ok(found),
        Err(error) => HostWatch::new(netlink, config, other).await.map_err(|_| error),
    }
}

/// Resumes our own data paths, if an earlier run used them. The second is that of IPv6 in a network with both families.
async fn resume_datapaths(
    config: &Config,
    netlink: &Netlink,
    external: &External,
    waiting: &[Waiting; 2],
    tasks: &mut JoinSet<()>,
) -> [Resumed; 2] {
    let [first, second] = waiting;
    let local = |waiting: &Waiting, handover| HostOptions {
        options: config.datapath.clone(),
        handover: config.beside(handover),
        waiting: waiting.clone(),
    };
    let (local, ipv6_local) = (local(first, "handover.json"), local(second, "handover-ipv6.json"));
    let resumed = vxlan::resume(netlink, external, &local).await;
    let ipv6_resumed = vxlan::resume(netlink, external, &ipv6_local).await;
    for waiting in waiting {
        tasks.spawn(waiting.clone().close_when_too_old());
    }
    [(local, resumed), (ipv6_local, ipv6_resumed)]
}

/// Sees to it that what an earlier run has `left` costs the host none of its own routes.
async fn protect_host_routes(netlink: &Netlink, surroundings: &HostWatch, left: &str) {
    if let Some(network) = Previous::parse(left).network {
        surroundings.withdraw(network).await;
    }
    if Previous::of(Family::V6, left).subnet.is_some() {
        // Containers may start, and turn on forwarding, before the store answers.
        netlink.keep_router_advertisements(None).await;
    }
}

/// Waits for the network config. If that takes long, containers may start meanwhile in the `saved` subnet.
async fn wait_for_store(
    config: &Config,
    netlink: &Netlink,
    source: &dyn LeaseSource,
    surroundings: &HostWatch,
    saved: Option<&SavedSubnet>,
) -> Result<Connected, DaemonError> {
    let mut waiting = source.connect(config);
    if let Ok(found) = timeout(STORE_PATIENCE, &mut waiting).await {
        return found;
    }
    // They end when the store has answered.
    let mut meanwhile = JoinSet::new();
    if let Some(saved) = saved {
        saved_subnet::restore(config, saved, surroundings, netlink).await;
        saved_subnet::keep_rules(config, saved, surroundings, netlink, &mut meanwhile).await;
    }
    cni::restore(config);
    let routes = surroundings.uncover(&source.endpoints()).await;
    let patience = if routes.is_empty() { Duration::ZERO } else { WITHOUT_ROUTES };
    if let Ok(found) = timeout(patience, &mut waiting).await {
        return found;
    }
    surroundings.cover(routes).await;
    waiting.await
}

/// What an earlier run left in `subnet.env`; nothing if there is none.
fn left_in(file: &Path) -> String {
    match read(file, false) {
        Ok(text) => {
            if Family::ALL.iter().all(|family| Previous::of(*family, &text).subnet.is_none()) {
                warn!(file = %file.display(), "{} names no subnet, so this host may get another one", file.display());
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
