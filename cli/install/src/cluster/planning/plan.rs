//! Computes the work that `cli cluster` still has to do on each host, and formats it as the plan that the
//! operator confirms. This module performs no I/O.

use std::fmt::Write as _;

use cli_common::hosts::{self, Entry, Host, LeavingHost};
use cli_protocol::cluster::{dockerd, dockerd::Setup, files, wire::Docker};
use cli_ssh::finding::Finding;
use overlay_api::{config::network::NetworkConfig, domains::INGRESS, wire::env::SubnetFile};
use overlay_types::Subnet;

use super::{
    access, discovery,
    discovery::Discovery,
    dns,
    dns::Scope,
    docker, firewall,
    inspected::InspectedHost,
    layout::{Layout, Status},
    maintenance,
    maintenance::MaintenanceOptions,
    moves,
    recognize::{Machine, member_on},
    target::{Target, Work},
    tunnel,
};

/// The version of this binary, and of the binaries that it installs.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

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

/// Compares each target with its desired state, and sets its `work` to the difference.
pub(crate) fn assign_work(layout: &mut Layout, features: OptionalFeatures<'_>) {
    layout.targets.append(&mut layout.other_members);
    let inherited = discovery::of_cluster(&layout.targets);
    let work_for = |target| match layout.status {
        Status::Stopped => restart_work(layout, target),
        Status::Missing | Status::Working => completion_work(layout, target, features, inherited.as_ref()),
    };
    let all: Vec<Work> = layout.targets.iter().map(work_for).collect();
    for (target, work) in layout.targets.iter_mut().zip(all) {
        target.work = work;
    }
}

/// Returns the container networks: `ipv4`, followed by the stored or requested IPv6 network.
pub(crate) fn networks(layout: &Layout, ipv4: Subnet, wanted_ipv6: Option<Subnet>) -> Vec<Subnet> {
    let stored = layout.store.network.as_deref().and_then(|config| NetworkConfig::parse(config).ok()?.ipv6);
    [ipv4].into_iter().chain(stored.map(|(network, _)| network).or(wanted_ipv6)).collect()
}

/// Schedules a Docker restart on hosts where Docker's MTU or address families differ, or are about to differ,
/// from the network's. Containers still work with an old MTU, so an MTU change stops them only with
/// `may_stop`. Returns warnings for the hosts that are skipped.
pub(crate) fn assign_docker_restarts(layout: &mut Layout, may_stop: bool, wants_ipv6: bool) -> Vec<Finding> {
    if layout.status != Status::Working {
        return Vec::new();
    }

    let is_changing = layout
        .change
        .as_ref()
        .is_some_and(|change| change.affects_containers && change.wanted != change.stored);
    let is_resumed = layout.change.as_ref().is_some_and(|change| change.affects_containers);
    let mut findings = Vec::new();
    for Target { host, machine, work, .. } in &mut layout.targets {
        let subnet_env = machine.facts.weft.file(files::SUBNET_ENV);
        let Some(docker) = &machine.facts.docker else { continue };
        if !docker.is_running || work.docker.restart {
            continue;
        }

        let lacks_ipv6 = !docker.has_ipv6 && (wants_ipv6 || SubnetFile::parse(subnet_env).has_ipv6());
        let has_old_config = is_resumed && super::network::in_use(machine) != layout.store.network.as_deref();
        let needs_restart =
            is_changing || has_old_config || lacks_ipv6 || dockerd::has_stale_mtu(docker, subnet_env);
        if !needs_restart || !matches!(Setup::determine(docker, subnet_env), Setup::DropIns(_)) {
            continue;
        }

        if may_stop || docker.containers.is_empty() || (lacks_ipv6 && wants_ipv6) {
            work.docker.add_restart(docker, subnet_env);
        } else {
            let effect = if lacks_ipv6 { "get IPv6" } else { "work with their old MTU, and get the new one" };
            let text = format!(
                "its containers {effect} when Docker restarts, which stops them: cli cluster up \
                 --restart-docker"
            );
            findings.push(Finding::warning("docker", &host.name, text));
        }
    }
    findings
}

fn missing_certificates(Target { id, host, machine, credentials, .. }: &Target) -> Vec<&'static str> {
    let is_missing =
        |name: &&str| !credentials.is_reusable(name, *id, host.is_store) || machine.file(files::CA).is_none();
    files::certificates_of(host).iter().copied().filter(is_missing).collect()
}

