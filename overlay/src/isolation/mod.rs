//! Network isolation between applications, based on the container label `weft.allow` or on Kubernetes
//! NetworkPolicies, and enforced with nftables. `docs/dev/isolation.md` explains the design.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `rules` | models which connections are allowed | yes |
//! | `peers`, `inventory`, `labels` | tracks the containers' addresses; compiles their labels into rules | yes |
//! | `egress` | denies egress to containers with the label `weft.internal` | yes |
//! | `objects`, `policies` | parses Kubernetes objects; compiles them into rules | yes |
//! | `announcements` | tracks the addresses that the CNI plugin has assigned to pods | yes |
//! | `tables`, `port_table` | translates the rules into nftables tables | yes |
//! | `pending` | decides on the packets of containers that are not identified yet | yes |
//! | `refusals` | sums up the refused connections for the metrics | yes |
//! | `containers` | watches the container lists | |
//! | `pods`, `watching`, `nodes`, `node_annotation` | watches the API server, and exchanges announcements | |
//! | `enforcer`, `installed` | passes the tables to their owner | |
//! | `queue` | reads queued packets, and sets their verdicts | |
//! | `stale_flows` | deletes the conntrack entries of an address's previous owner | |
//! | `vacated` | ends the connections to addresses that their containers have left | |
//! | this module | starts the tasks and schedules the updates | |

mod announcements;
mod containers;
mod egress;
mod enforcer;
mod installed;
mod inventory;
mod labels;
mod node_annotation;
mod nodes;
mod objects;
mod peers;
mod pending;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod pod_model;
mod pods;
mod policies;
mod port_table;
mod queue;
mod refusals;
mod rules;
mod stale_flows;
mod tables;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;
pub(crate) mod vacated;
mod watching;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::cni::NewPod;
use overlay_api::wire::env::Previous;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::mesh::flows::ObservedFlow;
use overlay_api::wire::mesh::node_report::IsolationStatus;
use overlay_api::wire::mesh::reach::{ReachQuery, Reply};
use overlay_datapath::status::Source as Datapath;
use overlay_kube::{Client, Node};
use overlay_types::{Family, Vni};
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;
use weft_common::watchdog::Progress;

use self::containers::Containers;
use self::enforcer::{Enforcer, Scope, Source};
use self::installed::Ownership;
use self::pods::Pods;
use self::queue::Queue;
pub(crate) use self::refusals::Series as RefusalSeries;
use self::stale_flows::StaleFlows;
pub(crate) use self::tables::{is_family, named};
use self::watching::ClusterWatcher;
use crate::catalog::Catalog;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::system::cpu_time::measure_cpu_time;
use crate::netfilter::reconciler::{self, Reconcile};

/// How long a new pod may take to appear in the watch.
const POD_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks while a pending timeout may change the rules.
const TICK: Duration = Duration::from_millis(inventory::GRACE_PERIOD_MS / 4);
/// The minimum interval between two reads of the packet queue.
const QUEUE_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before a retry when the conntrack table could not be read.
const SEARCH_RETRY: Duration = Duration::from_secs(5);

/// The reason why a new pod has no rules yet. Its traffic is blocked until it has them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAdmitted {
    #[error("the Kubernetes API has not reported the pod to overlayd yet")]
    Unknown,
    #[error("overlayd cannot set the pod's rules: see its log")]
    NoRules,
}

/// A handle to the isolation of one network. The rules stay in the kernel when it is dropped.
#[derive(Clone)]
pub(crate) struct Isolation(Arc<Shared>);

struct Shared {
    enforcer: Arc<Mutex<Enforcer>>,
    watcher: Option<Arc<ClusterWatcher>>,
    /// Triggers a check of the rules.
    wake: Notify,
    /// Triggers a search for the conntrack entries of released addresses.
    sweep: Notify,
    /// Whether packets wait in the queue.
    packets_wait: watch::Sender<bool>,
    vni: watch::Sender<Option<Vni>>,
    /// The status as of the last check.
    summary: watch::Sender<Option<IsolationStatus>>,
}

