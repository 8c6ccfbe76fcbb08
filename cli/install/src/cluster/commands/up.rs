//! `cli cluster up`, which brings the cluster to its desired state, and `replace` and `remove`, which also
//! remove a host. All three run the same phases: inspect, plan, confirm, apply and verify.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use cli_common::{
    exit::Exit,
    hosts::{Fingerprints, LIST, LeavingHost},
    output::with_causes,
};
use cli_protocol::cluster::{files, store_wire::StoreChange};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;
use overlay_api::{config::network::NetworkConfig, wire::env::SubnetFile};
use overlay_types::{Family, Subnet};

use super::{
    clients, loss,
    new_address::{self, Next},
    session::Session,
    survey,
};
use crate::cluster::{
    apply::steps::Cluster,
    args::{ChangeArgs, ConsentArgs, UpArgs},
    authority::Authority,
    planning::{
        access,
        adoption::record,
        change::NetworkOptions,
        checks, cluster_checks, discovery,
        discovery::Discovery,
        dns,
        dns::Scope,
        encryption, firewall,
        layout::{Departure, DesiredChange, Layout, Status},
        loss::Loss,
        maintenance, network, plan,
        plan::{OptionalFeatures, VERSION},
        recognize::has_host_address,
        target::Target,
    },
    remote::Remote,
};

/// The plan that the operator confirms.
pub(super) struct Plan {
    pub(super) layout: Layout,
    /// The containers' network.
    pub(super) network: Subnet,
    /// The cluster's CA, if it already exists and certificates must be signed.
    pub(super) authority: Option<Authority>,
    /// The effect of a departure on the deployed projects.
    loss: Option<Loss>,
}

/// Does the remaining work, and removes the host in `departure`. The argument `up` is set only for
/// `cli cluster up` itself, which applies the [`OptionalFeatures`] to all hosts.
pub(crate) async fn run<R: Remote>(
    session: &Session<'_, R>,
    args: &ChangeArgs,
    up: Option<&UpArgs>,
    departure: Option<Departure<'_>>,
) -> Result<Exit> {
    let requested = &up.map_or_default(|up| up.network.to_options());
    let desired = DesiredChange {
        may_add: true,
        departure,
        stores: &args.store,
        no_stores: &args.no_store,
        replace_member: up.and_then(|up| up.replace_member.as_deref()),
        open_ports: args.open_ports(),
        network: up.map(|_| requested),
        stops_store: false,
    };
    let defaults = session.default_features();
    let scope = if defaults.scope == Scope::Nowhere {
        Scope::Nowhere
    } else if departure.is_some() {
        Scope::NewHosts
    } else if args.consent.yes && !args.consent.restart_docker {
        // A script that adds a host with `--yes` must not fail because other hosts would need a restart of
        // Docker.
        Scope::WithoutStops
    } else {
        Scope::Everywhere
    };
    let discovery = up.and_then(UpArgs::discovery);
    let features = OptionalFeatures {
        discovery: discovery.as_ref(),
        metrics: up.and_then(UpArgs::metrics),
        scope,
        include_existing_hosts: up.is_some(),
        ..defaults
    };
    let mut may_restart = true;
    // Addresses are changed at most once in each state of the store and of its roster.
    let mut moved_in = Vec::new();
    loop {
        let Some(mut layout) = survey::inspect(session, desired).await? else { return Ok(Exit::Usage) };
        let state = (layout.status, layout.store.revision);
        if up.is_some() && !moved_in.contains(&state) {
            match Box::pin(new_address::run(session, &mut layout, desired.network, &args.consent)).await? {
                Next::Plan => {}
                Next::InspectAgain => {
                    moved_in.push(state);
                    continue;
                }
                Next::Exit(exit) => return Ok(exit),
            }
        }
        let mut plan = match plan(
            session,
            layout,
            (&args.consent, requested),
            departure,
            may_restart,
            features,
        )
        .await?
        {
            Ok(plan) => plan,
            Err(exit) => return Ok(exit),
        };
        if plan.layout.change.as_ref().is_some_and(|change| change.isolation.is_some()) {
            let impact = Cluster::new(session.remote, session.screen, &plan.layout).isolation_impact().await;
            plan.layout.change.iter_mut().for_each(|change| change.isolation = Some(impact.clone()));
        }
        if plan::is_empty(&plan.layout) && plan.layout.departing.is_none() {
            let exit = finish_without_changes(session, &plan.layout).await?;
            loss::print(session, plan.loss.as_ref().map(Loss::describe));
            if features.metrics == Some(true) {
                show_prometheus_settings(session, &plan.layout);
            }
            return Ok(exit);
        }
        if let Some(exit) = confirm(session, &mut plan, &args.consent)? {
            return Ok(exit);
        }
        let mut cluster = Cluster::new(session.remote, session.screen, &plan.layout);
        if plan.layout.roster.hosts.is_empty() {
            return tear_down_cluster(session, &cluster).await;
        }
        if plan.layout.status == Status::Stopped {
            // Only the store knows which hosts belong to the cluster, so start it and then plan again.
            restart_store(&mut cluster, plan.authority.as_ref()).await?;
            may_restart = false;
            continue;
        }
        let Some(removed) = apply(session, &mut cluster, &mut plan, &args.consent, requested).await? else {
            return Ok(session.abort_on_problems());
        };
        let exit = verify(session, &mut cluster, &plan, &removed).await?;
        loss::print(session, plan.loss.as_ref().map(Loss::describe_remaining_work));
        if features.metrics == Some(true)
            || plan.layout.targets.iter().any(|target| target.work.maintenance.enables_metrics)
        {
            show_prometheus_settings(session, &plan.layout);
        }
        return Ok(exit);
    }
}