/// Returns a host's work while the store has no quorum. Only existing members are started, because new ones
/// could form a second, empty store.
fn restart_work(layout: &Layout, target: &Target) -> Work {
    let Target { id, machine, .. } = target;
    let initial_members_of = |inspected: &InspectedHost| {
        let machine = layout.survey.machines.iter().find(|machine| machine.inspected.ssh == inspected.ssh);
        machine.map_or_default(Machine::initial_members)
    };

    // All initial members get their settings before the first one starts, so an interrupted bootstrap can
    // resume if most of them agree.
    let initial_members = initial_members_of(machine);
    let agreeing =
        layout.targets.iter().filter(|other| initial_members_of(&other.machine) == initial_members).count();
    let may_bootstrap =
        !layout.has_had_quorum() && !initial_members.is_empty() && 2 * agreeing > initial_members.len();
    if !machine.has_data() && !may_bootstrap {
        return Work::default();
    }

    if layout.roster.entry(*id).is_none() {
        // If this member has been removed, it stops again by itself.
        return Work { start_store: !machine.runs("store"), ..Work::default() };
    }
    Work {
        install: machine.needs_binaries(),
        certificates: missing_certificates(target),
        start_store: !machine.runs("store"),
        ..Work::default()
    }
}

/// Returns whether this is a worker host whose certificate has more permissions than it needs, and which can
/// work with a worker certificate.
pub(crate) fn is_overprivileged(layout: &Layout, target: &Target) -> bool {
    access::has_full_permissions(target) && access::obstacle(layout, target).is_none()
}