impl Isolation {
    /// Starts watching containers or pods, depending on the flags. No rules are written before
    /// [`Self::configure`].
    pub(crate) fn start(
        config: &Config,
        nftables: &Nftables,
        catalog: Option<&Catalog>,
        api: Option<Client>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let api = api.filter(|_| config.enforces_policies());
        let pods = api.as_ref().map(|_| Pods::new(config.runtime_file("pods.json")));
        let watcher = pods.as_ref().map(|pods| Arc::clone(&pods.watcher));
        let source = match (pods, catalog.zip(config.dns.as_ref())) {
            (Some(pods), _) => Source::Pods(pods),
            (None, Some((catalog, options))) => {
                let list = options.containers_file.clone();
                let saved = config.runtime_file("separation.json");
                Source::Containers(Box::new(Containers::new(catalog, list, saved)))
            }
            (None, None) => Source::Disabled,
        };
        let enforcer = Enforcer::new(
            nftables.clone(),
            source,
            StaleFlows::new(config.runtime_file("holders.json")),
            Ownership::new(config.owns_isolation_tables),
            Queue::open(nftables).inspect_err(|error| debug!("cannot open a packet queue: {error}")).ok(),
        );
        let enforcer = Arc::new(Mutex::new(enforcer));
        let summary = watch::Sender::new(None);
        let this = Self(Arc::new(Shared {
            enforcer,
            watcher,
            wake: Notify::new(),
            sweep: Notify::new(),
            packets_wait: watch::Sender::new(false),
            vni: watch::Sender::new(None),
            summary,
        }));
        if let Some((watcher, api)) = this.0.watcher.clone().zip(api) {
            tasks.spawn(this.clone().wake_on_change(watcher.changes.subscribe()).boxed());
            if config.kube.is_none() {
                let (watcher, api) = (Arc::clone(&watcher), api.clone());
                tasks.spawn(async move { nodes::follow(&api, &watcher.annotation).await });
            }
            tasks.spawn(async move { watcher.follow(&api).await });
        } else if let Some((list, table)) = catalog.map(Catalog::subscribe) {
            tasks.spawn(vacated::run(nftables.clone(), table.clone(), this.0.vni.subscribe()).boxed());
            tasks.spawn(this.clone().wake_on_change(list).boxed());
            tasks.spawn(this.clone().wake_on_change(table).boxed());
        } else {
            return this;
        }
        let link_changes = TopologyChanges::open()
            .inspect_err(|error| {
                debug!("cannot watch for link changes, so new bridge ports are detected late: {error}");
            })
            .ok();
        let checks = Checks {
            isolation: this.clone(),
            link_changes,
            poll_list: catalog.map(Catalog::poll_trigger),
            not_before: Instant::now(),
            has_pending_timeout: false,
            has_changed: false,
            links_changed: false,
        };
        tasks.spawn(reconciler::run_loop(checks, config.iptables_resync, nftables.repairs()).boxed());
        tasks.spawn(this.clone().sweep().boxed());
        tasks.spawn(this.clone().serve_queue(catalog.map(Catalog::poll_trigger)).boxed());
        this
    }

    /// Writes the rules for the subnets in `subnet_env`. Does nothing unless it has a subnet for each address
    /// family of the network.
    pub(crate) async fn configure(&self, network: &NetworkConfig, subnet_env: &str) {
        let networks: Vec<_> = network.networks().collect();
        let own = networks
            .iter()
            .map(|network| Previous::parse_family(network.family(), subnet_env).subnet)
            .collect();
        let Some(own) = own else { return };
        let backend = &network.backend;
        self.0.vni.send_replace(Some(backend.vni()));

        let mut tunnels = if backend.is_encrypted() { Vec::new() } else { network.encapsulations() };
        tunnels.dedup();
        let scope = Scope { vni: backend.vni(), networks, own, tunnels, is_isolated: network.is_isolated };
        self.with_enforcer(move |enforcer| {
            enforcer.configure(scope);
            enforcer.check();
        })
        .await;
    }

