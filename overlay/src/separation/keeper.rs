//! Enforces network isolation: compiles the rules, reconciles the kernel's nftables tables with them, and
//! answers the queries of `cli reach` from the installed rules. The calls in this module block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::wire::mesh::node_report::Separating;
use overlay_api::wire::mesh::probe_address;
use overlay_api::wire::mesh::reach::{Flow, Question, Reply};
use overlay_api::wire::problem::Code;
use overlay_types::{Subnet, Vni, Wrapping};
use tokio::sync::MutexGuard;
use tracing::{debug, info};

use super::containers::Containers;
use super::leftovers::{Leftovers, flow_of};
use super::policies::Cluster;
use super::rules::{Kind, Rules};
use super::tables;
use super::watching::Watched;
use crate::filter::reconciler::{Outcome, Record};
use crate::host::kernel::conntrack;
use crate::host::kernel::nftables::layout::KeptTable;
use crate::host::kernel::nftables::{BRIDGE, INET, SEPARATION};
use crate::host::kernel::stations::{Stations, has_bridge_filter, load_bridge_filter};
use crate::problem::Problems;

/// Where the rules come from.
pub(super) enum Source {
    /// Neither `-dns` nor `-network-policy` is given.
    Nowhere,
    Containers(Box<Containers>),
    Pods(Arc<Watched>),
}

/// This host's part of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    pub vni: Vni,
    pub networks: Vec<Subnet>,
    /// This host's subnet in each of `networks`.
    pub own: Vec<Subnet>,
    /// The tunnel encapsulations. The list is empty if the backend encrypts.
    pub tunnels: Vec<Wrapping>,
    pub is_isolated: bool,
}

/// The two nftables tables of one network. `ports` binds addresses to bridge ports, and `connections` filters
/// flows.
pub(super) struct Tables {
    ports: KeptTable,
    connections: KeptTable,
    /// The nftables generation in which the tables were last known to be correct.
    verified: Option<u32>,
}

impl Tables {
    pub(super) fn open(vni: Vni) -> io::Result<Self> {
        let open = |family| KeptTable::open(family, format!("{SEPARATION}{vni}"));
        Ok(Self { ports: open(BRIDGE)?, connections: open(INET)?, verified: None })
    }

    pub(super) fn remove(&mut self) -> io::Result<()> {
        self.connections.remove().and(self.ports.remove())
    }

    /// Returns whether the tables are still as written. Reads them back only if the nftables generation has
    /// changed.
    fn verify(&mut self) -> bool {
        let now = self.connections.generation();
        let is_right =
            now.is_some() && self.verified == now || self.ports.verify() & self.connections.verify();
        self.verified = now.filter(|_| is_right);
        is_right
    }
}

/// Owns the isolation tables of one network, and the state from which they are built.
pub(super) struct Keeper {
    pub(super) source: Source,
    scope: Option<Scope>,
    tables: Option<Tables>,
    /// The rules in the kernel, if this process has written them.
    pub(super) rules: Option<Rules>,
    /// The containers attached to this host's bridges, as the kernel reports them.
    stations: Stations,
    /// Whether the bridge endpoints have to be read again.
    pub(super) has_new_wiring: bool,
    /// The addresses and endpoint IDs of containers that were running before any rules existed. They stay
    /// unrestricted until they are identified.
    earlier: BTreeMap<IpAddr, u32>,
    pub(super) leftovers: Leftovers,
    /// Whether the rules were written from incomplete input. Only such rules are replaced while the input is
    /// incomplete.
    is_provisional: bool,
    has_tried_module: bool,
    /// The reason why the kernel's behaviour may differ from the rules.
    doubt: Option<String>,
    record: Record,
    /// The problems that leave gaps in the enforcement.
    gaps: Problems,
}

impl Keeper {
    pub(super) fn new(source: Source, leftovers: Leftovers) -> Self {
        Self {
            source,
            scope: None,
            tables: None,
            rules: None,
            stations: Stations::default(),
            has_new_wiring: true,
            earlier: BTreeMap::new(),
            leftovers,
            is_provisional: false,
            has_tried_module: false,
            doubt: None,
            record: Record::of(Code::Separation),
            gaps: Problems::new(Code::Separation),
        }
    }

    pub(super) fn configure(&mut self, scope: Scope) {
        if self.scope.as_ref().is_none_or(|old| old.vni != scope.vni) {
            (self.tables, self.rules) = (None, None);
        }
        (self.scope, self.has_new_wiring) = (Some(scope), true);
    }

    pub(super) fn summary(&self) -> Option<Separating> {
        let guards = self.rules.iter().flat_map(|rules| rules.guards.keys().filter(|it| rules.is_own(it.1)));
        let guarded = guards.map(|it| it.1).collect::<BTreeSet<_>>().len();
        (!matches!(self.source, Source::Nowhere)).then_some(Separating { guarded })
    }

