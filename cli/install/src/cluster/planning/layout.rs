//! Computes the desired layout of the cluster: which hosts stay, join or leave, and which of them run a store
//! member.
//!
//! The inputs are the current roster (the list of hosts in the store), the machines reached over SSH, and the
//! operator's request. This module performs no I/O.

use anyhow::{Context as _, Result, anyhow, bail};
use cli_common::hosts::{self, Entry, Host, LeavingHost, Roster};
use cli_protocol::cluster::{files, store_wire::StoreState};
use cli_ssh::finding::Finding;
use pki::identity::HostId;

use super::{
    address,
    change::{Change, NetworkOptions},
    credentials::{Credentials, TrustedCas},
    inspected::InspectedHost,
    logins,
    recognize::{Machine, Match, Relation, Survey, has_host_address, member_on},
    stores::StoreRequest,
    target::{Hosts, PerHost, Target},
};

/// The message for a host that the command cannot work on.
pub(crate) const NOT_IN_CLUSTER: &str =
    "it is not in the cluster, or its setup is incomplete: run `cli cluster up` first";

/// The host that `remove` or `replace` takes out of the cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Departure<'a> {
    pub(crate) name: &'a str,
    /// True for `replace`, where the operator declares the host dead.
    pub(crate) is_replaced: bool,
}

/// How the operator wants the hosts to change.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DesiredChange<'a> {
    /// Whether hosts and store members may be added.
    pub(crate) may_add: bool,
    pub(crate) departure: Option<Departure<'a>>,
    /// The hosts that `--store` names. Empty if the choice is left to the command.
    pub(crate) stores: &'a [String],
    /// The hosts that `--no-store` names.
    pub(crate) no_stores: &'a [String],
    /// The host that `--replace-member` names.
    pub(crate) replace_member: Option<&'a str>,
    /// The choice of `--open-ports` or `--no-open-ports`, if either was given.
    pub(crate) open_ports: Option<bool>,
    /// The requested network settings. Only `up` sets them.
    pub(crate) network: Option<&'a NetworkOptions>,
    /// Whether the command will stop the store. If so, the layout is computed as if the status were
    /// [`Status::Stopped`].
    pub(crate) stops_store: bool,
}

/// The state of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// No store exists: every host that should have a member was reached, and none has data.
    Missing,
    /// Some host has or may have data, but there is no quorum. The roster is uncertain, so no host joins or
    /// leaves.
    Stopped,
    /// The store has a quorum.
    Working,
}

/// The desired state of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) survey: Survey,
    pub(crate) status: Status,
    /// The store's state, which is empty if no member has responded.
    pub(crate) store: StoreState,
    pub(crate) roster: Roster,
    /// The roster's hosts that were reached, in the roster's order.
    pub(crate) targets: Vec<Target>,
    /// The hosts that leave and were reached.
    pub(crate) departures: Vec<Target>,
    /// Machines that have a member's data but are not in the roster. They are collected only while the store
    /// is stopped, because a quorum may need them.
    pub(crate) other_members: Vec<Target>,
    /// The host that this command removes.
    pub(crate) departing: Option<Entry>,
    pub(crate) findings: Vec<Finding>,
    /// The smallest path MTU between two hosts, if it is below the MTU of their interfaces.
    pub(crate) path_mtu: Option<u16>,
    pub(crate) change: Option<Change>,
}

