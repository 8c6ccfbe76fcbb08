//! Enforces network isolation: compiles the rules, reconciles the kernel's nftables tables with them, and
//! answers the queries of `cli reach` from the installed rules. The calls in this module block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::wire::cni::NewPod;
use overlay_api::wire::mesh::flows::ObservedFlow;
use overlay_api::wire::mesh::node_report::IsolationStatus;
use overlay_api::wire::mesh::probe_address;
use overlay_api::wire::mesh::reach::{ReachQuery, Reply, Side};
use overlay_api::wire::problem::Code;
use overlay_datapath::status::Source as Datapath;
use overlay_types::{Encapsulation, Subnet, Vni};
use tokio::sync::MutexGuard;
use tracing::{debug, info};

use super::announcements::Outbox;
use super::containers::Containers;
use super::installed::{Ownership, Tables};
use super::pending::Knowledge;
use super::pods::Pods;
use super::policies::Cluster;
use super::port_table::BridgedTraffic;
use super::queue::Queue;
use super::refusals::{ByAddress, Refusals, Series};
use super::rules::{Kind, Rewriting, Rules};
use super::stale_flows::StaleFlows;
use super::{port_table, tables};
use crate::host::kernel::bridge_endpoints::{BridgeEndpoints, has_bridge_filter, load_bridge_filter};
use crate::host::kernel::nftables::ISOLATION;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::responses::address;
use crate::netfilter::reconciler::{Outcome, OutcomeReporter};
use crate::problem::Problems;

const WITHOUT_DNS: &str = "overlayd runs there without -dns, so it knows no containers";

/// Where the rules come from.
pub(super) enum Source {
    /// Neither `-dns` nor `-network-policy` is given.
    Disabled,
    Containers(Box<Containers>),
    Pods(Pods),
}

impl Source {
    /// Returns the Compose service, or else the container or the pod, that has each address.
    fn names(&self) -> BTreeMap<IpAddr, String> {
        let mut names = BTreeMap::new();
        match self {
            Self::Disabled => {}
            Self::Containers(containers) => {
                for container in containers.inventory.entries().map(|entry| &entry.container) {
                    let name = match &container.compose {
                        Some(compose) => format!("{}.{}", compose.service, compose.project),
                        None => container.name.as_ref().unwrap_or(&container.id).to_string(),
                    };
                    names.extend(container.addresses().map(|address| (address, name.clone())));
                }
            }
            Self::Pods(pods) => {
                for ((namespace, name), pod) in pods.watcher.cluster.blocking_lock().pods.iter().flatten() {
                    names.extend(
                        pod.addresses.iter().map(|address| (*address, format!("{namespace}/{name}"))),
                    );
                }
            }
        }
        names
    }
}

/// This host's part of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    pub vni: Vni,
    pub networks: Vec<Subnet>,
    /// This host's subnet in each of `networks`.
    pub own: Vec<Subnet>,
    /// The tunnel encapsulations. The list is empty if the backend encrypts.
    pub tunnels: Vec<Encapsulation>,
    pub is_isolated: bool,
}

/// Owns the isolation tables of one network, and the state from which they are built.
pub(super) struct Enforcer {
    pub(super) source: Source,
    scope: Option<Scope>,
    nftables: Nftables,
    tables: Option<Tables>,
    ownership: Ownership,
    pub(super) queue: Option<Queue>,
    /// The data path, whose flow cache bypasses the rules.
    pub(super) datapath: Option<Arc<dyn Datapath>>,
    /// The rules in the kernel, if this process has written them.
    pub(super) rules: Option<Rules>,
    /// The containers attached to this host's bridges, as the kernel reports them.
    endpoints: BridgeEndpoints,
    /// Whether the bridge endpoints have to be read again.
    pub(super) links_changed: bool,
    /// The addresses of the pod that is being admitted. Their bridge endpoints have just been read.
    admitting: Vec<IpAddr>,
    /// The addresses and endpoint IDs of containers that were running before any rules existed. They stay
    /// unrestricted until they are identified.
    preexisting: BTreeMap<IpAddr, u32>,
    pub(super) stale_flows: StaleFlows,
    /// Whether the rules were written from incomplete input. Only such rules are replaced while the input is
    /// incomplete.
    is_provisional: bool,
    rewriting: Rewriting,
    has_tried_module: bool,
    /// The reason why the kernel's behaviour may differ from the rules.
    caveat: Option<String>,
    reporter: OutcomeReporter,
    /// The problems that leave gaps in the enforcement.
    gaps: Problems,
    refusals: Refusals,
}