fn show_prometheus_settings<R>(session: &Session<'_, R>, layout: &Layout) {
    let hosts = layout
        .roster
        .hosts
        .iter()
        .map(|entry| (&entry.host, layout.target(entry.id).map(|target| &target.machine)));
    session.screen.print(&maintenance::prometheus_settings(&hosts.collect::<Vec<_>>()));
}

/// Computes the plan and prints the findings. If a problem stops the command, the inner error is its exit
/// code.
pub(super) async fn plan<R: Remote>(
    session: &Session<'_, R>,
    mut layout: Layout,
    (consent, requested): (&ConsentArgs, &NetworkOptions),
    departure: Option<Departure<'_>>,
    may_restart: bool,
    features: OptionalFeatures<'_>,
) -> Result<Result<Plan, Exit>> {
    plan::assign_work(&mut layout, features);
    let mut findings = std::mem::take(&mut layout.findings);
    findings.extend(dns::postponed(&layout.machines(), features.scope));
    if features.restrict_workers {
        findings.extend(access::unrestricted_workers(&layout));
    }
    if matches!(features.discovery, Some(Discovery::On(_))) && layout.status != Status::Stopped {
        findings.extend(layout.targets.iter().filter_map(discovery::check));
    }
    let network =
        ipv4_network(&layout, requested).map_err(|finding| findings.push(finding)).ok().or(requested.network);
    if let Some(network) = network {
        let networks = plan::networks(&layout, network, requested.ipv6);
        findings.extend(firewall::assign_rules(&mut layout, &networks, features.metrics == Some(true)));
    }
    if features.include_existing_hosts {
        findings.extend(plan::assign_docker_restarts(
            &mut layout,
            consent.restart_docker,
            requested.ipv6.is_some(),
        ));
    }
    if !session.has_problems(&mut findings) {
        if layout.targets.iter().any(|target| target.machine.needs_binaries()) {
            findings.extend(checks::versions(&layout.machines(), VERSION, false));
        }
        findings.extend(network::warnings(&layout));
        let enabling_metrics = layout.targets.iter().filter(|target| target.work.maintenance.enables_metrics);
        findings.extend(
            enabling_metrics
                .flat_map(|target| maintenance::check_metrics_ports(&target.host, &target.machine)),
        );
        findings.extend(cluster_checks::lost_data(&layout));
        findings.extend(cluster_checks::leftovers(&layout));
        findings.extend(cluster_checks::unhealthy_members(&layout));
        findings.extend(record::unrevoked_certificates(&layout));
        let replaced =
            layout.targets.iter().filter(|target| target.may_replace_member && target.work.new_member);
        findings.extend(
            replaced.filter_map(|target| checks::space_for_replacement(&target.host, &target.machine)),
        );
        findings.extend(
            match cluster_checks::removal_blocker(
                &layout,
                departure.is_some_and(|departure| departure.is_replaced),
            ) {
                None => check_still_reachable(session.remote, &layout).await?,
                finding => finding,
            },
        );
        findings.extend(Box::pin(clients::check_plan(session, &layout)).await);
    }
    let is_teardown = layout.roster.hosts.is_empty() && !layout.departures.is_empty();
    let can_restart = may_restart && departure.is_none() && !plan::is_empty(&layout);
    // `--ignore` cannot override this check, because nothing can be changed safely without the store.
    let is_stuck = !is_teardown
        && match layout.status {
            Status::Stopped => !can_restart,
            Status::Missing => layout.departing.is_some() || layout.targets.is_empty(),
            Status::Working => layout.targets.is_empty(),
        };
    let has_problems = session.has_problems(&mut findings);
    if is_stuck && !has_problems {
        findings.push(cluster_checks::no_quorum(&layout));
    }
    session.screen.print_check_results(layout.survey.machines.len(), &findings);
    let (Some(network), false) = (network, has_problems || is_stuck) else {
        let is_explained = departure.is_some() && Box::pin(loss::explain_lost_store(session, &layout)).await;
        return Ok(Err(if is_explained { session.abort(".") } else { session.abort_on_problems() }));
    };

    let mut plan = Plan { layout, network, authority: None, loss: None };
    if let Some(departure) = departure {
        plan.loss = Box::pin(loss::of_departure(session, &plan.layout, departure.name)).await;
    }
    Ok(Ok(plan))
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

/// Probes a departing host from the other hosts if it is unreachable from here. It may still be running, with
/// only the SSH login failing.
async fn check_still_reachable(remote: &impl Remote, layout: &Layout) -> Result<Option<Finding>> {
    let Some(entry) = &layout.departing else { return Ok(None) };
    let is_reached = layout.departures.iter().any(|target| target.id == entry.id)
        || layout.survey.machines.iter().any(|machine| has_host_address(&machine.inspected, &entry.host));
    if is_reached {
        return Ok(None);
    }
    let probes = layout.targets.iter().map(|target| remote.reaches(&target.machine, entry.host.reached_at()));
    let mut reached_from = Vec::new();
    for (reaches, target) in join_all(probes).await.into_iter().zip(&layout.targets) {
        if reaches.with_context(|| target.host.name.clone())? {
            reached_from.push(target.host.name.as_str());
        }
    }
    Ok((!reached_from.is_empty())
        .then(|| cluster_checks::still_reachable(&entry.host, &reached_from.join(", "))))
}

/// Ends a command whose plan is empty. It fails if a host is unreachable, or if a member stays unhealthy.
pub(super) async fn finish_without_changes<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
) -> Result<Exit> {
    let mut cluster = Cluster::new(session.remote, session.screen, layout);
    wait_for_unhealthy_members(&mut cluster, layout).await?;
    if cluster.unfinished.is_empty() {
        session.screen.print("nothing to do");
    }
    session.write_inventory(&layout.inventory())?;
    if layout.has_had_quorum() {
        session.add_fingerprints(&layout.targets);
    }
    Ok(cluster.finish())
}