impl Layout {
    /// Computes the layout. The ids of new hosts are derived from `seed`.
    ///
    /// # Errors
    /// Fails if a name on the command line matches no host, or several.
    pub(crate) fn new(survey: Survey, desired: DesiredChange<'_>, seed: &[u8]) -> Result<Self> {
        let roster = survey.current_roster();
        let mut matches = survey.recognize(&roster);
        let mut layout = Self {
            status: if desired.stops_store { Status::Stopped } else { status(&survey, &roster, &matches) },
            store: survey.store.clone().unwrap_or_default(),
            survey,
            roster,
            targets: Vec::new(),
            departures: Vec::new(),
            other_members: Vec::new(),
            departing: None,
            findings: Vec::new(),
            path_mtu: None,
            change: None,
        };

        layout.record_keys(&matches);
        if let Some(departure) = desired.departure {
            layout.depart(departure, &mut matches)?;
        }
        layout.findings.extend(logins::failures(&layout.survey, &layout.roster, &matches));
        if layout.status != Status::Stopped {
            layout.findings.extend(logins::outdated_inventory(&layout.survey, &layout.roster));
        }

        let existing_ids: Vec<HostId> = layout.roster.hosts.iter().map(|entry| entry.id).collect();
        let may_add = desired.may_add && layout.status != Status::Stopped;
        let mut newcomers = Vec::new();
        for matched in matches {
            layout.record_unlisted_member(&matched);
            match matched.host {
                Some(id) => layout.keep(id, matched, may_add, seed),
                None if matched.machine.is_named && may_add => newcomers.push(matched),
                None => layout.leave_out(matched, desired.may_add),
            }
        }
        layout.add(newcomers, seed);

        if may_add {
            let replaces_member = desired.departure.is_some_and(|departure| departure.is_replaced)
                && layout.departing.as_ref().is_some_and(|entry| entry.host.is_store);
            let mut heirs: Vec<HostId> = layout.targets.iter().map(|target| target.id).collect();
            heirs.retain(|id| layout.departing.is_some() && !existing_ids.contains(id));
            let request = StoreRequest {
                stores: desired.stores,
                no_stores: desired.no_stores,
                heirs: &heirs,
                replaces_member,
                is_new_cluster: layout.status == Status::Missing,
            };
            request.apply(&mut layout.roster, &mut layout.targets)?;

            let choices = &mut layout.roster.choices;
            choices.opens_ports = desired.open_ports.unwrap_or(choices.opens_ports);
            if let Some(name) = desired.replace_member {
                let target = layout
                    .targets
                    .iter_mut()
                    .find(|target| target.host.is_store && target.host.is_called(name));
                let unknown = || format!("--replace-member {name}: no store host of that name was reached");
                target.with_context(unknown)?.may_replace_member = true;
            }
        }

        layout.randomize_sole_member_id(seed);
        layout.finish();
        Ok(layout)
    }

    pub(crate) fn trusted(&self) -> &TrustedCas {
        &self.survey.trusted
    }

    pub(crate) fn machines(&self) -> Vec<(&Host, &InspectedHost)> {
        self.targets.iter().map(|target| (&target.host, &target.machine)).collect()
    }

    pub(crate) fn target(&self, id: HostId) -> Option<&Target> {
        self.targets.iter().find(|target| target.id == id)
    }

    /// Returns the targets that satisfy `is_chosen`.
    pub(crate) fn hosts(&self, is_chosen: impl Fn(&Target) -> bool) -> Hosts {
        self.targets.iter().filter(|target| is_chosen(target)).map(|target| target.id).collect()
    }

    /// Returns the targets for which `work` returns something, each with that value.
    pub(crate) fn per_host<T>(&self, mut work: impl FnMut(&Target) -> Option<T>) -> PerHost<T> {
        self.targets.iter().filter_map(|target| Some((target.id, work(target)?))).collect()
    }

    /// Returns the config that an existing network will have after this command.
    pub(crate) fn planned_config(&self) -> Option<&String> {
        self.change.as_ref().map(|change| &change.wanted).or(self.store.network.as_ref())
    }

    /// Whether this host, or another machine at its address, was reached.
    pub(crate) fn is_reached(&self, host: &Host) -> bool {
        self.targets.iter().any(|target| target.host.reached_at() == host.reached_at())
            || self.survey.machines.iter().any(|machine| has_host_address(&machine.inspected, host))
    }

    /// Whether the store has this roster already.
    pub(crate) fn is_recorded(&self) -> bool {
        self.survey.roster.as_ref() == Some(&self.roster)
    }

