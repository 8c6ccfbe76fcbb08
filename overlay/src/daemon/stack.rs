//! The state of one address family: tracks the peers, programs them, and repairs the device. A dual-stack
//! network has one `Stack` for IPv4 and one for IPv6.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_api::leases::peers::{Skipped, ThisHost};
use overlay_api::leases::table::{LeaseTable, SelectionChange};
use overlay_api::wire::lease::{Lease, LeaseName, parse_subnet_key};
use overlay_api::wire::mesh::{Fault, Fix, ProbeTarget};
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Peer, Subnet};
use tokio::sync::watch;
use tracing::{debug, info};
use weft_common::watchdog::Progress;

use super::DaemonError;
use crate::backend::DataPath;
use crate::host::system::tick::until_tick;
use crate::host::watch::HostWatch;
use crate::leases::peer_log;
use crate::leases::source::LeaseMaintainer;
use crate::netfilter::{ScopeChoice, SourceCheck};
use crate::problem::{Problems, log_only, log_warn, stats};

/// How often the kernel's state is reconciled with the leases.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// The reconciliation interval after a failure, or after an incremental update that skipped the full
/// comparison.
pub(super) const RECONCILE_RETRY: Duration = Duration::from_secs(1);

/// How the set of peers has changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PeerChange {
    None,
    /// These peers were added, and nothing else has changed.
    Added(BTreeMap<Subnet, Peer>),
    Other,
}

/// The data path, lease table and host state of one address family.
pub(super) struct Stack {
    pub(super) datapath: Box<dyn DataPath>,
    pub(super) source_check: Option<SourceCheck>,
    pub(super) host_watch: HostWatch,
    /// This host, as its lease describes it.
    this_host: ThisHost,
    /// Publishes the list of other hosts to the background tasks. It is `None` until the leases are listed.
    targets: watch::Sender<Option<Vec<ProbeTarget>>>,
    /// Publishes the firewall rule scope that suits this host's own networks.
    rule_set: watch::Sender<ScopeChoice>,
    /// Publishes this host's own networks that service addresses must avoid.
    pub(super) own_networks: watch::Sender<BTreeSet<Subnet>>,
    table: LeaseTable,
    /// Leases that are ignored because they overlap this host's own networks. Only this host can detect that,
    /// so it reports them to `cli health`.
    overlapping: Problems,
    /// The host's own routes into other hosts' subnets, which bypass the overlay.
    overriding_routes: Problems,
    /// Set while programming the device fails.
    failing: Problems,
    /// Whether the kernel has the desired state, so that packets can pass.
    pub(super) is_ready: bool,
}

impl Stack {
    /// Creates a stack without peers. It publishes changes through `targets` and `rule_set`.
    pub(super) fn new(
        datapath: Box<dyn DataPath>,
        source_check: Option<SourceCheck>,
        host_watch: HostWatch,
        this_host: ThisHost,
        targets: watch::Sender<Option<Vec<ProbeTarget>>>,
        rule_set: watch::Sender<ScopeChoice>,
    ) -> Self {
        Self {
            own_networks: watch::Sender::new(host_watch.networks().outside(this_host.name.subnet)),
            datapath,
            source_check,
            host_watch,
            table: LeaseTable::new(this_host.clone()),
            this_host,
            targets,
            rule_set,
            overlapping: Problems::new(Code::LeaseIgnored),
            overriding_routes: Problems::new(Code::Routes),
            failing: Problems::new(Code::Routes),
            is_ready: false,
        }
    }

    pub(super) fn own_subnet(&self) -> Subnet {
        self.this_host.name.subnet
    }

    /// Returns whether this is the IPv6 stack of a dual-stack network.
    fn is_secondary(&self) -> bool {
        self.own_subnet().family() == Family::V6 && !self.this_host.name.rest.is_empty()
    }

    pub(super) fn peers(&self) -> &BTreeMap<Subnet, Peer> {
        &self.table.selection().peers
    }

    pub(super) fn skipped(&self) -> &[Skipped] {
        &self.table.selection().skipped
    }