    /// Tracks the other hosts' underlay addresses, which are their source addresses if the backend has no
    /// tunnel.
    pub(crate) async fn follow_hosts(
        self,
        family: Family,
        mut targets: watch::Receiver<Option<Vec<ProbeTarget>>>,
    ) {
        loop {
            let peers = targets
                .borrow_and_update()
                .iter()
                .flatten()
                .filter(|target| target.skip.is_none())
                .map(|target| target.public_ip)
                .collect();
            self.set_hosts(family, peers).await;

            // Batch the updates, because thousands of hosts may join at once.
            sleep(TICK).await;
            if targets.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) async fn set_hosts(&self, family: Family, addresses: Vec<IpAddr>) {
        if let Source::Containers(containers) = &mut self.0.enforcer.lock().await.source {
            containers.hosts.insert(family, addresses);
            self.0.wake.notify_one();
        }
    }

    /// Sets the rules of a pod whose addresses the kubelet has not published yet.
    pub(crate) async fn admit(&self, pod: NewPod) -> Result<(), NotAdmitted> {
        let Some(watcher) = &self.0.watcher else { return Ok(()) };
        let known = timeout(POD_TIMEOUT, watcher.wait_until(|cluster| cluster.can_admit(&pod))).await;
        let has_rules = self.with_enforcer(|enforcer| enforcer.admit(pod)).await;
        known.map_err(|_| NotAdmitted::Unknown)?;
        has_rules.then_some(()).ok_or(NotAdmitted::NoRules)
    }

    /// Learns the addresses of a Node's new pods.
    pub(crate) fn observe_node(&self, node: &Node, is_own: bool) {
        if let Some(watcher) = &self.0.watcher {
            watcher.annotation.read(node, is_own);
        }
    }

    /// Sets the data path whose flow cache is invalidated after a repair of the rules.
    pub(crate) async fn set_datapath(&self, datapath: Option<Arc<dyn Datapath>>) {
        self.0.enforcer.lock().await.datapath = datapath;
    }

    pub(crate) async fn answer(&self, query: ReachQuery) -> Reply {
        self.with_enforcer(|enforcer| enforcer.answer(query)).await
    }

    /// Returns the numbers of packets that the ingress rules and the egress rules have rejected.
    pub(crate) async fn refused(&self) -> [u64; 2] {
        self.with_enforcer(|enforcer| enforcer.refused()).await
    }

    pub(crate) async fn refused_connections(&self) -> BTreeMap<RefusalSeries, u64> {
        self.with_enforcer(Enforcer::refused_connections).await
    }

    /// Returns those of the flows to local containers that only enabling `Isolate` would refuse, or the
    /// reason why that is unknown.
    pub(crate) async fn refused_if_isolated(
        &self,
        flows: BTreeSet<ObservedFlow>,
    ) -> Result<BTreeSet<ObservedFlow>, String> {
        let refused = self.with_enforcer(|enforcer| Some(enforcer.refused_if_isolated(flows))).await;
        refused.unwrap_or_else(|| Err("the rules cannot be evaluated".to_owned()))
    }

    /// Returns the status for this host's report, or `None` if the flags do not enable isolation.
    pub(crate) fn summary(&self) -> Option<IsolationStatus> {
        *self.0.summary.borrow()
    }

    /// Runs `work` with the enforcer on a thread that may block, and then reviews the queued packets.
    async fn with_enforcer<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Enforcer) -> T + Send + 'static,
    ) -> T {
        let _progress = Progress::expect("network isolation");
        let mut enforcer = Arc::clone(&self.0.enforcer).lock_owned().await;
        let shared = Arc::clone(&self.0);
        let working = spawn_blocking(move || {
            let outcome = work(&mut enforcer);
            enforcer.review_queue();
            shared
                .packets_wait
                .send_replace(enforcer.queue.as_ref().is_some_and(|queue| !queue.pending.is_empty()));
            shared.summary.send_replace(enforcer.summary());
            if enforcer.stale_flows.is_search_due() {
                shared.sweep.notify_one();
            }
            outcome
        });
        working.await.unwrap_or_default()
    }

    async fn wake_on_change<T>(self, mut changes: watch::Receiver<T>) {
        while changes.changed().await.is_ok() {
            self.0.wake.notify_one();
        }
    }

    /// Reviews the packet queue when packets arrive, and for as long as any wait. `poll_list` makes overlayd
    /// read the local container list ahead of schedule.
    async fn serve_queue(self, poll_list: Option<Arc<Notify>>) {
        let socket = self.0.enforcer.lock().await.queue.as_ref().map(|queue| Arc::clone(&queue.socket));
        let Some(socket) = socket else { return };
        let mut awaits_list = false;
        loop {
            let is_due = async {
                drop(self.0.packets_wait.subscribe().wait_for(|packets_wait| *packets_wait).await);
                sleep(if awaits_list { Duration::ZERO } else { TICK }).await;
            };
            tokio::select! {
                Ok(mut ready) = socket.readable() => ready.clear_ready(),
                () = is_due => {}
            }
            let begin = Instant::now();
            let review = |enforcer: &mut Enforcer| {
                enforcer.review_queue();
                enforcer.queue.as_ref().is_some_and(|queue| queue.pending.awaits_local_client())
            };
            awaits_list = self.with_enforcer(review).await;
            if awaits_list && let Some(poll_list) = &poll_list {
                poll_list.notify_one();
            }
            sleep((begin.elapsed() * 3).clamp(QUEUE_INTERVAL, 10 * QUEUE_INTERVAL)).await;
        }
    }

    /// Cleans up stale conntrack entries, so that the next owner of an address does not receive the previous
    /// owner's datagrams. A search may read the entire conntrack table, so it is throttled to a tenth of a
    /// CPU.
    async fn sweep(self) {
        loop {
            self.0.sweep.notified().await;
            let Some(search) = self.0.enforcer.lock().await.stale_flows.search() else { continue };
            let searched = spawn_blocking(|| measure_cpu_time(search)).await;
            let (found, cost) = searched.unwrap_or_else(|panic| (Err(panic.into()), Duration::ZERO));
            let delay = if found.is_ok() { cost * 9 } else { SEARCH_RETRY };
            self.with_enforcer(|enforcer| enforcer.stale_flows.finish_search(found, enforcer.rules.as_ref()))
                .await;
            sleep(delay).await;
        }
    }
}