    /// Returns whether the store has ever had a quorum.
    pub(crate) fn has_had_quorum(&self) -> bool {
        self.survey.roster.is_some() || !self.survey.host_lists().is_empty()
    }

    /// Returns the hosts for `weft.hosts`, each with the SSH destination that works from this machine.
    pub(crate) fn inventory(&self) -> Vec<Host> {
        let local = |entry: &Entry| {
            let reached = self.target(entry.id).map(|target| &target.machine.ssh);
            let line = self.survey.listed.iter().find(|line| line.reached_at() == entry.host.reached_at());
            let ssh = reached.or(line.map(|line| &line.ssh)).filter(|ssh| hosts::is_destination(ssh));
            Host { ssh: ssh.unwrap_or(&entry.host.ssh).clone(), ..entry.host.clone() }
        };
        self.roster.hosts.iter().map(local).collect()
    }

    fn record_keys(&mut self, matches: &[Match]) {
        for Match { machine, host, .. } in
            matches.iter().filter(|matched| matched.relation == Relation::Known)
        {
            if let Some(entry) = host.and_then(|id| self.roster.entry_mut(id)) {
                entry.keys.extend(machine.credentials.keys());
                entry.has_unknown_keys = false;
            }
        }
    }

    /// Moves a host from the roster's `hosts` to its `leaving`.
    fn depart(
        &mut self,
        Departure { name, is_replaced }: Departure<'_>,
        matches: &mut Vec<Match>,
    ) -> Result<()> {
        let machine_of = |id| matches.iter().position(|matched: &Match| matched.host == Some(id));
        let has_hostname = |entry: &Entry| {
            machine_of(entry.id).is_some_and(|index| matches[index].machine.inspected.facts.name == name)
        };
        let is_called = |entry: &&Entry| {
            // The new host may have the name already.
            let is_new =
                machine_of(entry.id).is_some_and(|index| is_replaced && matches[index].machine.is_named);
            entry.host.is_called(name) || (has_hostname(entry) && !is_new)
        };

        let mut entry = match self.roster.hosts.iter().filter(is_called).collect::<Vec<_>>()[..] {
            [entry] => entry.clone(),
            [] => {
                // An interrupted run may have removed the host already. The rest of its work is still to be
                // done.
                let is_leaving = self.roster.leaving.iter().any(|leaver| leaver.entry.host.is_called(name));
                let named = || matches.iter().filter(|matched| matched.machine.is_named);
                let is_in_place = is_replaced && named().all(|matched| matched.host.is_some());
                // If the store is down or no host was reached, report the failed logins instead of an unknown
                // name.
                let is_unknown = self.status == Status::Stopped || self.survey.machines.is_empty();
                return if is_leaving || is_in_place || is_unknown {
                    Ok(())
                } else {
                    Err(anyhow!(hosts::unknown(name, &self.roster.list())))
                };
            }
            [first, second, ..] => {
                let [first, second] = [first, second].map(|entry| entry.host.reached_at());
                bail!("two hosts are or were called {name}: name {first} or {second} instead");
            }
        };

        let index = machine_of(entry.id);
        let is_in_place = |matched: &Match| {
            matched.machine.is_named && has_host_address(&matched.machine.inspected, &entry.host)
        };
        if is_replaced && index.is_some_and(|index| is_in_place(&matches[index])) {
            return Ok(());
        }

        if has_hostname(&entry) && hosts::is_name(name) {
            name.clone_into(&mut entry.host.name);
        }
        if let Some(index) = index {
            let Match { machine, relation, .. } = &matches[index];
            let is_unfinished =
                *relation == Relation::Blank && machine.inspected.file(files::HOSTS).is_some();
            if *relation == Relation::Known || is_unfinished {
                let matched = matches.remove(index);
                self.departures.push(target(&entry, matched.machine));
            } else {
                matches[index].host = None;
            }
        }

        self.roster.hosts.retain(|other| other.id != entry.id);
        self.retire(entry.clone());
        self.departing = Some(entry);
        Ok(())
    }