/// Returns the work that brings a host to its desired state, when the store has a quorum or does not exist
/// yet.
fn completion_work(
    layout: &Layout,
    target: &Target,
    features: OptionalFeatures<'_>,
    inherited: Option<&Discovery>,
) -> Work {
    let OptionalFeatures { backups, metrics, restrict_workers, scope, include_existing_hosts, .. } = features;
    let Target { id, host, machine, credentials, .. } = target;
    let all = layout.roster.list();

    // A host whose setup is unfinished has an empty host list, and counts as joining.
    let gets_features =
        include_existing_hosts || hosts::parse_lenient(machine.facts.weft.file(files::HOSTS)).is_empty();
    let scope = if gets_features { scope } else { scope.without_new_features(machine) };

    let may_get_new_key = gets_features || !credentials.has("overlay");
    let restrict = restrict_workers && is_overprivileged(layout, target) && may_get_new_key;
    let keys = layout.roster.entry(*id).map_or_default(|entry| entry.keys.clone());
    let has_old_keys = if restrict {
        !keys.is_empty()
    } else {
        credentials.is_restricted() && !keys.is_subset(&credentials.keys())
    };
    let revoke_old_keys = has_old_keys && !host.is_store;

    let is_leaving = |id| layout.roster.leaving.iter().any(|leaver| leaver.member == Some(id));
    let member = member_on(machine, Some(host), &layout.store).filter(|member| !is_leaving(member.id));
    let is_running = machine.runs("store");
    // A member without a name has never started, so data on its host may be an earlier member's.
    let is_member = match member {
        Some(member) if target.may_replace_member => member.is_serving,
        Some(member) if member.is_serving => true,
        Some(member) => machine.has_data() && (is_running || !member.name.is_empty()),
        None => false,
    };

    let crl = newest_crl(layout.targets.iter().map(|target| &target.machine));
    let dns = dns::Work::new(machine, scope);
    let inherited = if gets_features { inherited } else { None };
    let discovery = discovery::work(machine, &dns, features.discovery, inherited);

    let joins_overlay = !machine.runs("overlayd") && machine.file(files::SUBNET_ENV).is_none();
    let joins_store = host.is_store && !is_member;
    let inherits_metrics = (joins_overlay || joins_store)
        && layout.targets.iter().any(|other| maintenance::has_metrics(&other.machine));
    let options = MaintenanceOptions {
        backups: backups && (gets_features || !is_member),
        // Enabling compaction restarts the member, which could lose quorum unless all members are healthy.
        compaction: include_existing_hosts
            && is_member
            && layout.store.members.iter().all(|member| member.is_serving),
        metrics: if metrics.is_none() && inherits_metrics { Some(true) } else { metrics },
    };
    let mut maintenance = maintenance::Work::new(host, machine, options);
    if host.is_store && moves::has_extra_peer_urls(machine) && moves::are_recorded(layout) {
        maintenance.store.push((files::EXTRA_PEER_URLS, String::new()));
    }

    Work {
        firewall_rules: Vec::new(),
        stale_rules: Vec::new(),
        move_aside: machine.has_stale_files,
        install: machine.needs_binaries(),
        certificates: if restrict { vec!["overlay"] } else { missing_certificates(target) },
        restrict,
        revoke_old_keys,
        new_member: joins_store,
        retire_member: layout.status == Status::Working
            && !host.is_store
            && credentials.has("server")
            && (member.is_none() || target.gives_up_member),
        start_store: host.is_store && is_member && !is_running,
        settings: lacks_endpoints(target, &all)
            || lacks_cni(machine)
            || lacks_reservation(machine)
            || dns.serve
            || discovery.is_some()
            || !maintenance.overlayd.is_empty()
            || tunnel::needs_update(host, &machine.facts),
        update_host_list: machine.file(files::HOSTS) != Some(&hosts::print(&all))
            || machine.file(files::CRL) != crl,
        start_overlayd: !machine.runs("overlayd"),
        docker: docker::Work::new(machine, dns.settings),
        discovery,
        dns,
        maintenance,
    }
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

/// Whether there is nothing to do on the hosts that were reached.
pub(crate) fn is_empty(layout: &Layout) -> bool {
    let is_complete =
        layout.is_recorded() && layout.roster.leaving.is_empty() && layout.store.network.is_some();
    layout.change.is_none()
        && layout.targets.iter().all(|target| target.work.is_done())
        && (is_complete || layout.status == Status::Stopped)
}

/// Sorts hosts for an upgrade: first those whose member is down anyway, then the other members with the
/// leader last, then the hosts without a member.
pub(crate) fn upgrade_order(layout: &Layout, targets: &mut [&Target]) {
    targets.sort_by_key(|Target { host, .. }| {
        let member = layout.store.member_at(&files::peer_url(host.reached_at()));
        (!host.is_store, member.map(|member| (member.is_serving, member.is_leader)))
    });
}

/// Describes the work on one host, except the parts that get lines of their own.
fn summary(
    layout: &Layout,
    Target { host, machine, credentials, work, .. }: &Target,
    network: &str,
) -> String {
    let has_member =
        member_on(machine, Some(host), &layout.store).is_some_and(|member| !member.name.is_empty());
    let steps = [
        (work.move_aside, "move aside the files from its earlier cluster membership".to_owned()),
        (work.install, format!("install Weft {VERSION}")),
        (work.new_member && machine.has_data(), "move aside the data of its earlier member".to_owned()),
        (work.new_member && has_member, "replace its store member with a new one".to_owned()),
        (work.new_member && !has_member, "add a store member".to_owned()),
        (work.retire_member, "remove its store member, and move the data aside".to_owned()),
        (work.start_store, "start the store".to_owned()),
        (
            work.restrict && credentials.has("overlay"),
            "a new key with only the permissions that overlayd needs (skip with --ignore rights)".to_owned(),
        ),
        (work.revoke_old_keys, "revoke its old key".to_owned()),
        (work.start_overlayd, format!("containers in {network}")),
        (work.dns.is_pending() && !work.install, work.dns.describe().to_owned()),
    ];

    let mut parts: Vec<String> =
        steps.into_iter().filter(|(is_due, _)| *is_due).map(|(_, text)| text).collect();
    if parts.is_empty() && !work.certificates.is_empty() {
        parts.push("new certificates".to_owned());
    }
    parts.extend(work.discovery.as_ref().map(Discovery::describe));
    // Changes to the maintenance settings get a line of their own.
    let has_other_settings = work.settings && work.maintenance.overlayd.is_empty();
    if parts.is_empty() && (has_other_settings || work.docker.configure) {
        parts.push("new settings".to_owned());
    }
    parts.join("; ")
}

/// Returns the state of a departing host's Docker if it is running, and so must be restarted.
fn running_docker(target: &Target) -> Option<&Docker> {
    target.machine.facts.docker.as_ref().filter(|docker| docker.is_running)
}

pub(crate) fn stops_containers(layout: &Layout) -> bool {
    layout.targets.iter().any(|target| target.work.docker.stops_containers())
        || layout.departures.iter().any(has_containers)
}

/// Whether containers are stopped when this host leaves.
pub(crate) fn has_containers(target: &Target) -> bool {
    running_docker(target).is_some_and(|docker| !docker.containers.is_empty())
        || !target.machine.facts.dns.podman_containers.is_empty()
}

/// Describes the changes to the firewall and container runtimes of a departing host. `is_final` says whether
/// it is removed or purged.
pub(crate) fn describe_teardown(name: &str, target: &Target, is_final: bool) -> String {
    let facts = &target.machine.facts;
    let mut text = String::new();

    // Labels are enforced only on hosts that serve DNS.
    if facts.dns.is_served {
        let _ = writeln!(
            text,
            "  {name}: stop isolating its containers. Those with weft.allow or weft.internal stay stopped, \
             and --isolate no longer protects the others"
        );
    }
    if facts.firewall.is_some() {
        let _ = writeln!(text, "  {name}: close the ports that --open-ports has opened");
    }

    let is_proxy = |name: &str| name.starts_with(&format!("{INGRESS}-proxy-"));
    let mut containers = running_docker(target).into_iter().flat_map(|docker| &docker.containers);
    if facts.is_entry_host && is_final {
        let _ = writeln!(
            text,
            "  {name}: stop serving all domains, remove Caddy, and delete its certificates and its copy of \
             the entry hosts' key. Take it out of DNS first"
        );
    } else if containers.any(|container| is_proxy(&container.name)) {
        let _ = writeln!(
            text,
            "  {name}: stop serving all domains, and keep Caddy and the entry hosts' key. To remove both, \
             first run `cli ingress up` with the other entry hosts, or `cli undeploy {INGRESS}`"
        );
    }
    if let Some(docker) = running_docker(target) {
        text += &docker::describe_teardown(name, docker);
    }
    text + &dns::describe_teardown(name, &target.machine)
}

/// Formats the complete plan. Hosts with identical work share one line.
pub(crate) fn describe(layout: &Layout, network: &str) -> String {
    let mut text = String::new();
    if layout.roster.hosts.is_empty() {
        text += "  remove the last host, which tears down the cluster. The store's keys become unavailable\n";
    } else if layout.status == Status::Missing {
        // This warns an operator who meant to add a host, but has no `weft.hosts`.
        text += "  create a new cluster\n";
    } else if layout.status == Status::Working && layout.survey.roster.is_none() {
        text += "  keep the list of hosts in the store from now on\n";
    }

    for Target { host: Host { name, .. }, renamed_from, .. } in &layout.targets {
        if layout.status == Status::Working
            && let Some(old_name) = renamed_from
        {
            let _ = writeln!(text, "  rename {old_name} to {name}");
        }
    }

    let summaries =
        layout.targets.iter().map(|target| (target.host.name.as_str(), summary(layout, target, network)));
    let maintenance = layout
        .targets
        .iter()
        .map(|target| (target.host.name.as_str(), target.work.maintenance.describe(!target.work.new_member)));
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (name, summary) in summaries.chain(maintenance) {
        if summary.is_empty() {
            continue;
        }
        match groups.iter_mut().find(|(other, _)| *other == summary) {
            Some((_, names)) => names.push(name),
            None => groups.push((summary, vec![name])),
        }
    }
    for (summary, names) in groups {
        let _ = writeln!(text, "  {}: {summary}", names.join(", "));
    }

    if layout.status == Status::Stopped {
        return text + "  when the store works, plan the remaining work\n";
    }

    for Target { host, machine, .. } in &layout.targets {
        text += &tunnel::describe(host, &machine.facts);
    }
    text += &super::sites::describe(layout);
    text.extend(super::encryption::describe(layout));
    text += super::network::describe_direct_routing_test(layout);
    text.extend(layout.targets.iter().map(firewall::describe));
    text.extend(layout.change.as_ref().map(super::change::Change::describe));
    for Target { host, work, .. } in &layout.targets {
        text += &work.docker.describe(&host.name);
    }
    for LeavingHost { entry, .. } in &layout.roster.leaving {
        text += &describe_removal(layout, entry);
    }
    if text.is_empty() { "  every host: update the list of hosts".to_owned() } else { text }
}

/// Describes the removal of one host.
fn describe_removal(layout: &Layout, entry: &Entry) -> String {
    let name = &entry.host.name;
    let reached = layout.departures.iter().find(|target| target.id == entry.id);
    let is_address_reused =
        layout.roster.hosts.iter().any(|other| other.host.reached_at() == entry.host.reached_at());

    let revokes = if layout.roster.hosts.is_empty() {
        ""
    } else if !layout.roster.can_revoke(entry) {
        ", although not all of its certificates are known"
    } else {
        ", and revoke its certificates"
    };

    let mut text = match reached {
        Some(_) => format!(
            "  {name}: remove it from the cluster{revokes}. Its services stop, and its files are moved \
             aside\n"
        ),
        None if is_address_reused => {
            format!("  {name}: remove its earlier installation from the cluster{revokes}\n")
        }
        None => format!(
            "  {name}: remove it from the cluster{revokes}. It can never rejoin as a member, even if it \
             comes back\n"
        ),
    };
    if let Some(target) = reached {
        let _ = writeln!(
            text,
            "  {name}: delete any credentials of volume backups, and the secrets of the projects that have \
             no containers there"
        );
        if let Some(path) = super::adoption::record::ca_key(&target.machine) {
            let _ = writeln!(text, "  {name}: delete any copy of the CA's key in {path}");
        }
        text += &describe_teardown(name, target, true);
    }
    text
}
