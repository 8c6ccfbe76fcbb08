//! Compares each host with its desired state, and lists the [`Step`]s that remove the differences. This
//! module performs no I/O.

use cli_common::hosts::{self, Host};
use cli_protocol::cluster::{dockerd, dockerd::Setup, files, store_wire::Member};
use cli_ssh::finding::Finding;
use overlay_api::{config::network::NetworkConfig, wire::env::SubnetFile};
use overlay_types::{Family, Subnet};

use super::{
    access,
    change::NetworkOptions,
    checks, cluster_checks,
    discovery::{self, Discovery},
    dns::{self, Scope},
    docker, encryption, firewall,
    inspected::InspectedHost,
    layout::{Layout, Status},
    maintenance::{self, MaintenanceOptions},
    moves, network,
    recognize::{Machine, member_on},
    step::{Certificates, MemberSettings, OverlaySettings, OverlayStart, Plan, RuntimeSetup, Step},
    target::{Hosts, PerHost, Target},
    tunnel,
};

/// Features that hosts get by default, although the cluster works without them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OptionalFeatures<'a> {
    pub(crate) backups: bool,
    /// The choice of `--metrics` or `--no-metrics`, if either was given.
    pub(crate) metrics: Option<bool>,
    /// The choice of `--discovery` or `--no-discovery`, if either was given.
    pub(crate) discovery: Option<&'a Discovery>,
    /// Whether worker hosts (hosts without a store member) get restricted certificates.
    pub(crate) restrict_workers: bool,
    /// The hosts on which DNS is set up.
    pub(crate) scope: Scope,
    /// Whether existing hosts get these features too. If not, only joining hosts do, because an admin may
    /// have declined them for the others.
    pub(crate) include_existing_hosts: bool,
}

/// What the operator has asked for, apart from the hosts and their roles.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wishes<'a> {
    pub(crate) features: OptionalFeatures<'a>,
    pub(crate) network: &'a NetworkOptions,
    /// Whether containers may be stopped for a change without which they still work.
    pub(crate) may_stop_containers: bool,
}

/// Returns the plan, unless no network can be chosen for the containers. Adds the reason for that, and the
/// warnings about work that is left out, to `findings`.
pub(crate) fn plan(layout: &Layout, wishes: Wishes<'_>, findings: &mut Vec<Finding>) -> Option<Plan> {
    let features = wishes.features;
    let planner = Planner { layout, wishes, inherited: discovery::of_cluster(&layout.targets) };

    findings.extend(dns::postponed(&layout.machines(), features.scope));
    if features.restrict_workers {
        findings.extend(access::unrestricted_workers(layout));
    }
    if matches!(features.discovery, Some(Discovery::On(_))) && layout.status != Status::Stopped {
        findings.extend(
            layout.targets.iter().filter_map(|target| discovery::check(target, &planner.dns(target))),
        );
    }
    let network = match ipv4_network(layout, wishes.network) {
        Ok(network) => network,
        Err(finding) => {
            findings.push(finding);
            wishes.network.network?
        }
    };

    Some(if layout.roster.hosts.is_empty() {
        Plan { steps: vec![Step::TearDown], ..Plan::default() }
    } else if layout.status == Status::Stopped {
        Plan { steps: restart_store(layout), ..Plan::default() }
    } else {
        planner.plan(network, findings)
    })
}

/// Returns the cluster's existing IPv4 container network, or chooses a new one.
fn ipv4_network(layout: &Layout, requested: &NetworkOptions) -> Result<Subnet, Finding> {
    let stored = layout.store.network.as_deref().and_then(|config| NetworkConfig::parse(config).ok());
    let used = layout.targets.iter().find_map(|target| {
        SubnetFile::parse(target.machine.file(files::SUBNET_ENV)?).network(Family::V4).parse()
    });
    let existing = stored.map(|config| config.network).or(used);
    existing.map_or_else(|| checks::network(&layout.machines(), requested.network), Ok)
}

