//! `cli cluster up`, which brings the cluster to its desired state, and `replace` and `remove`, which also
//! remove a host. All three run the same phases: inspect, plan, confirm, apply and verify.

use anyhow::{Context as _, Result, bail};
use cli_common::{exit::Exit, hosts::LIST, output::with_causes};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use super::{
    ca_keys, clients, loss,
    new_address::{self, Next},
    survey,
};
use crate::cluster::{
    apply::{cluster::Cluster, run::Signer},
    args::{ChangeArgs, ConsentArgs, UpArgs},
    planning::{
        adoption::record,
        checks, cluster_checks,
        dns::Scope,
        layout::{Departure, DesiredChange, Layout, Status},
        loss::Loss,
        maintenance, network,
        plan::{self, OptionalFeatures, Wishes},
        recognize::has_host_address,
        releases::VERSION,
        step::{Plan, Step},
        target::{Hosts, Target},
    },
    remote::Remote,
    session::{Refusal, Session},
};

/// The inputs of a plan, apart from the layout.
pub(super) struct PlanRequest<'a> {
    pub(super) wishes: Wishes<'a>,
    pub(super) departure: Option<Departure<'a>>,
    /// Whether the plan may start the members of a store that has no quorum.
    pub(super) may_restart_store: bool,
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
    let wishes = Wishes { features, network: requested, may_stop_containers: args.consent.restart_docker };
    let mut request = PlanRequest { wishes, departure, may_restart_store: true };

    // Addresses are changed at most once in each state of the store and of its roster.
    let mut moved_in = Vec::new();
    loop {
        let mut layout = survey::inspect(session, desired).await?;
        let state = (layout.status, layout.store.revision);
        if up.is_some() && !moved_in.contains(&state) {
            let next =
                Box::pin(new_address::run(session, &mut layout, desired.network, &args.consent)).await?;
            if matches!(next, Next::InspectAgain) {
                moved_in.push(state);
                continue;
            }
        }

        let plan = Box::pin(plan(session, &mut layout, &request)).await?;
        let mut loss = None;
        if let Some(departure) = departure {
            loss = Box::pin(loss::of_departure(session, &layout, departure.name)).await;
        }
        if layout.change.as_ref().is_some_and(|change| change.isolation.is_some()) {
            let impact = Cluster::new(session, &layout).isolation_impact().await;
            layout.change.iter_mut().for_each(|change| change.isolation = Some(impact.clone()));
        }

        let exit = if plan.is_empty(&layout) && layout.departing.is_none() {
            let exit = finish_without_changes(session, &layout).await?;
            loss::print(session, loss.as_ref().map(Loss::describe));
            exit
        } else {
            let mut signer = find_signer(session, &layout, &plan, &args.consent)?;
            confirm(session, &layout, &plan, loss.as_ref(), &args.consent)?;
            let mut cluster = Cluster::new(session, &layout);
            plan.run(&mut cluster, &mut signer).await?;
            if layout.roster.hosts.is_empty() {
                return Ok(Exit::Success);
            }
            if layout.status == Status::Stopped {
                // Only the store knows which hosts belong to the cluster, so plan again now that it runs.
                request.may_restart_store = false;
                continue;
            }
            let exit = finish(&cluster, &signer);
            loss::print(session, loss.as_ref().map(Loss::describe_remaining_work));
            exit
        };
        if features.metrics == Some(true) || !plan.new_metrics.is_empty() {
            show_prometheus_settings(session, &layout);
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

/// Computes the plan and prints the findings. Refuses if there is a problem.
pub(super) async fn plan<R: Remote>(
    session: &Session<'_, R>,
    layout: &mut Layout,
    request: &PlanRequest<'_>,
) -> Result<Plan> {
    let departure = request.departure;
    // A quorum may need the members that are not in the roster.
    layout.targets.append(&mut layout.other_members);
    let mut findings = std::mem::take(&mut layout.findings);
    let layout = &*layout;

    let mut plan = plan::plan(layout, request.wishes, &mut findings);
    if !session.has_problems(&mut findings)
        && let Some(plan) = &mut plan
    {
        findings.extend(check_plan(session, layout, plan, departure).await?);
        let features = request.wishes.features;
        findings.extend(Box::pin(clients::complete_plan(session, layout, plan, features)).await);

        if features.restrict_workers && features.include_existing_hosts && layout.status == Status::Working {
            let kept = session.authorities.kept_key(&layout.trusted().pem);
            let record = |target: &Target| record::read(&target.machine);
            plan.steps
                .extend(Box::pin(ca_keys::plan(session.remote, layout, record, kept, &mut findings)).await);
        }
    }

    let is_teardown = layout.roster.hosts.is_empty() && !layout.departures.is_empty();
    let has_work = plan.as_ref().is_some_and(|plan| !plan.is_empty(layout));
    // `--ignore` cannot override this check, because nothing can be changed safely without the store.
    let is_stuck = !is_teardown
        && match layout.status {
            Status::Stopped => !(request.may_restart_store && departure.is_none() && has_work),
            Status::Missing => layout.departing.is_some() || layout.targets.is_empty(),
            Status::Working => layout.targets.is_empty(),
        };
    let has_problems = session.has_problems(&mut findings);
    if is_stuck && !has_problems {
        findings.push(cluster_checks::no_quorum(layout));
    }
    session.screen.print_check_results(layout.survey.machines.len(), &findings);

    if !has_problems
        && !is_stuck
        && let Some(plan) = plan
    {
        return Ok(plan);
    }
    let is_explained = departure.is_some() && Box::pin(loss::explain_lost_store(session, layout)).await;
    bail!(if is_explained { Refusal::Because(".".to_owned()) } else { Refusal::Problems })
}

/// Runs the checks that depend on the plan, or that matter only if the hosts have no other problem.
async fn check_plan<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    plan: &Plan,
    departure: Option<Departure<'_>>,
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if layout.targets.iter().any(|target| target.machine.needs_binaries()) {
        findings.extend(checks::versions(&layout.machines(), VERSION, false));
    }
    findings.extend(network::warnings(layout));
    for target in layout.targets.iter().filter(|target| plan.new_metrics.contains(&target.id)) {
        findings.extend(maintenance::check_metrics_ports(&target.host, &target.machine));
    }
    findings.extend(cluster_checks::lost_data(layout));
    findings.extend(cluster_checks::leftovers(layout));
    findings.extend(cluster_checks::unhealthy_members(layout, &plan.started_members()));
    findings.extend(record::unrevoked_certificates(layout));

    let new_members = plan.new_members();
    for target in &layout.targets {
        if target.may_replace_member && new_members.contains(&target.id) {
            findings.extend(checks::space_for_replacement(&target.host, &target.machine));
        }
    }
    let is_replaced = departure.is_some_and(|departure| departure.is_replaced);
    findings.extend(match cluster_checks::removal_blocker(layout, is_replaced) {
        None => check_still_reachable(session.remote, layout).await?,
        finding => finding,
    });
    Ok(findings)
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
    let mut cluster = Cluster::new(session, layout);
    if !cluster_checks::unhealthy_members(layout, &Hosts::new()).is_empty() {
        session.screen.step(&cluster.wait_for_store().await?);
    }
    if cluster.unfinished.is_empty() {
        session.screen.print("nothing to do");
    }
    session.write_inventory(&layout.inventory())?;
    if layout.has_had_quorum() {
        session.add_fingerprints(&layout.targets);
    }
    Ok(cluster.finish())
}

/// Opens the cluster's CA, if it exists and the plan needs its key.
pub(super) fn find_signer<R>(
    session: &Session<'_, R>,
    layout: &Layout,
    plan: &Plan,
    consent: &ConsentArgs,
) -> Result<Signer> {
    let mut signer = Signer { authority: None, dir: consent.ca.clone() };
    let trusted = &layout.trusted().pem;
    let signs = |step: &Step| matches!(step, Step::IssueCertificates(_) | Step::RegisterClients(_));
    if !trusted.is_empty() && !plan.hosts(signs).is_empty() {
        let authority = session.authorities.find(trusted, consent.ca.as_deref()).map_err(|error| {
            let why = with_causes(&error);
            Refusal::Because(format!(": {why}. If the key is lost, see `cli help lost-host`."))
        })?;
        signer.authority = Some(authority);
    }
    Ok(signer)
}

/// Shows the plan and its effect on the deployed projects, and asks for confirmation.
fn confirm<R>(
    session: &Session<'_, R>,
    layout: &Layout,
    plan: &Plan,
    loss: Option<&Loss>,
    consent: &ConsentArgs,
) -> Result<()> {
    session.print_plan(&plan.describe(layout));
    loss::print(session, loss.map(Loss::describe));
    loss::note_secrets(session, loss);
    if layout.status == Status::Missing
        && let Some(current) = &session.bypassed_inventory
    {
        let path = current.path.display();
        session.screen.print(&format!(
            "Warning: this plan creates a second cluster, apart from the one that is listed in {path}."
        ));
        // With `--yes`, a script may create further clusters in this way.
        if !consent.yes {
            bail!(Refusal::Because(format!(
                ". Repeat the command with one of these options:\n  \
                 to add the hosts to your cluster:  --list {path}\n  \
                 to create a second cluster:        --list {LIST}"
            )));
        }
    }
    session.ask(consent, plan.stops_containers(layout))
}

/// Prints what remains to be done after a plan has run, and returns the exit code.
pub(super) fn finish<R: Remote>(cluster: &Cluster<'_, R>, signer: &Signer) -> Exit {
    let (session, layout) = (cluster.session, cluster.layout);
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
    if let Some(authority) = signer.authority.as_ref().filter(|_| !layout.has_had_quorum()) {
        screen.print(&format!(
            "Keep a copy of {} where nobody else can read it.",
            authority.key_path().display()
        ));
    }
    cluster.finish()
}