    /// Marks this host's member for removal, and its certificates for revocation.
    fn retire(&mut self, entry: Entry) {
        let member = self.store.member_at(&files::peer_url(entry.host.reached_at())).map(|member| member.id);
        self.roster.leaving.push(LeavingHost { entry, member });
    }

    fn record_unlisted_member(&mut self, Match { machine, relation, .. }: &Match) {
        let InspectedHost { ssh, facts, .. } = &machine.inspected;
        let may_be_member =
            matches!(relation, Relation::Removed | Relation::Unlisted) && machine.belongs_to_cluster;
        if self.status == Status::Stopped
            && may_be_member
            && let Some(address) = machine.member_address()
        {
            let host = Host { is_store: true, ssh: ssh.clone(), ..Host::new(&facts.name, address) };
            self.other_members.push(target(&Entry::new(host, b"other"), machine.clone()));
        }
    }

    /// Plans for a machine that matches a host of the roster.
    fn keep(&mut self, id: HostId, Match { mut machine, relation, .. }: Match, may_add: bool, seed: &[u8]) {
        let Some(at) = self.roster.hosts.iter().position(|entry| entry.id == id) else { return };
        let entry = self.roster.hosts[at].clone();
        // A member that has lost its certificates is still the member.
        let is_same =
            relation == Relation::Known || (relation == Relation::Blank && machine.inspected.has_data());
        if !is_same && !may_add {
            let name = &entry.host.name;
            self.findings.push(if self.status == Status::Stopped {
                Finding::warning("login", name, "it has no valid keys, and can join when the store works")
            } else {
                Finding::problem("login", name, NOT_IN_CLUSTER)
            });
            return;
        }

        let member = self.store.member_at(&files::peer_url(entry.host.reached_at()));
        let member = member
            .filter(|member| !self.roster.leaving.iter().any(|leaver| leaver.member == Some(member.id)));
        let is_member = member.is_some();
        let has_started = member.is_some_and(|member| !member.name.is_empty());
        let was_installed = !entry.keys.is_empty()
            || entry.has_unknown_keys
            || has_started
            || machine.credentials.belong_to(&entry);
        let is_reinstalled = !is_same && self.status == Status::Working && was_installed;
        if is_reinstalled {
            self.roster.hosts[at] = Entry::new(entry.host.clone(), seed);
            // The host has a new ID, to which the operator's choice carries over.
            let stays_without_member = self.roster.choices.without_member.remove(&entry.id);
            if stays_without_member {
                self.roster.choices.without_member.insert(self.roster.hosts[at].id);
            }
            self.retire(entry);
        }

        if !is_same {
            self.forget(&mut machine, relation);
        }

        let name = &machine.inspected.facts.name;
        let is_free = hosts::is_name(name) && self.roster.hosts.iter().all(|other| other.host.name != *name);
        let entry = &mut self.roster.hosts[at];
        let mut renamed_from = None;
        if is_free {
            renamed_from = Some(entry.host.name.clone());
            entry.host.name.clone_from(name);
        }
        if is_member {
            entry.host.is_store = true;
        }
        if machine.is_named {
            entry.host.ssh.clone_from(&machine.inspected.ssh);
        }
        self.targets.push(Target { renamed_from, is_reinstalled, ..target(entry, machine) });
    }

    /// Treats a machine as new, although it has files from a cluster that it used to belong to.
    fn forget(&mut self, machine: &mut Machine, relation: Relation) {
        if relation == Relation::Foreign {
            let text = "it is in another cluster: remove it there first, with `cli cluster remove`. If that \
                cluster is gone, add --ignore taken";
            self.findings.push(Finding::problem("taken", &machine.inspected.facts.name, text));
        }
        if relation != Relation::Blank {
            machine.inspected.forget_cluster();
            machine.credentials = Credentials::default();
        }
    }