impl Enforcer {
    pub(super) fn new(
        nftables: Nftables,
        source: Source,
        stale_flows: StaleFlows,
        ownership: Ownership,
        queue: Option<Queue>,
    ) -> Self {
        Self {
            source,
            scope: None,
            nftables,
            tables: None,
            ownership,
            queue,
            datapath: None,
            rules: None,
            endpoints: BridgeEndpoints::default(),
            links_changed: true,
            admitting: Vec::new(),
            preexisting: BTreeMap::new(),
            stale_flows,
            is_provisional: false,
            rewriting: Rewriting::Allowed,
            has_tried_module: false,
            caveat: None,
            reporter: OutcomeReporter::new(Code::Isolation),
            gaps: Problems::new(Code::Isolation),
            refusals: Refusals::default(),
        }
    }

    pub(super) fn configure(&mut self, scope: Scope) {
        if self.scope.as_ref().is_none_or(|old| old.vni != scope.vni) {
            self.tables = None;
            self.rules = None;
        }
        self.scope = Some(scope);
        self.links_changed = true;
    }

    pub(super) fn summary(&self) -> Option<IsolationStatus> {
        let guards =
            self.rules.iter().flat_map(|rules| rules.guards.keys().filter(|guard| rules.is_own(guard.1)));
        let protected = guards.map(|guard| guard.1).collect::<BTreeSet<_>>().len();
        match self.source {
            Source::Disabled => None,
            Source::Containers(_) => Some(IsolationStatus { protected, enforces_policies: false }),
            Source::Pods(_) => Some(IsolationStatus { protected, enforces_policies: true }),
        }
    }

    /// Returns whether the rules may change just because time passes.
    pub(super) fn has_pending_timeout(&self) -> bool {
        matches!(&self.source, Source::Containers(containers) if containers.inventory.has_pending_timeout())
    }

    /// Sets the rules of a new pod. Returns whether it has them, or needs none.
    pub(super) fn admit(&mut self, pod: NewPod) -> bool {
        let (Source::Pods(pods), Some(scope)) = (&self.source, &self.scope) else { return true };
        let scanned =
            BridgeEndpoints::read(&scope.own, &self.endpoints).map(|endpoints| self.endpoints = endpoints);
        self.admitting.clone_from(&pod.addresses);
        pods.announce(pod, scanned.is_ok().then_some(&self.endpoints));
        // After a failure, the check scans again, and reports the error.
        self.links_changed = scanned.is_err();
        self.check();
        self.admitting.clear();
        self.rules.is_some() || self.caveat.is_none()
    }

    /// Releases or drops the queued packets on which the current rules can decide.
    pub(super) fn review_queue(&mut self) {
        let Self { queue: Some(queue), scope: Some(scope), endpoints, stale_flows, .. } = self else {
            return;
        };
        let known = self.rules.as_ref().map(|rules| Knowledge {
            rules,
            networks: &scope.networks,
            endpoints,
            stale_flows,
        });
        queue.review(known.as_ref());
    }

    /// Runs one reconciliation: compares the kernel's tables with the desired rules, and repairs them.
    pub(super) fn check(&mut self) {
        let Some(scope) = self.scope.clone() else { return };
        self.caveat = None;
        let result = self.ensure(&scope).map_err(|error| {
            anyhow::anyhow!(
                "network isolation is not enforced correctly, because nftables refuses the \
                rules: {error}; run `modprobe nf_tables`"
            )
        });
        if let Err(why) = &result {
            self.caveat = Some(why.to_string());
            self.rules = None;
        }
        if let (Ok(Outcome::Repaired), Some(datapath)) = (&result, &self.datapath) {
            // A flow that started while the rules were missing must not stay on the fast path.
            datapath.invalidate_flows();
        }
        let what = "the network isolation rules";
        self.reporter.report(
            result,
            &format!("{what} were removed or changed: they are set again"),
            &format!("{what} are set"),
        );
    }