    /// Returns whether the rules may change just because time passes.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(&self.source, Source::Containers(it) if it.census.is_waiting())
    }

    /// Runs one reconciliation: compares the kernel's tables with the desired rules, and repairs them.
    pub(super) fn check(&mut self) {
        let Some(scope) = self.scope.clone() else { return };
        self.doubt = None;
        let result = self.ensure(&scope).map_err(|error| {
            anyhow::anyhow!("network isolation is not enforced correctly, because nftables refuses the rules: {error}; run `modprobe nf_tables`")
        });
        if let Err(why) = &result {
            (self.doubt, self.rules) = (Some(why.to_string()), None);
        }
        let what = "the network isolation rules";
        self.record.note(
            result,
            &format!("{what} were removed or changed: they are set again"),
            &format!("{what} are set"),
        );
    }

    fn ensure(&mut self, scope: &Scope) -> io::Result<Outcome> {
        let watched = if let Source::Pods(watched) = &self.source { Some(Arc::clone(watched)) } else { None };
        // Hold the lock until the rules are compiled. Deleting the last policy clears the pods, and rules
        // compiled without pods would block all traffic.
        let cluster = watched.as_ref().map(|watched| watched.cluster.blocking_lock());
        let (is_wanted, is_complete) = match (&mut self.source, &cluster) {
            (Source::Containers(containers), _) => {
                (scope.is_isolated || containers.has_labels(), containers.is_complete())
            }
            (_, Some(cluster)) if cluster.has_policies() != Some(false) => (true, cluster.is_complete()),
            _ => (false, true),
        };
        let mut tables = match self.tables.take().map_or_else(|| Tables::open(scope.vni), Ok) {
            // A kernel without nftables has no tables either.
            Err(_) if !is_wanted => return Ok(Outcome::Unchanged),
            tables => tables?,
        };
        let outcome = if !is_complete && !self.is_provisional && tables.connections.may_exist() {
            self.doubt =
                Some("overlayd keeps its previous rules until it has loaded all of their inputs".to_owned());
            Ok(Outcome::Unchanged)
        } else if is_wanted {
            self.write(scope, &mut tables, is_complete, cluster.filter(|_| is_complete))
        } else {
            self.clear();
            tables.remove().map(|()| Outcome::Unchanged)
        };
        self.tables = Some(tables);
        outcome
    }

    fn clear(&mut self) {
        (self.rules, self.has_new_wiring) = (None, true);
        self.gaps.set(None);
        self.leftovers.clear();
        if let Source::Containers(containers) = &mut self.source {
            containers.clear();
        }
    }

    fn write(
        &mut self,
        scope: &Scope,
        tables: &mut Tables,
        is_complete: bool,
        cluster: Option<MutexGuard<'_, Cluster>>,
    ) -> io::Result<Outcome> {
        let is_first =
            !tables.connections.is_written() && self.rules.is_none() && !tables.connections.may_exist();
        let is_right = tables.verify();
        let (mut rules, looked) = self.compile(scope, cluster);
        if is_first {
            info!("enforcing network isolation with the nftables tables {SEPARATION}{}", scope.vni);
            self.earlier =
                self.stations.by_address.iter().map(|(address, station)| (*address, station.id)).collect();
        }
        let knows_all =
            is_complete && !matches!(&self.source, Source::Containers(it) if !it.has_whole_list());
        self.earlier
            .retain(|address, station| !knows_all && self.stations.holder(*address) == Some(*station));
        rules.spared.extend(self.earlier.keys());
        if is_complete {
            self.leftovers.follow(&rules);
        }

        // Write the port table first, so that no address is allowed before it is bound to its bridge port.
        let ports = tables.ports.write(tables::ports(&rules, &scope.networks, &self.stations));
        let has_written =
            tables.connections.write(tables::connections(&rules, &scope.networks, &scope.tunnels))?;
        let own_changes = u32::from(has_written) + u32::from(*ports.as_ref().unwrap_or(&false));
        tables.verified = tables.verified.map(|generation| generation.wrapping_add(own_changes));
        let forgeable = looked.and(ports.map(drop)).err().map(|error| {
            format!(
                "a container can bypass isolation by spoofing a neighbour's address, because addresses cannot be bound to bridge ports: {error}; this needs Linux 5.3 with CONFIG_NF_TABLES_BRIDGE"
            )
        });
        let unfiltered = self.filter_bridges(&rules);
        self.doubt = unfiltered
            .clone()
            .or((!is_complete).then(|| "overlayd has not loaded all inputs of the rules yet".to_owned()));
        self.gaps.set(forgeable.into_iter().chain(unfiltered));
        if is_complete {
            self.leftovers.delete_allowed(&rules);
        }
        (self.rules, self.is_provisional) = (Some(rules), !is_complete);
        Ok(if is_right { Outcome::Unchanged } else { Outcome::Repaired })
    }

    /// Returns the desired rules, and the result of reading the bridge endpoints. For pods, `cluster` is
    /// `None` until it is fully loaded.
    fn compile(
        &mut self,
        scope: &Scope,
        cluster: Option<MutexGuard<'_, Cluster>>,
    ) -> (Rules, io::Result<()>) {
        // `cli ping-mesh` probes from the last address of the subnet, and of docker0's slice of it.
        let slices = |own: &Subnet| [0, 1, 2].map(|more| Subnet::containing(own.base(), own.len() + more));
        let probes = scope.own.iter().flat_map(slices).filter_map(|slice| probe_address(slice?));
        let spared = probes.chain(scope.own.iter().map(|own| own.base())).collect();
        let rules =
            Rules { own: scope.own.clone(), closes_unknown: scope.is_isolated, spared, ..Rules::default() };
        let mut look = |is_due: bool| {
            if is_due || self.has_new_wiring {
                self.has_new_wiring = true;
                self.stations = Stations::read(&scope.own, &self.stations)?;
                self.has_new_wiring = false;
            }
            Ok(())
        };
        match &mut self.source {
            Source::Nowhere => (rules, Ok(())),
            Source::Containers(containers) => {
                // The kernel sends no notification when a container gets its address. That happens before the
                // container is listed, so scan again after each new list.
                let (is_new, list) = containers.take_list();
                let looked = look(is_new);
                containers.update(&scope.own, list, &self.stations);
                let mut rules = containers.compile(rules);
                let stations = rules
                    .local()
                    .filter_map(|address| Some((address, self.stations.by_address.get(&address)?)));
                let pairs = stations
                    .flat_map(|(address, it)| it.other_addresses.iter().map(move |other| (*other, address)));
                rules.aliases =
                    pairs.filter(|(other, address)| other.is_ipv4() == address.is_ipv4()).collect();
                (rules, looked)
            }
            Source::Pods(_) => {
                let rules = Rules { kind: Kind::Pods, closes_unknown: true, ..rules };
                let rules = if let Some(cluster) = cluster { cluster.compile(rules) } else { rules };
                let holders =
                    |rules: &Rules| rules.local().map(|it| (it, rules.holders[&it])).collect::<Vec<_>>();
                let looked = look(self.rules.as_ref().map(holders) != Some(holders(&rules)));
                (rules, looked)
            }
        }
    }

    /// Ensures that packets between containers on the same bridge pass through netfilter. Returns a problem
    /// message if they do not.
    fn filter_bridges(&mut self, rules: &Rules) -> Option<String> {
        if !rules.closes_unknown && !rules.guards.keys().any(|it| rules.is_own(it.1)) {
            return None;
        }
        if !has_bridge_filter() && !std::mem::replace(&mut self.has_tried_module, true) {
            load_bridge_filter(rules.kind == Kind::Pods)
                .unwrap_or_else(|error| debug!("loading br_netfilter: {error}"));
        }
        let why = match self.stations.show_to_filter() {
            Ok(()) if has_bridge_filter() => return None,
            Ok(()) => "the kernel lacks br_netfilter: run `modprobe br_netfilter`".to_owned(),
            Err(error) => format!("nf_call_iptables cannot be set on their bridge: {error}"),
        };
        Some(format!("containers on one bridge are not isolated from each other, because {why}"))
    }

    /// Returns the numbers of packets that the ingress rules and the egress rules have rejected.
    pub(super) fn refused(&self) -> [u64; 2] {
        let tables = self.tables.as_ref().filter(|tables| tables.connections.is_written());
        tables.map(|tables| tables.connections.counted(["ingress", "egress"])).unwrap_or_default()
    }

    pub(super) fn answer(&mut self, question: Question) -> Reply {
        let mut reply = Reply::default();
        match (question, &self.source) {
            (Question::Resolve { client, name }, Source::Containers(containers)) => {
                reply.addresses = containers.resolve(&name, client);
            }
            (Question::Judge(flows), _) => {
                // Reconcile first, so that the reply reflects the kernel's tables.
                self.check();
                let judge = |flow| self.rules.as_ref().map(|rules| rules.judge(flow)).unwrap_or_default();
                (reply.decisions, reply.doubt) = (flows.into_iter().map(judge).collect(), self.doubt.clone());
            }
            (Question::IfIsolated, Source::Containers(_)) => match self.cut_by_isolation() {
                Ok(cut) => reply = Reply::of_cut(cut, self.stations.are_filtered()),
                Err(error) => reply.doubt = Some(format!("its connections cannot be listed: {error}")),
            },
            _ => {
                reply.doubt = Some("overlayd runs there without -dns, so it knows no containers".to_owned());
            }
        }
        reply
    }

    /// Returns the existing flows to local containers that enabling `Isolate` would block.
    fn cut_by_isolation(&mut self) -> io::Result<BTreeSet<Flow>> {
        let Some(scope) = self.scope.clone() else { return Ok(BTreeSet::new()) };
        self.has_new_wiring = true;
        let (isolated, looked) = self.compile(&Scope { is_isolated: true, ..scope }, None);
        looked?;
        let entries = conntrack::list(|entry| entry.has_worked && !entry.is_translated)?;
        let flows = entries.iter().filter_map(flow_of);
        let is_host = |address| self.stations.of_host.contains(&address);
        let to_here = flows.filter(|it| self.stations.holder(it.server).is_some() && !is_host(it.client));
        let cut = to_here
            .filter(|it| !isolated.allows(*it) && self.rules.as_ref().is_none_or(|now| now.allows(*it)));
        Ok(cut.collect())
    }
}