/// Returns the steps while the store has no quorum. Only existing members are started, because new ones could
/// form a second, empty store.
fn restart_store(layout: &Layout) -> Vec<Step> {
    let initial_members_of = |inspected: &InspectedHost| {
        let machine = layout.survey.machines.iter().find(|machine| machine.inspected.ssh == inspected.ssh);
        machine.map_or_default(Machine::initial_members)
    };
    // All initial members get their settings before the first one starts, so an interrupted bootstrap can
    // resume if most of them agree.
    let may_bootstrap = |machine: &InspectedHost| {
        let initial_members = initial_members_of(machine);
        let agreeing = layout.hosts(|other| initial_members_of(&other.machine) == initial_members).len();
        !layout.has_had_quorum() && !initial_members.is_empty() && 2 * agreeing > initial_members.len()
    };
    let members = layout.hosts(|Target { machine, .. }| {
        machine.has_data() || !machine.runs("store") && may_bootstrap(machine)
    });

    // A member that is not in the roster is only started. If it has been removed, it stops again by itself.
    let is_host = |target: &Target| members.contains(&target.id) && layout.roster.entry(target.id).is_some();
    let install = layout.hosts(|target| is_host(target) && target.machine.needs_binaries());
    let certificates = layout.per_host(|target| {
        if is_host(target) { Certificates::named(missing_certificates(target)) } else { None }
    });
    let stopped = layout.hosts(|target| members.contains(&target.id) && !target.machine.runs("store"));
    vec![
        Step::Install(install),
        Step::IssueCertificates(certificates),
        Step::RestartStore { members, stopped },
    ]
}

/// Plans for a store that has a quorum, or does not exist yet.
struct Planner<'a> {
    layout: &'a Layout,
    wishes: Wishes<'a>,
    /// The setting of the discovery API for the hosts that have none.
    inherited: Option<Discovery>,
}