    fn ensure(&mut self, scope: &Scope) -> io::Result<Outcome> {
        let watcher =
            if let Source::Pods(pods) = &self.source { Some(Arc::clone(&pods.watcher)) } else { None };
        // Hold the lock until the rules are compiled. Deleting the last policy clears the pods, and rules
        // compiled without pods would block all traffic.
        let cluster = watcher.as_ref().map(|watcher| watcher.cluster.blocking_lock());
        let (is_wanted, is_complete) = match (&mut self.source, &cluster) {
            (Source::Containers(containers), _) => {
                containers.report_misspelt_labels();
                (scope.is_isolated || containers.has_labels(), containers.is_complete())
            }
            (_, Some(cluster)) if cluster.has_policies() != Some(false) => (true, cluster.is_complete()),
            _ => (false, true),
        };
        let tables = self.tables.take().unwrap_or_else(|| Tables::new(&self.nftables, scope.vni));
        let keeps_rules = !is_complete && !self.is_provisional && tables.connections.may_exist();
        if keeps_rules || is_wanted {
            tables.set_owned(self.ownership.is_wanted());
        }
        let outcome = if keeps_rules {
            self.caveat =
                Some("overlayd keeps its previous rules until it has loaded all of their inputs".to_owned());
            Ok(Outcome::Unchanged)
        } else if is_wanted {
            self.write(scope, &tables, is_complete, cluster.filter(|_| is_complete))
        } else {
            self.clear();
            tables.remove()
        };
        self.tables = Some(tables);
        outcome
    }

    fn clear(&mut self) {
        self.rules = None;
        self.links_changed = true;
        self.gaps.set(None);
        self.stale_flows.clear();
        match &mut self.source {
            Source::Containers(containers) => containers.clear(),
            Source::Pods(pods) => pods.watcher.annotation.set_outbox(Outbox::default()),
            Source::Disabled => {}
        }
    }

    fn write(
        &mut self,
        scope: &Scope,
        tables: &Tables,
        is_complete: bool,
        cluster: Option<MutexGuard<'_, Cluster>>,
    ) -> io::Result<Outcome> {
        let is_first =
            !tables.connections.is_written() && self.rules.is_none() && !tables.connections.may_exist();
        let (mut rules, scanned) = self.compile(scope, cluster);
        if is_first {
            info!("enforcing network isolation with the nftables tables {ISOLATION}{}", scope.vni);
            self.preexisting =
                self.endpoints.by_address.iter().map(|(address, endpoint)| (*address, endpoint.id)).collect();
        }
        let has_all_containers = is_complete
            && !matches!(&self.source, Source::Containers(containers) if !containers.has_complete_list());
        self.preexisting.retain(|address, endpoint| {
            !has_all_containers && self.endpoints.holder(*address) == Some(*endpoint)
        });
        rules.exempt.extend(self.preexisting.keys());
        if is_complete {
            self.stale_flows.track_owners(&rules);
        }

        let queue = self.queue.as_mut().and_then(|queue| queue.action(scope.vni));
        let bridged = self.filter_bridges(&rules);
        // Write the port table first, so that no address is allowed before it is bound to its bridge port.
        let ports =
            tables.ports.set(Some(port_table::ports(&rules, &scope.networks, &self.endpoints, &bridged)));

        let mut write_connections = |rewriting| {
            rules.rewriting = rewriting;
            let layout = tables::connections(&rules, &scope.networks, &scope.tunnels, queue.as_ref());
            tables.connections.set(Some(layout))
        };
        let outcome = match write_connections(self.rewriting) {
            // Rewriting only lets some refused clients fail sooner, so the rules are as strict without it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let outcome = write_connections(Rewriting::Forbidden)?;
                self.rewriting = Rewriting::Forbidden;
                outcome
            }
            written => written?,
        };