/// Gives the members that were unhealthy time to catch up, and reports those that do not.
async fn wait_for_unhealthy_members<R: Remote>(cluster: &mut Cluster<'_, R>, layout: &Layout) -> Result<()> {
    if !cluster_checks::unhealthy_members(layout).is_empty() {
        let status = cluster.wait_for_store().await?;
        cluster.screen.step(&status);
    }
    Ok(())
}

/// Finds the CA's key, shows the plan, and asks for confirmation. Returns the exit code if the command stops
/// here.
fn confirm<R: Remote>(
    session: &Session<'_, R>,
    plan: &mut Plan,
    consent: &ConsentArgs,
) -> Result<Option<Exit>> {
    let layout = &plan.layout;
    let trusted = &layout.trusted().pem;
    if !trusted.is_empty() && layout.targets.iter().any(|target| !target.work.certificates.is_empty()) {
        match session.authorities.find(trusted, consent.ca.as_deref()) {
            Ok(authority) => plan.authority = Some(authority),
            Err(error) => {
                let why = format!(": {}. If the key is lost, see `cli help lost-host`.", with_causes(&error));
                return Ok(Some(session.abort(&why)));
            }
        }
    }

    session.print_plan(&plan::describe(layout, &plan.network.to_string()));
    loss::print(session, plan.loss.as_ref().map(Loss::describe));
    loss::note_secrets(session, plan.loss.as_ref());
    if layout.status == Status::Missing
        && let Some(current) = &session.bypassed_inventory
    {
        let path = current.path.display();
        session.screen.print(&format!(
            "Warning: this plan creates a second cluster, apart from the one that is listed in {path}."
        ));
        // With `--yes`, a script may create further clusters in this way.
        if !consent.yes {
            return Ok(Some(session.abort(&format!(
                ". Repeat the command with one of these options:\n  \
                 to add the hosts to your cluster:  --list {path}\n  \
                 to create a second cluster:        --list {LIST}"
            ))));
        }
    }
    session.ask(consent, plan::stops_containers(layout))
}

