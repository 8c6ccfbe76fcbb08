//! Tells the generic reconciler loop when and how to check the load balancer of one address family. Also
//! reads the host's addresses, and maintains the routes to the service addresses.

use std::future::pending;
use std::time::Duration;

use overlay_api::wire::problem::Code;
use overlay_types::Family;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Receipts;
use super::installer::SharedInstaller;
use super::plan::{Plan, Range};
use super::translations::HostState;
use crate::host::kernel::challenge;
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::tasks::reap_finished;
use crate::netfilter::reconciler::Reconcile;
use crate::netfilter::rules::services::ServiceAccess;
use crate::problem::Problems;

/// The longest pause after a check. Clients keep reaching a lost replica during a pause.
const MAX_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Checks {
    family: Family,
    plans: watch::Receiver<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    installer: SharedInstaller,
    access: watch::Sender<Option<ServiceAccess>>,
    interval: Duration,
    /// Without this subscription, the periodic scan finds the changes.
    link_changes: Option<TopologyChanges>,
    host: HostState,
    /// The ranges at the last scan.
    ranges: Vec<Range>,
    /// When to read the host's devices and routes again.
    next_scan: Instant,
    /// The earliest time of the next check.
    next_check: Instant,
    /// The earliest time of the next search for stale flows, which reads the entire conntrack table.
    next_sweep: Instant,
    is_sweep_due: bool,
    challenges: JoinSet<()>,
    scan_problems: Problems,
}

impl Checks {
    pub(super) fn new(
        family: Family,
        plans: watch::Receiver<Option<Plan>>,
        receipts: watch::Sender<Receipts>,
        installer: SharedInstaller,
        access: watch::Sender<Option<ServiceAccess>>,
        interval: Duration,
    ) -> Self {
        let now = Instant::now();
        Self {
            family,
            plans,
            receipts,
            installer,
            access,
            interval,
            link_changes: TopologyChanges::open().ok(),
            host: HostState::default(),
            ranges: Vec::new(),
            next_scan: now,
            next_check: now,
            next_sweep: now,
            is_sweep_due: false,
            challenges: JoinSet::new(),
            scan_problems: Problems::new(Code::LoadBalancer),
        }
    }

    /// Reads the host's addresses and networks, and repairs the routes.
    async fn scan(&mut self) -> Result<(), NetlinkError> {
        let family = self.family;
        let netlink = Netlink::open()?;
        let interfaces = netlink.interfaces().await?;
        let networks = netlink.local_networks().await?.into_iter();
        let addresses = interfaces.iter().flat_map(|interface| &interface.addresses).copied();
        self.host = HostState {
            addresses: addresses.filter(|address| Family::of(*address) == family).collect(),
            container_networks: networks
                .filter(|network| network.family() == family && network.len() < family.bits())
                .collect(),
        };
        let Some(&Range { network, own, .. }) = self.ranges.first() else { return Ok(()) };
        // The tunnel device, or else the bridge, provides a source address that all replicas can answer.
        let device = [own.base(), own.first_host()].iter().find_map(|address| {
            Some(interfaces.iter().find(|interface| interface.addresses.contains(address))?.index)
        });
        let routes = self.ranges.iter().filter_map(|range| Some((range.services, device?))).collect();
        netlink.reconcile_service_routes(network, &routes).await
    }

    /// Deletes stale flows, with at most a tenth of a CPU.
    async fn sweep(&mut self) {
        if !self.is_sweep_due || Instant::now() < self.next_sweep {
            return;
        }

        let (connections, cost) =
            self.installer.with(|installer| measure_cpu_time(|| installer.sweep())).await;
        let Some(connections) = connections else {
            self.next_sweep = Instant::now() + self.interval;
            return;
        };
        self.is_sweep_due = false;
        self.next_sweep = Instant::now() + cost * 9;

        reap_finished(&mut self.challenges);
        if !connections.is_empty() {
            self.challenges.spawn(challenge::run(connections.into()));
        }
    }
}

impl Reconcile for Checks {
    const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(10);
    // A failed repair is retried by the next check, and no service is reachable until then.
    const MIN_NOTIFIED_INTERVAL: Duration = Self::MIN_UPDATE_INTERVAL;

    async fn changed(&mut self) {
        let link_change = async {
            match &self.link_changes {
                Some(changes) => changes.next().await,
                None => pending().await,
            }
        };
        tokio::select! {
            Ok(()) = self.plans.changed() => {}
            () = link_change => self.next_scan = Instant::now(),
            () = sleep_until(self.next_sweep), if self.is_sweep_due => {}
        }
    }

    async fn check(&mut self, _: bool) {
        sleep_until(self.next_check).await;
        let Some(plan) = self.plans.borrow_and_update().clone() else {
            self.is_sweep_due = false;
            return;
        };
        let begin = Instant::now();
        let ranges: Vec<Range> = plan.ranges_of(self.family).copied().collect();
        let should_scan = begin >= self.next_scan || ranges != self.ranges;
        if should_scan {
            self.link_changes.iter().for_each(TopologyChanges::drain);
            self.ranges = ranges;
            // Half an interval, so that no periodic check comes just too early.
            self.next_scan = begin + self.interval / 2;
            let failure = self.scan().await.err();
            self.scan_problems.set(
                failure.map(|error| {
                    format!("this host's own programs may not reach service addresses: {error}")
                }),
            );
        }
        let host = self.host.clone();
        let receipt = (self.receipts.borrow().get(&self.family) != Some(&plan)).then(|| plan.clone());
        let (access, is_sweep_due) = self
            .installer
            .with(move |installer| (installer.apply(&plan, host, should_scan), installer.is_sweep_due))
            .await;
        if let Some(plan) = receipt {
            self.receipts.send_modify(|all| drop(all.insert(self.family, plan)));
        }
        self.is_sweep_due = is_sweep_due;
        if *self.access.borrow() != access {
            self.access.send_replace(access);
        }
        self.next_check = Instant::now() + (begin.elapsed() * 3).min(MAX_PAUSE);
        self.sweep().await;
    }
}