impl Planner<'_> {
    fn plan(&self, network: Subnet, findings: &mut Vec<Finding>) -> Plan {
        let layout = self.layout;
        let new_metrics = layout.hosts(|target| self.maintenance(target).enables_metrics);
        let scraped = layout
            .hosts(|target| self.wishes.features.metrics == Some(true) || new_metrics.contains(&target.id));
        let firewall::Changes { added, stale, warnings } =
            firewall::plan(layout, &self.networks(network), &scraped);
        findings.extend(warnings);

        let mut steps = vec![Step::OpenPorts(added)];
        self.add_store_steps(&mut steps);
        let runtimes = layout.per_host(|target| self.runtimes(target, findings));
        self.add_network_steps(&mut steps, network, runtimes);

        let restarted = layout.per_host(|target| {
            let settings = self.member_settings(target);
            (self.is_member(target) && !settings.variables.is_empty()).then_some(settings)
        });
        steps.extend([
            Step::RestartMembers(restarted),
            Step::StartBackups(layout.hosts(|target| self.maintenance(target).backups)),
            Step::RemoveRules(stale),
        ]);

        let mut plan = Plan { steps, new_metrics };
        if !cluster_checks::unhealthy_members(layout, &plan.started_members()).is_empty() {
            plan.steps.push(Step::WaitForMembers);
        }
        let revoked = layout.hosts(|target| self.revokes_old_keys(target));
        plan.steps.extend([Step::VerifyRemovals, Step::RevokeOldKeys(revoked), Step::TestPaths]);
        plan
    }

    /// Adds the steps that give the hosts their binaries, certificates, settings and members.
    fn add_store_steps(&self, steps: &mut Vec<Step>) {
        let layout = self.layout;
        let stale = layout.hosts(|target| target.machine.has_stale_files);
        let install = layout.hosts(|target| target.machine.needs_binaries());
        let mut certificates = layout.per_host(|target| self.certificates(target));
        let mut stopped = layout
            .hosts(|target| target.host.is_store && self.is_member(target) && !target.machine.runs("store"));
        let mut new = layout.per_host(|target| {
            (target.host.is_store && !self.is_member(target)).then(|| self.member_settings(target))
        });

        if layout.status == Status::Missing {
            // Worker hosts get their certificates only after they are recorded in the roster.
            let of_members = certificates.extract_if(.., |id, _| new.contains_key(id)).collect();
            steps.extend([
                Step::CreateCluster,
                Step::WriteInventory,
                Step::MoveAside(stale),
                Step::MarkUnencrypted(layout.roster.choices.declines_encryption),
                Step::Install(install),
                Step::IssueCertificates(of_members),
                Step::BootstrapStore(std::mem::take(&mut new)),
                Step::RecordRoster,
            ]);
        } else {
            // Record the roster first, so that any admin's next command can finish this change.
            steps.extend([Step::RecordRoster, Step::WriteInventory]);
            // Start stopped members first: a member can be removed only if the others form a quorum.
            let can_start = stopped.iter().all(|id| !install.contains(id) && !certificates.contains_key(id));
            if !layout.roster.leaving.is_empty() && !stopped.is_empty() && can_start {
                steps.push(Step::StartMembers(std::mem::take(&mut stopped)));
            }
            steps.extend([Step::RemoveHosts, Step::MoveAside(stale), Step::Install(install)]);
        }

        steps.extend([
            Step::IssueCertificates(certificates),
            Step::MarkUnencrypted(false),
            Step::RecordKeys,
            Step::WriteSettings(layout.per_host(|target| self.overlay_settings(target))),
            Step::AddMembers { stopped, new },
        ]);
    }

    /// Adds the steps that write or change the network config, and connect the hosts and their container
    /// runtimes to that network.
    fn add_network_steps(&self, steps: &mut Vec<Step>, network: Subnet, runtimes: PerHost<RuntimeSetup>) {
        let layout = self.layout;
        let config = if let Some(config) = layout.planned_config() {
            config.clone()
        } else {
            let options = encryption::implied_options(layout, self.wishes.network);
            let config = options.new_config(network, layout.path_mtu).unwrap_or_default();
            steps.push(Step::CreateNetwork { options, network });
            config
        };

        let joining = layout.hosts(|target| {
            target.is_outside_overlay(runtimes.get(&target.id).is_some_and(|setup| setup.docker.restart))
        });
        let untested = network::untested_direct_hosts(layout, &config, &joining);
        if (1..layout.targets.len()).contains(&untested.len()) {
            steps.push(Step::FindFaultyPaths);
        }

        let overlay = OverlayStart { hosts: layout.hosts(|target| self.restarts_overlayd(target)), network };
        let begin_test = (!untested.is_empty()).then_some(Step::BeginDirectRoutingTest);
        let retire = Step::RetireMembers(self.retired_members());
        if layout.change.is_some() {
            // The store has room for one rollback point, so the change must end before the test begins.
            steps.push(Step::ChangeNetwork { overlay, runtimes, joining });
            steps.extend(begin_test);
            steps.push(retire);
        } else {
            steps.extend(begin_test);
            steps.extend([Step::StartOverlay(overlay), retire, Step::ConfigureRuntimes(runtimes)]);
        }

        if !untested.is_empty() {
            let is_requested = self.wishes.network.direct_routing == Some(true);
            steps.push(Step::FinishDirectRoutingTest { joining: untested, is_requested });
        }
    }

    /// Returns the container networks: `ipv4`, followed by the stored or requested IPv6 network.
    fn networks(&self, ipv4: Subnet) -> Vec<Subnet> {
        let config = self.layout.store.network.as_deref();
        let stored = config.and_then(|config| NetworkConfig::parse(config).ok()?.ipv6);
        [ipv4].into_iter().chain(stored.map(|(network, _)| network).or(self.wishes.network.ipv6)).collect()
    }

    fn gets_features(&self, Target { machine, .. }: &Target) -> bool {
        // A host whose setup is unfinished has an empty host list, and counts as joining.
        self.wishes.features.include_existing_hosts
            || hosts::parse_lenient(machine.facts.weft.file(files::HOSTS)).is_empty()
    }

    /// Returns whether the host gets a new key with a worker certificate.
    fn restricts(&self, target: &Target) -> bool {
        let may_get_new_key = self.gets_features(target) || !target.credentials.has("overlay");
        self.wishes.features.restrict_workers
            && access::is_overprivileged(self.layout, target)
            && may_get_new_key
    }

    fn certificates(&self, target: &Target) -> Option<Certificates> {
        if self.restricts(target) {
            return Some(Certificates { names: vec!["overlay"], restricts: true });
        }
        Certificates::named(missing_certificates(target))
    }

    fn revokes_old_keys(&self, target: &Target) -> bool {
        let keys = self.layout.roster.entry(target.id).map_or_default(|entry| entry.keys.clone());
        let has_old_keys = if self.restricts(target) {
            !keys.is_empty()
        } else {
            target.credentials.is_restricted() && !keys.is_subset(&target.credentials.keys())
        };
        has_old_keys && !target.host.is_store
    }

    /// Returns the store's member at this host, unless it belongs to a host that leaves.
    fn member(&self, Target { host, machine, .. }: &Target) -> Option<&Member> {
        let Layout { roster, store, .. } = self.layout;
        let is_leaving = |id| roster.leaving.iter().any(|leaver| leaver.member == Some(id));
        member_on(machine, Some(host), store).filter(|member| !is_leaving(member.id))
    }

    /// Returns whether the host has a member that can stay.
    fn is_member(&self, target: &Target) -> bool {
        let machine = &target.machine;
        match self.member(target) {
            Some(member) if target.may_replace_member => member.is_serving,
            Some(member) if member.is_serving => true,
            // A member without a name has never started, so data on its host may be an earlier member's.
            Some(member) => machine.has_data() && (machine.runs("store") || !member.name.is_empty()),
            None => false,
        }
    }

    fn retired_members(&self) -> Hosts {
        self.layout.hosts(|target| {
            self.layout.status == Status::Working
                && !target.host.is_store
                && target.credentials.has("server")
                && (self.member(target).is_none() || target.gives_up_member)
        })
    }

    fn dns(&self, target: &Target) -> dns::Work {
        let scope = self.wishes.features.scope;
        let scope =
            if self.gets_features(target) { scope } else { scope.without_new_features(&target.machine) };
        dns::Work::new(&target.machine, scope)
    }

    fn maintenance(&self, target: &Target) -> maintenance::Work {
        let OptionalFeatures { backups, metrics, include_existing_hosts, .. } = self.wishes.features;
        let Target { host, machine, .. } = target;
        let is_member = self.is_member(target);

        let joins_overlay = !machine.runs("overlayd") && machine.file(files::SUBNET_ENV).is_none();
        let joins_store = host.is_store && !is_member;
        let inherits_metrics = (joins_overlay || joins_store)
            && self.layout.targets.iter().any(|other| maintenance::has_metrics(&other.machine));
        let options = MaintenanceOptions {
            backups: backups && (self.gets_features(target) || !is_member),
            // Enabling compaction restarts the member, which could lose quorum unless all are healthy.
            compaction: include_existing_hosts
                && is_member
                && self.layout.store.members.iter().all(|member| member.is_serving),
            metrics: if metrics.is_none() && inherits_metrics { Some(true) } else { metrics },
        };
        maintenance::Work::new(host, machine, options)
    }

    fn member_settings(&self, target: &Target) -> MemberSettings {
        let maintenance::Work { store: mut variables, enables_metrics, .. } = self.maintenance(target);
        if target.host.is_store
            && moves::has_extra_peer_urls(&target.machine)
            && moves::are_recorded(self.layout)
        {
            variables.push((files::EXTRA_PEER_URLS, String::new()));
        }
        MemberSettings { variables, enables_metrics }
    }

    /// Returns the host's settings, if they or its copy of the list of hosts must be written.
    fn overlay_settings(&self, target: &Target) -> Option<OverlaySettings> {
        let Target { host, machine, .. } = target;
        let all = self.layout.roster.list();
        let dns = self.dns(target);
        let inherited = if self.gets_features(target) { self.inherited.as_ref() } else { None };
        let discovery = discovery::work(machine, &dns, self.wishes.features.discovery, inherited);
        let maintenance::Work { overlayd: metrics, enables_metrics, .. } = self.maintenance(target);

        let needs_restart = lacks_endpoints(target, &all)
            || lacks_cni(machine)
            || lacks_reservation(machine)
            || dns.serve
            || discovery.is_some()
            || !metrics.is_empty()
            || tunnel::needs_update(host, &machine.facts);
        let crl = newest_crl(self.layout.targets.iter().map(|target| &target.machine));
        let has_old_lists =
            machine.file(files::HOSTS) != Some(&hosts::print(&all)) || machine.file(files::CRL) != crl;

        let settings = OverlaySettings {
            prefix: self.layout.roster.choices.network_prefix.clone(),
            dns: dns.variable(machine),
            discovery,
            metrics,
            enables_metrics,
            needs_restart,
        };
        (needs_restart || has_old_lists).then_some(settings)
    }

    fn restarts_overlayd(&self, target: &Target) -> bool {
        let in_use = network::in_use(&target.machine);
        !target.machine.runs("overlayd")
            || self.overlay_settings(target).is_some_and(|settings| settings.needs_restart)
            || self.restricts(target)
            || self.revokes_old_keys(target)
            || self.layout.change.as_ref().is_some_and(|change| in_use != Some(change.wanted.as_str()))
    }

    fn runtimes(&self, target: &Target, findings: &mut Vec<Finding>) -> Option<RuntimeSetup> {
        let dns = self.dns(target);
        let mut docker = docker::Work::new(&target.machine, dns.settings);
        if self.wishes.features.include_existing_hosts && self.layout.status == Status::Working {
            findings.extend(self.follow_network(target, &mut docker));
        }
        (docker != docker::Work::default() || dns.is_pending()).then_some(RuntimeSetup { docker, dns })
    }

    /// Adds a restart to `work` if Docker's MTU or address families differ, or are about to differ, from the
    /// network's. Containers still work with an old MTU, so they are stopped for it only on request. Returns
    /// a warning if the restart is left out.
    fn follow_network(
        &self,
        Target { host, machine, .. }: &Target,
        work: &mut docker::Work,
    ) -> Option<Finding> {
        let docker = machine.facts.docker.as_ref().filter(|docker| docker.is_running && !work.restart)?;
        let subnet_env = machine.facts.weft.file(files::SUBNET_ENV);
        let wants_ipv6 = self.wishes.network.ipv6.is_some();

        let change = self.layout.change.as_ref().filter(|change| change.affects_containers);
        let has_old_config = change.is_some_and(|change| {
            change.wanted != change.stored || network::in_use(machine) != self.layout.store.network.as_deref()
        });
        let lacks_ipv6 = !docker.has_ipv6 && (wants_ipv6 || SubnetFile::parse(subnet_env).has_ipv6());
        let needs_restart = has_old_config || lacks_ipv6 || dockerd::has_stale_mtu(docker, subnet_env);
        if !needs_restart || !matches!(Setup::determine(docker, subnet_env), Setup::DropIns(_)) {
            return None;
        }

        if self.wishes.may_stop_containers || docker.containers.is_empty() || (lacks_ipv6 && wants_ipv6) {
            work.add_restart(docker, subnet_env);
            return None;
        }
        let effect = if lacks_ipv6 { "get IPv6" } else { "work with their old MTU, and get the new one" };
        let text = format!(
            "its containers {effect} when Docker restarts, which stops them: cli cluster up --restart-docker"
        );
        Some(Finding::warning("docker", &host.name, text))
    }
}