async fn restart_store<R: Remote>(cluster: &mut Cluster<'_, R>, authority: Option<&Authority>) -> Result<()> {
    // New members can be added only when the store works.
    cluster.targets.retain(|target| target.machine.has_data() || target.work.start_store);
    cluster.install().await?;
    if let Some(authority) = authority {
        cluster.issue_certificates(authority, |_| true).await?;
    }
    // If there is still no quorum, the next inspection reports that with the fix.
    let status = cluster.start_members().await.unwrap_or_else(|error| with_causes(&error));
    cluster.screen.step(&status);
    Ok(())
}

/// Runs all steps in order. Returns the hosts that have left, or `None` if ports are still blocked.
pub(super) async fn apply<R: Remote>(
    session: &Session<'_, R>,
    cluster: &mut Cluster<'_, R>,
    Plan { layout, network, authority, .. }: &mut Plan,
    consent: &ConsentArgs,
    requested: &NetworkOptions,
) -> Result<Option<Vec<LeavingHost>>> {
    let mut findings = cluster.open_ports(&mut layout.path_mtu).await?;
    let is_blocked = session.has_problems(&mut findings);
    session.screen.print_findings(&findings);
    if is_blocked {
        return Ok(None);
    }
    let mut removed = Vec::new();
    if layout.status == Status::Missing {
        if authority.is_none() && layout.trusted().pem.is_empty() {
            *authority = Some(
                session.authorities.for_new_cluster(&layout.roster.hosts[0].host, consent.ca.as_deref())?,
            );
        }
        if layout.trusted().pem.is_empty() {
            // The inventory may be left over from a cluster that was torn down.
            session.set_fingerprints(&Fingerprints::default())?;
        }
        session.write_inventory(&layout.inventory())?;
        cluster.move_stale_files_aside(false).await?;
        cluster.mark_as_unencrypted(layout.roster.choices.declines_encryption).await?;
        cluster.install().await?;
        // Worker hosts get their certificates only after they are recorded in the roster (the list of hosts
        // in the store).
        if let Some(authority) = authority {
            cluster.issue_certificates(authority, |target| target.host.is_store).await?;
        }
        cluster.bootstrap_store().await?;
        cluster.record_roster().await?;
    } else {
        // Record the roster first, so that any admin's next command can finish this change.
        cluster.record_roster().await?;
        session.write_inventory(&layout.inventory())?;
        // Start stopped members first: a member can be removed only if the others form a quorum without it.
        let stopped = || cluster.targets.iter().map(|target| &target.work).filter(|work| work.start_store);
        if !layout.roster.leaving.is_empty()
            && stopped().count() > 0
            && stopped().all(|work| !work.install && work.certificates.is_empty())
        {
            let status = cluster.start_members().await?;
            session.screen.step(&status);
        }
        removed = cluster.remove_leavers().await?;
        cluster.move_stale_files_aside(true).await?;
        cluster.install().await?;
    }
    if let Some(authority) = authority {
        cluster.issue_certificates(authority, |_| true).await?;
    }
    cluster.mark_as_unencrypted(false).await?;
    cluster.record_keys().await?;
    session.add_fingerprints(&cluster.targets);
    cluster.write_settings().await?;
    cluster.start_and_add_members().await?;
    Box::pin(start_network(cluster, layout, *network, requested)).await?;
    cluster.restart_members().await?;
    cluster.start_backups().await?;
    cluster.remove_stale_rules().await?;
    Ok(Some(removed))
}