    /// Returns whether the machine's overlayd uses this cluster's store, or has no endpoints yet. The CA
    /// alone does not show this, because clusters may share one.
    fn is_client(&self, machine: &Machine) -> bool {
        let settings = machine.inspected.file(files::OVERLAYD_ENV);
        let ours = files::client_urls(&self.roster.list());
        let urls = settings.and_then(|text| files::variable(text, files::ENDPOINTS));
        urls.is_none_or(|urls| urls.split(',').any(|url| ours.iter().any(|our| our == url)))
    }

    /// Plans for a machine that matches no host and does not join.
    fn leave_out(&mut self, Match { machine, relation, .. }: Match, is_up: bool) {
        let leaver = self.roster.leaving.iter().find(|leaver| machine.credentials.belong_to(&leaver.entry));
        // After a restore of another cluster's backup, its hosts are listed as leaving. They must go on
        // working in their own cluster.
        let is_ours = machine.belongs_to_cluster && self.is_client(&machine);
        if relation == Relation::Removed
            && is_ours
            && let Some(leaver) = leaver
        {
            self.departures.push(target(&leaver.entry, machine));
        } else if machine.is_named && !is_up {
            self.findings.push(Finding::problem("login", &machine.inspected.facts.name, NOT_IN_CLUSTER));
        }
    }

    /// Chooses the addresses, and gives each new machine an entry.
    fn add(&mut self, newcomers: Vec<Match>, seed: &[u8]) {
        let mut listed = self.roster.list();
        let mut machines: Vec<InspectedHost> =
            self.targets.iter().map(|target| target.machine.clone()).collect();
        for (machine, target) in machines.iter_mut().zip(&self.targets) {
            machine.facts.name.clone_from(&target.host.name);
        }

        for Match { machine: Machine { inspected, .. }, .. } in &newcomers {
            let name = &inspected.facts.name;
            if let Some(other) = self.roster.hosts.iter().find(|entry| entry.host.name == *name) {
                let text = format!(
                    "the cluster has a host called {name}, at {}. If that one is lost: cli cluster replace \
                     {name} {}. Otherwise give this one another name: hostnamectl set-hostname NAME",
                    other.host.reached_at(),
                    inspected.ssh
                );
                // If both were reached, the check for clones reports it.
                let is_reported =
                    self.target(other.id).is_some_and(|other| other.machine.facts.name == *name);
                if !is_reported {
                    self.findings.push(Finding::problem("clones", &inspected.ssh, text));
                }
                return;
            }

            // A line in `weft.hosts` lets the operator choose the address.
            let line = self
                .survey
                .listed
                .iter()
                .find(|line| line.ssh == inspected.ssh && has_host_address(inspected, line));
            match line {
                Some(line) => listed.push(Host { name: name.clone(), ..line.clone() }),
                None => listed.extend(address::behind_nat(inspected, &listed)),
            }
            machines.push(inspected.clone());
        }

        let addresses = match address::choose(&listed, &machines) {
            Ok(addresses) => addresses,
            Err(finding) => {
                self.findings.push(finding);
                return;
            }
        };
        let addresses = addresses.into_iter().skip(self.targets.len());
        for (newcomer, (address, public)) in newcomers.into_iter().zip(addresses) {
            let InspectedHost { ssh, facts, .. } = &newcomer.machine.inspected;
            let site = listed.iter().find(|line| line.name == facts.name).and_then(|line| line.site.clone());
            let host =
                Host { name: facts.name.clone(), address, public, site, is_store: false, ssh: ssh.clone() };
            self.admit(host, newcomer, seed);
        }
    }