fn missing_certificates(Target { id, host, machine, credentials, .. }: &Target) -> Vec<&'static str> {
    let is_missing =
        |name: &&str| !credentials.is_reusable(name, *id, host.is_store) || machine.file(files::CA).is_none();
    files::certificates_of(host).iter().copied().filter(is_missing).collect()
}

fn lacks_endpoints(Target { host, machine, .. }: &Target, all: &[Host]) -> bool {
    let endpoints = files::endpoints(all);
    let has =
        |path, name| machine.file(path).and_then(|text| files::variable(text, name)) == Some(&endpoints);
    !has(files::OVERLAYD_ENV, files::ENDPOINTS)
        || (host.is_store && !has(files::CLI_ENV, "export WEFT_ENDPOINTS"))
        // The settings may have been written by a command that was interrupted before the restart.
        || machine.facts.weft.in_force.get(files::ENDPOINTS).is_some_and(|used| *used != endpoints)
}

fn lacks_reservation(machine: &InspectedHost) -> bool {
    let weft = &machine.facts.weft;
    weft.version.is_some() && files::variable(weft.file(files::OVERLAYD_ENV), files::RESERVE_SUBNET).is_none()
}

/// Returns whether a host without Docker still lacks the CNI config for containerd or podman. It does not if
/// the operator has chosen another file or disabled it.
fn lacks_cni(machine: &InspectedHost) -> bool {
    let [name, path] = files::CNI_CONF;
    let chosen = machine.file(files::OVERLAYD_ENV).and_then(|settings| files::variable(settings, name));
    machine.facts.docker.is_none()
        && machine.facts.has_other_runtime
        && chosen.is_none_or(|chosen| chosen == path && machine.file(path).is_none())
}

/// Returns the newest certificate revocation list (CRL) on these machines. Only release 0.1.0 generated CRLs.
/// A CRL only grows, so the longest is the newest.
pub(crate) fn newest_crl<'a>(machines: impl Iterator<Item = &'a InspectedHost>) -> Option<&'a str> {
    machines.filter_map(|machine| machine.file(files::CRL)).max_by_key(|list| list.len())
}

/// Sorts hosts for an upgrade: first those whose member is down anyway, then the other members with the
/// leader last, then the hosts without a member.
pub(crate) fn upgrade_order(layout: &Layout, targets: &mut [&Target]) {
    targets.sort_by_key(|Target { host, .. }| {
        let member = layout.store.member_at(&files::peer_url(host.reached_at()));
        (!host.is_store, member.map(|member| (member.is_serving, member.is_leader)))
    });
}