        if outcome != Outcome::Unchanged
            && let Some(queue) = &mut self.queue
        {
            queue.record_rule_change();
        }
        let outcome = if matches!(ports, Ok(Outcome::Repaired)) { Outcome::Repaired } else { outcome };
        let spoofing_problem = scanned.and(ports.map(drop)).err().map(|error| {
            format!(
                "a container can bypass isolation by spoofing a neighbour's address, because addresses \
                 cannot be bound to bridge ports: {error}; this needs Linux 5.3 with \
                 CONFIG_NF_TABLES_BRIDGE"
            )
        });
        let unfiltered = match bridged {
            BridgedTraffic::Unfiltered(why) if rules.has_local_restrictions() => Some(format!(
                "isolated containers can exchange no packets with other containers on their bridge, even \
                 where the rules allow it, because {why}"
            )),
            BridgedTraffic::Unfiltered(_) | BridgedTraffic::Filtered => None,
        };
        self.caveat = unfiltered
            .clone()
            .or((!is_complete).then(|| "overlayd has not loaded all inputs of the rules yet".to_owned()));
        self.gaps.set(spoofing_problem.into_iter().chain(unfiltered));
        if is_complete {
            self.stale_flows.delete_allowed(&rules);
        }
        self.rules = Some(rules);
        self.is_provisional = !is_complete;
        Ok(outcome)
    }

    /// Returns the desired rules, and the result of reading the bridge endpoints. For pods, `cluster` is
    /// `None` until it is fully loaded.
    fn compile(
        &mut self,
        scope: &Scope,
        cluster: Option<MutexGuard<'_, Cluster>>,
    ) -> (Rules, io::Result<()>) {
        // `cli ping-mesh` probes from the last address of the subnet, and of docker0's slice of it.
        let slices =
            |own: &Subnet| [0, 1, 2].map(|extra_bits| Subnet::containing(own.base(), own.len() + extra_bits));
        let probes = scope.own.iter().flat_map(slices).filter_map(|slice| probe_address(slice?));
        let rules = Rules {
            own: scope.own.clone(),
            networks: scope.networks.clone(),
            denies_unknown: scope.is_isolated,
            exempt: scope.own.iter().map(|own| own.base()).collect(),
            probe_addresses: probes.collect(),
            ..Rules::default()
        };
        let mut scan = |endpoints: &mut BridgeEndpoints, is_due: bool| {
            if is_due || self.links_changed {
                self.links_changed = true;
                *endpoints = BridgeEndpoints::read(&scope.own, endpoints)?;
                self.links_changed = false;
            }
            Ok(())
        };
        match &mut self.source {
            Source::Disabled => (rules, Ok(())),
            Source::Containers(containers) => {
                // The kernel sends no notification when a container gets its address. That happens before the
                // container is listed, so scan again after each new list.
                let (is_new, list) = containers.take_list();
                let scanned = scan(&mut self.endpoints, is_new);
                containers.update(&scope.own, list, &self.endpoints);
                let mut rules = containers.compile(rules, &scope.networks);
                let endpoints = rules
                    .local()
                    .filter_map(|address| Some((address, self.endpoints.by_address.get(&address)?)));
                let pairs = endpoints.flat_map(|(address, endpoint)| {
                    endpoint.other_addresses.iter().map(move |other| (*other, address))
                });
                let aliases = pairs.filter(|(other, address)| other.is_ipv4() == address.is_ipv4()).collect();
                rules.set_aliases(aliases);
                rules.host_addresses.clone_from(&self.endpoints.host_addresses);
                (rules, scanned)
            }
            Source::Pods(pods) => {
                let rules = Rules { kind: Kind::Pods, denies_unknown: true, ..rules };
                let scanned = scan(&mut self.endpoints, false);
                let Some(mut cluster) = cluster else { return (rules, scanned) };
                let rules = pods.compile(&mut cluster, scanned.is_ok().then_some(&self.endpoints), rules);
                drop(cluster);
                let holders = |rules: &Rules| {
                    let others = rules.local().filter(|address| !self.admitting.contains(address));
                    others.map(|address| (address, rules.holders[&address])).collect::<Vec<_>>()
                };
                let scanned =
                    scan(&mut self.endpoints, self.rules.as_ref().map(holders) != Some(holders(&rules)));
                (rules, scanned)
            }
        }
    }

    /// Ensures that packets between containers on the same bridge pass through netfilter, which also tells
    /// the queue their bridge port.
    fn filter_bridges(&mut self, rules: &Rules) -> BridgedTraffic {
        if !rules.denies_unknown
            && rules.reserved.is_empty()
            && rules.guards.is_empty()
            && rules.egress.is_none()
            && rules.quarantined.is_empty()
        {
            // There is nothing to filter.
            return BridgedTraffic::Filtered;
        }
        if !has_bridge_filter() && !std::mem::replace(&mut self.has_tried_module, true) {
            load_bridge_filter(rules.kind == Kind::Pods)
                .unwrap_or_else(|error| debug!("loading br_netfilter: {error}"));
        }
        if !has_bridge_filter() {
            return BridgedTraffic::Unfiltered(
                "the kernel lacks br_netfilter: run `modprobe br_netfilter`, which on RHEL 10 needs the \
                 package kernel-modules-extra"
                    .to_owned(),
            );
        }
        match self.endpoints.enable_bridge_netfilter() {
            Err(error) if !self.endpoints.are_filtered() => {
                BridgedTraffic::Unfiltered(format!("nf_call_iptables cannot be set on that bridge: {error}"))
            }
            _ => BridgedTraffic::Filtered,
        }
    }

    /// Returns the numbers of packets that the ingress rules and the egress rules have rejected.
    pub(super) fn refused(&self) -> [u64; 2] {
        let tables = self.tables.as_ref().filter(|tables| tables.connections.is_written());
        let rules =
            tables.and_then(|tables| tables.connections.read().ok()?.rules().ok()).unwrap_or_default();
        let by_rules: [u64; 2] = ["ingress", "egress"].map(|comment| {
            rules.iter().filter(|rule| rule.comment == comment).filter_map(|rule| rule.packets).sum()
        });
        let by_queue = self.queue.as_ref().map_or_default(|queue| queue.pending.dropped);
        [0, 1].map(|side| by_rules[side] + by_queue[side])
    }

    /// Returns the numbers of refused connections.
    pub(super) fn refused_connections(&mut self) -> BTreeMap<Series, u64> {
        let queued = self.queue.as_mut().map_or_default(|queue| std::mem::take(&mut queue.pending.refused));
        // Counters that cannot be read now would look new at the next update.
        let counted = self.read_refusals().unwrap_or_else(|_| self.refusals.counted.clone());
        if let Some(rules) = &self.rules {
            let names =
                if counted.is_empty() && queued.is_empty() { BTreeMap::new() } else { self.source.names() };
            self.refusals.update(counted, queued, |key| Series::new(rules, key, names.get(&key.1)));
        }
        self.refusals.totals.clone()
    }

    fn read_refusals(&self) -> io::Result<ByAddress> {
        let mut counted = ByAddress::new();
        let Some((tables, rules)) = self.tables.as_ref().zip(self.rules.as_ref()) else { return Ok(counted) };
        let table = tables.connections.read()?;
        for own in &rules.own {
            for side in [Side::Ingress, Side::Egress] {
                let elements = table.elements(&tables::refusals_meter(side, own.family()))?.into_iter();
                counted.extend(elements.filter_map(|(key, count)| Some(((side, address(&key)?), count))));
            }
        }
        Ok(counted)
    }

    pub(super) fn answer(&mut self, query: ReachQuery) -> Reply {
        let mut reply = Reply::default();
        match (query, &self.source) {
            (ReachQuery::Resolve { client, name }, Source::Containers(containers)) => {
                reply = containers.resolve(&name, client);
            }
            (ReachQuery::Judge(flows), source) => {
                if let Source::Containers(containers) = source {
                    reply.listeners = containers.listeners(&flows);
                }

                // Reconcile first, so that the reply reflects the kernel's tables.
                self.check();
                let evaluate = |flow| self.rules.as_ref().map_or_default(|rules| rules.evaluate(flow));
                reply.decisions = flows.into_iter().map(evaluate).collect();
                reply.doubt.clone_from(&self.caveat);
            }
            (ReachQuery::Resolve { .. }, _) => reply.doubt = Some(WITHOUT_DNS.to_owned()),
        }
        reply
    }

    /// Returns those of the flows to local containers that only enabling `Isolate` would refuse.
    pub(super) fn refused_if_isolated(
        &mut self,
        mut flows: BTreeSet<ObservedFlow>,
    ) -> Result<BTreeSet<ObservedFlow>, String> {
        let (Source::Containers(_), Some(scope)) = (&self.source, self.scope.clone()) else {
            return Err(WITHOUT_DNS.to_owned());
        };
        self.links_changed = true;
        let (isolated, scanned) = self.compile(&Scope { is_isolated: true, ..scope }, None);
        scanned.map_err(|error| format!("its containers cannot be listed: {error}"))?;

        flows.retain(|&ObservedFlow { flow, dialled, .. }| {
            let is_exempt = self.endpoints.host_addresses.contains(&flow.client)
                || dialled.is_some_and(|dialled| isolated.is_published(dialled.ip()));
            let is_allowed_now = self.rules.as_ref().is_none_or(|current| current.allows(flow));
            self.endpoints.holder(flow.server).is_some()
                && !is_exempt
                && is_allowed_now
                && !isolated.allows(flow)
        });
        Ok(flows)
    }
}