    /// Adds a joining machine to the roster. It keeps its identity if it already belongs to this cluster, and
    /// otherwise starts afresh.
    fn admit(&mut self, host: Host, Match { mut machine, mut relation, .. }: Match, seed: &[u8]) {
        let id = machine.credentials.id();
        let keys = machine.credentials.keys();
        let member = member_on(&machine.inspected, Some(&host), &self.store).map(|member| member.id);
        let mut entry =
            if self.status == Status::Missing { Entry::founding(host) } else { Entry::new(host, seed) };

        if relation == Relation::Unlisted {
            // Such a host was set up by `pack`, or added after the backup that the store was restored from.
            let is_worker = id.is_some() && self.is_client(&machine) && !machine.inspected.has_data();
            if self.status == Status::Missing || member.is_some() || is_worker {
                entry.id = id.unwrap_or(entry.id);
                entry.keys = keys;
                entry.host.is_store = member.is_some();
                self.targets.push(target(&entry, machine));
                self.roster.hosts.push(entry);
                return;
            }
            // If the machine has a host id, it is in another cluster that shares the CA. Otherwise, release
            // 0.1.0 may have removed it.
            relation = if id.is_some() { Relation::Foreign } else { Relation::Removed };
        }

        let is_leaving =
            self.roster.leaving.iter().any(|leaver| machine.credentials.belong_to(&leaver.entry));
        let is_revoked =
            machine.credentials.revocations().any(|revocation| self.store.has_revoked(&revocation));
        if relation == Relation::Removed && !is_leaving && (!is_revoked || member.is_some()) {
            let earlier = Entry::new(entry.host.clone(), &[seed, b"earlier"].concat());
            self.retire(Entry { id: id.unwrap_or(earlier.id), keys, ..earlier });
        }

        self.forget(&mut machine, relation);
        self.targets.push(target(&entry, machine));
        self.roster.hosts.push(entry);
    }

    /// Gives the host of a sole initial member a random id, which no backup can have revoked. Several initial
    /// members keep the ids derived from their addresses, because an admin must be able to compute those
    /// without reaching all of them.
    fn randomize_sole_member_id(&mut self, seed: &[u8]) {
        if self.status != Status::Missing {
            return;
        }

        let mut initial_members: Vec<_> =
            self.roster.hosts.iter_mut().filter(|entry| entry.host.is_store).collect();
        let [entry] = initial_members.as_mut_slice() else { return };
        let Some(target) = self.targets.iter_mut().find(|target| target.id == entry.id) else { return };
        if target.credentials.is_empty() {
            entry.id = Entry::new(entry.host.clone(), seed).id;
            target.id = entry.id;
        }
    }

    /// Sorts the targets in roster order, and copies the final roster entries into them.
    fn finish(&mut self) {
        let roster = &self.roster;
        self.targets.sort_by_key(|target| roster.hosts.iter().position(|entry| entry.id == target.id));
        for target in &mut self.targets {
            if let Some(entry) = roster.entry(target.id) {
                target.host = entry.host.clone();
            }
        }
    }
}

fn target(entry: &Entry, Machine { inspected, credentials, .. }: Machine) -> Target {
    Target::new(entry, inspected, credentials)
}

fn status(survey: &Survey, roster: &Roster, matches: &[Match]) -> Status {
    if survey.has_quorum() {
        return Status::Working;
    }

    let ours = matches.iter().filter(|matched| {
        let is_blank_host = matched.host.is_some() && matched.relation == Relation::Blank;
        matched.machine.belongs_to_cluster || is_blank_host
    });
    let has_data = ours
        .map(|matched| &matched.machine.inspected)
        .any(|inspected| inspected.has_data() || inspected.runs("store"));

    // An unreachable member may have the only copy of the data.
    let mut members = roster.list().into_iter().chain(survey.host_lists().into_iter().flatten());
    let is_unseen = |host: Host| {
        host.is_store && !survey.machines.iter().any(|machine| has_host_address(&machine.inspected, &host))
    };

    // An unreachable host may also belong to a cluster of which the others have no files left.
    let is_unknown = survey.trusted.pem.is_empty()
        && survey.listed.iter().any(|host| survey.failures.contains_key(&host.ssh));
    if has_data || is_unknown || members.any(is_unseen) { Status::Stopped } else { Status::Missing }
}