/// Writes or changes the network config, and connects the hosts and their container runtimes to that network.
async fn start_network<R: Remote>(
    cluster: &mut Cluster<'_, R>,
    layout: &Layout,
    network: Subnet,
    requested: &NetworkOptions,
) -> Result<()> {
    let config = if let Some(config) = network::planned_config(layout) {
        config.clone()
    } else {
        let config = encryption::implied_options(layout, requested).new_config(network, layout.path_mtu)?;
        cluster.change_store(StoreChange::Network { config: config.clone() }).await?;
        config
    };

    let joining = network::untested_direct_hosts(layout, &config);
    let mut faulty = BTreeSet::new();
    if (1..layout.targets.len()).contains(&joining.len()) {
        faulty = cluster.faulty_paths().await?;
    }
    // The store has room for one rollback point, so the change must end before the test begins.
    if let Some(change) = &layout.change {
        Box::pin(cluster.change_network(change)).await?;
    }
    let mut tunnel = None;
    if !joining.is_empty() {
        tunnel = Some(cluster.begin_direct_routing_test(&config, faulty).await?);
    }

    if layout.change.is_some() {
        cluster.retire_members().await?;
    } else {
        cluster.start_overlay().await?;
        cluster.retire_members().await?;
        cluster.configure_runtimes().await;
    }

    if let Some(tunnel) = tunnel {
        cluster
            .finish_direct_routing_test(&config, &tunnel, &joining, requested.direct_routing == Some(true))
            .await?;
    }
    Ok(())
}

/// Verifies the result, and prints what remains to be done.
pub(super) async fn verify<R: Remote>(
    session: &Session<'_, R>,
    cluster: &mut Cluster<'_, R>,
    plan: &Plan,
    removed: &[LeavingHost],
) -> Result<Exit> {
    wait_for_unhealthy_members(cluster, &plan.layout).await?;
    cluster.verify_removals(removed).await?;
    cluster.revoke_old_keys().await?;
    cluster.test_paths().await?;
    let screen = session.screen;
    for name in &cluster.unfinished {
        screen.print(&format!("{name} is not finished. When that is fixed, run `cli cluster up`."));
    }
    let members = cluster.roster.hosts.iter().filter(|entry| entry.host.is_store).count();
    if members == 2 {
        screen.print("The store has two members, and cannot accept writes if one fails: add a host soon.");
    } else if members > 0 && members % 2 == 0 {
        let fewer = members - 1;
        screen.print(&format!(
            "The store has {members} members, and tolerates no more failures than with {fewer}: add one, or \
             remove a host that has one."
        ));
    }
    screen.print(&format!(
        "The hosts are listed in {}, which contains no secrets.",
        session.inventory.path.display()
    ));
    if let Some(authority) = plan.authority.as_ref().filter(|_| !plan.layout.has_had_quorum()) {
        screen.print(&format!(
            "Keep a copy of {} where nobody else can read it.",
            authority.key_path().display()
        ));
    }
    Ok(cluster.finish())
}

/// Removes the last host, which tears down the cluster.
async fn tear_down_cluster<R: Remote>(session: &Session<'_, R>, cluster: &Cluster<'_, R>) -> Result<Exit> {
    for target @ Target { host, .. } in &cluster.departures {
        target.leave_for_good(session.remote).await.with_context(|| host.name.clone())?;
    }
    session.write_inventory(&[])?;
    session.screen.step("there is no cluster any more");
    Ok(Exit::Success)
}
