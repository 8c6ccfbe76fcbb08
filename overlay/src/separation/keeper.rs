//! Brings the kernel's tables in step with the rules, and answers from what the kernel has. Its calls block.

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
    /// Neither `-names` nor `-network-policy` is given.
    Nowhere,
    Containers(Box<Containers>),
    Pods(Arc<Watched>),
}

/// This host's part of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    pub vni: Vni,
    pub networks: Vec<Subnet>,
    /// One in each of them.
    pub own: Vec<Subnet>,
    /// How packets are wrapped, unless they are encrypted.
    pub tunnels: Vec<Wrapping>,
    pub is_isolated: bool,
}

/// The tables of one network.
pub(super) struct Tables {
    ports: KeptTable,
    connections: KeptTable,
    /// The generation of nftables in which they were last known to be right.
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

    /// Reads them back if anybody has changed nftables. Returns whether they are as written.
    fn verify(&mut self) -> bool {
        let now = self.connections.generation();
        let is_right =
            now.is_some() && self.verified == now || self.ports.verify() & self.connections.verify();
        self.verified = now.filter(|_| is_right);
        is_right
    }
}

pub(super) struct Keeper {
    pub(super) source: Source,
    scope: Option<Scope>,
    tables: Option<Tables>,
    /// Those in the kernel, if this process has written them.
    pub(super) rules: Option<Rules>,
    stations: Stations,
    /// Whether they are to be read again.
    pub(super) has_new_wiring: bool,
    /// What ran before there were any rules, by address and station. It stays open for as long as it is not known what it is.
    earlier: BTreeMap<IpAddr, u32>,
    pub(super) leftovers: Leftovers,
    /// Whether the rules were written before all was known. Any others stay while it is not.
    is_provisional: bool,
    has_tried_module: bool,
    /// Why the kernel may not do as the rules say.
    doubt: Option<String>,
    record: Record,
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

    /// Whether time alone will change the rules.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(&self.source, Source::Containers(it) if it.census.is_waiting())
    }

    /// Compares and repairs once.
    pub(super) fn check(&mut self) {
        let Some(scope) = self.scope.clone() else { return };
        self.doubt = None;
        let result = self.ensure(&scope).map_err(|error| {
            anyhow::anyhow!("applications are not separated as they should be, because nftables refuses the rules: {error}; run `modprobe nf_tables`")
        });
        if let Err(why) = &result {
            (self.doubt, self.rules) = (Some(why.to_string()), None);
        }
        let what = "the rules that separate applications";
        self.record.note(
            result,
            &format!("{what} were removed or changed: they are set again"),
            &format!("{what} are set"),
        );
    }

    fn ensure(&mut self, scope: &Scope) -> io::Result<Outcome> {
        let watched = if let Source::Pods(watched) = &self.source { Some(Arc::clone(watched)) } else { None };
        // Locked until the rules are made: the pods are forgotten with the last policy, and rules without them would close all.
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
                Some("overlayd keeps its earlier rules until it has read all that they depend on".to_owned());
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
            info!("separating applications, by the nftables tables {SEPARATION}{}", scope.vni);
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

        // The ports first, so that no address is allowed before it is tied to its own.
        let ports = tables.ports.write(tables::ports(&rules, &scope.networks, &self.stations));
        let has_written =
            tables.connections.write(tables::connections(&rules, &scope.networks, &scope.tunnels))?;
        let own_changes = u32::from(has_written) + u32::from(*ports.as_ref().unwrap_or(&false));
        tables.verified = tables.verified.map(|generation| generation.wrapping_add(own_changes));
        let forgeable = looked.and(ports.map(drop)).err().map(|error| {
            format!(
                "a container can get in by a neighbour's address, because addresses cannot be tied to the bridges' ports: {error}; that \
                 needs Linux 5.3 with CONFIG_NF_TABLES_BRIDGE"
            )
        });
        let unfiltered = self.filter_bridges(&rules);
        self.doubt = unfiltered
            .clone()
            .or((!is_complete).then(|| "overlayd has not read all that the rules depend on".to_owned()));
        self.gaps.set(forgeable.into_iter().chain(unfiltered));
        if is_complete {
            self.leftovers.delete_allowed(&rules);
        }
        (self.rules, self.is_provisional) = (Some(rules), !is_complete);
        Ok(if is_right { Outcome::Unchanged } else { Outcome::Repaired })
    }

    /// The rules as they should be now, and whether the stations could be read. Pods have no `cluster` while it is not complete.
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
                // A container gets its address without a word from the kernel, but before it is listed.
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

    /// Sees to it that packets between the containers of one bridge meet the rules. Says why they do not.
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
            Err(error) => format!("their bridge does not take nf_call_iptables: {error}"),
        };
        Some(format!("containers on one bridge are not separated from each other, because {why}"))
    }

    /// The packets that were refused at the receiver, and at the sender.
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
                // That reads the tables back.
                self.check();
                let judge = |flow| self.rules.as_ref().map(|rules| rules.judge(flow)).unwrap_or_default();
                (reply.decisions, reply.doubt) = (flows.into_iter().map(judge).collect(), self.doubt.clone());
            }
            (Question::IfIsolated, Source::Containers(_)) => match self.cut_by_isolation() {
                Ok(cut) => reply = Reply::of_cut(cut, self.stations.are_filtered()),
                Err(error) => reply.doubt = Some(format!("its connections cannot be listed: {error}")),
            },
            _ => {
                reply.doubt =
                    Some("overlayd runs there without -names, so it knows no containers".to_owned());
            }
        }
        reply
    }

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