    /// Adds or updates a lease. For a dual-stack lease, only this family's part is used.
    pub(super) fn upsert(&mut self, lease: &Lease) {
        let is_same_family = lease.subnet.family() == self.own_subnet().family();
        let lease = if is_same_family { Some(lease.clone()) } else { lease.ipv6_lease() };
        let Some(lease) = lease else { return };
        let subnet = lease.subnet;
        if self.table.upsert(lease) {
            return;
        }
        let line =
            format!("ignoring the new value of the lease {subnet}, which is invalid, and using the old one");
        log_warn(&line);
    }

    /// Returns the lease's name in this family's table.
    fn name_in_table(&self, name: &LeaseName) -> Option<LeaseName> {
        let is_same_family = name.subnet.family() == self.own_subnet().family();
        if is_same_family { Some(name.clone()) } else { name.ipv6_name() }
    }

    pub(super) fn remove(&mut self, name: &LeaseName) {
        if let Some(name) = self.name_in_table(name) {
            self.table.remove(&name);
        }
    }

    /// Removes all leases that are not in `listed`.
    pub(super) fn retain(&mut self, listed: &BTreeSet<LeaseName>) {
        let listed = listed.iter().filter_map(|name| self.name_in_table(name)).collect();
        self.table.retain(&listed);
    }

    /// Computes the peers from the leases and logs the differences.
    pub(super) fn refresh(&mut self) -> PeerChange {
        self.this_host.networks.clone_from(self.host_watch.networks());
        let before = match self.table.evaluate(&self.this_host) {
            None => return PeerChange::None,
            Some(SelectionChange::Added(peers)) => {
                peer_log::log_changes(&BTreeMap::new(), &peers);
                stats::set_lease_count(self.table.leases().len());
                if self.is_secondary() {
                    self.targets.send_replace(Some(self.mesh_targets()));
                } else {
                    self.targets.send_modify(|targets| add_targets(targets.get_or_insert_default(), &peers));
                }
                return PeerChange::Added(peers);
            }
            Some(SelectionChange::Other(before)) => before,
        };
        let current = self.table.selection();
        let line = |skip: &Skipped| format!("ignoring the lease {}: it {}", skip.subnet, skip.why);
        self.overlapping.set_faults(current.local_conflicts.iter().map(|skip| {
            let has_old_pods = self.this_host.networks.overlaps_cni_bridge(skip.subnet);
            let fix = if has_old_pods { Fix::RecreatePods } else { Fix::Described };
            Fault::with_fix(Code::LeaseIgnored, line(skip), fix)
        }));
        let known: BTreeSet<&Skipped> = before.skipped.iter().collect();
        for skip in current.skipped.iter().filter(|skip| !known.contains(skip)) {
            log_only(Code::LeaseIgnored, &line(skip));
        }
        peer_log::log_changes(&before.peers, &current.peers);
        stats::set_lease_count(self.table.leases().len());
        let changed = *current != before;
        if changed || self.targets.borrow().is_none() {
            self.targets.send_replace(Some(self.mesh_targets()));
        }
        if changed { PeerChange::Other } else { PeerChange::None }
    }

    /// Warns when the host's own routes divert part of a peer's subnet away from the overlay.
    fn warn_of_overriding_routes(&mut self) {
        let detours = self.host_watch.networks().overriding_routes(&self.table.selection().peers);
        self.overriding_routes.set(detours.map(|route| {
            format!("containers in {route}, cannot be reached from here: delete that route if they should be")
        }));
    }

    fn mesh_targets(&self) -> Vec<ProbeTarget> {
        let why: BTreeMap<Subnet, &str> =
            self.table.selection().all_skipped().map(|skip| (skip.subnet, skip.why.as_str())).collect();
        let target = |lease: &Lease| {
            let subnet = lease.subnet;
            let peer = self.table.selection().peers.get(&lease.subnet);
            let skip = why.get(&subnet).filter(|_| peer.is_none()).map(|why| (*why).to_owned());
            // In the IPv6 table of a dual-stack network, the rest of the key holds the host's IPv4 subnet.
            let host = lease
                .rest
                .strip_prefix('&')
                .and_then(parse_subnet_key)
                .filter(|_| self.is_secondary())
                .unwrap_or(subnet);
            ProbeTarget {
                subnet,
                host,
                public_ip: peer.map_or(lease.value.public_ip, |peer| peer.public_ip),
                skip,
            }
        };
        let mut targets: Vec<ProbeTarget> =
            self.table.leases().filter(|lease| lease.subnet != self.own_subnet()).map(target).collect();
        // A subnet can have two keys: one of an IPv4-only host and one of a dual-stack host.
        targets.dedup_by_key(|target| target.subnet);
        targets
    }