/// Tells the generic reconciler loop when and how to check the isolation rules.
struct Checks {
    isolation: Isolation,
    link_changes: Option<TopologyChanges>,
    /// Makes overlayd read the container list, which may announce the container that a new link is for.
    poll_list: Option<Arc<Notify>>,
    /// The earliest time of the next check. It limits the cost of constant changes to a quarter of a CPU.
    not_before: Instant,
    has_pending_timeout: bool,
    /// Whether something has changed. Otherwise the next check is the periodic one.
    has_changed: bool,
    links_changed: bool,
}

impl Reconcile for Checks {
    const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(10);
    // `not_before` limits the cost. A longer interval would keep the flows that got in during a flush.
    const MIN_NOTIFIED_INTERVAL: Duration = Self::MIN_UPDATE_INTERVAL;

    async fn changed(&mut self) {
        let link_change = async {
            match &self.link_changes {
                Some(link_change) => link_change.next().await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = self.isolation.0.wake.notified() => {}
            () = link_change => {
                self.links_changed = true;
                self.poll_list.iter().for_each(|poll_list| poll_list.notify_one());
            }
            () = sleep(TICK), if self.has_pending_timeout => {}
        }
        self.has_changed = true;
    }

    async fn check(&mut self, is_reported: bool) {
        sleep_until(self.not_before).await;
        let is_periodic = !std::mem::take(&mut self.has_changed) && !is_reported;
        let should_rescan = std::mem::take(&mut self.links_changed) || is_periodic;
        self.link_changes.iter().filter(|_| should_rescan).for_each(TopologyChanges::drain);
        let begin = Instant::now();
        let check = move |enforcer: &mut Enforcer| {
            enforcer.links_changed |= should_rescan;
            enforcer.check();
            enforcer.has_pending_timeout()
        };
        self.has_pending_timeout = self.isolation.with_enforcer(check).await;
        self.not_before = Instant::now() + (begin.elapsed() * 3).min(Duration::from_secs(1));
    }
}