    /// Inspects the host, then programs the peers after this `change`. Returns the time of the next
    /// reconciliation.
    ///
    /// # Errors
    /// Fails if the host's address has changed.
    pub(super) async fn sync(
        &mut self,
        maintainer: &mut dyn LeaseMaintainer,
        is_listed: bool,
        change: PeerChange,
    ) -> Result<tokio::time::Instant, DaemonError> {
        let _progress = Progress::expect("the inspection of this host");

        // Inspect first, so that a route which the host has gained meanwhile is not replaced.
        let inspection = self.host_watch.inspect(self.this_host.name.subnet);
        let is_reachable = match maintainer.renew_during(inspection).await {
            Some(Ok(is_reachable)) => is_reachable,
            Some(Err(error)) => {
                self.is_ready = false;
                return Err(error.into());
            }
            None => return Ok(tokio::time::Instant::now()),
        };
        if !self.is_secondary() {
            maintainer.handle_address(self.host_watch.has_address());
        }
        let rule_set = ScopeChoice::for_host(self.host_watch.networks(), self.own_subnet());
        if *self.rule_set.borrow() != rule_set {
            self.rule_set.send_replace(rule_set);
        }
        let own_networks = self.host_watch.networks().outside(self.own_subnet());
        if *self.own_networks.borrow() != own_networks {
            self.own_networks.send_replace(own_networks);
        }
        if !is_listed {
            return Ok(tokio::time::Instant::now() + RECONCILE_RETRY);
        }
        // A change of the host's own networks can change the peers too.
        let change = if self.refresh() == PeerChange::None { change } else { PeerChange::Other };
        Ok(self.program(maintainer, is_reachable, change).await)
    }

    /// Programs the peers. Returns the time of the next reconciliation.
    pub(super) async fn program(
        &mut self,
        maintainer: &mut dyn LeaseMaintainer,
        is_reachable: bool,
        change: PeerChange,
    ) -> tokio::time::Instant {
        let _progress = Progress::expect("the programming of routes");

        self.host_watch.warn_of_overlaps(self.this_host.name.subnet, &self.table.selection().peers);
        self.warn_of_overriding_routes();
        if !self.is_secondary() {
            let own = self.host_watch.endpoint().public_ip;
            let duplicate = self
                .table
                .leases()
                .find(|lease| lease.value.public_ip == own && lease.subnet != self.own_subnet());
            maintainer.handle_same_address(duplicate.map(|lease| (lease.subnet, own)));
        }
        let new = match &change {
            PeerChange::Added(peers) => Some(peers),
            PeerChange::None | PeerChange::Other => None,
        };
        // Update the source check before the routes, so that the reply to the first packet is accepted.
        if let Some(check) = &self.source_check {
            check.set_peers(self.peers(), new);
        }
        let work = self.datapath.sync_incremental(&self.table.selection().peers, new);
        let Some(outcome) = maintainer.renew_during(work).await else {
            return tokio::time::Instant::now();
        };
        let device = self.datapath.device();
        match &outcome {
            Ok(changes) => {
                if *changes > 0 {
                    debug!(device, changes, "programmed");
                }
                if self.failing.resolve() {
                    info!(device, "all routes to other hosts are set again");
                }
            }
            Err(error) => self.failing.warn(&format!(
                "the routes to other hosts cannot be set on {device}, retrying every {} s: {error}",
                RECONCILE_RETRY.as_secs()
            )),
        }
        let is_ready = outcome.is_ok() && is_reachable;
        self.is_ready = is_ready;
        tokio::time::Instant::now()
            + if is_ready && new.is_none() { until_tick(RECONCILE_INTERVAL) } else { RECONCILE_RETRY }
    }
}

/// Inserts new peers in sorted order, which stays fast with thousands of peers.
fn add_targets(targets: &mut Vec<ProbeTarget>, peers: &BTreeMap<Subnet, Peer>) {
    for (subnet, peer) in peers {
        if let Err(index) = targets.binary_search_by_key(subnet, |target| target.subnet) {
            targets.insert(
                index,
                ProbeTarget { subnet: *subnet, host: *subnet, public_ip: peer.public_ip, skip: None },
            );
        }
    }
}
