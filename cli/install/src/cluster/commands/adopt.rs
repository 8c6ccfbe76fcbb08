//! `cli cluster adopt`: turns a running cluster that was installed by hand into one that `cli cluster`
//! manages.
//!
//! The first plan is the [`adoption`] of the running daemons. The hosts are then inspected again, and the
//! second plan is that of [`up`]. A rerun skips the daemons that are done.

use std::{fmt::Write as _, net::Ipv4Addr};

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, hosts::Host, output::with_causes};
use cli_protocol::cluster::{
    adoption::{ExistingStore, FileId, Stage},
    requests,
    wire::Service,
};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use super::{
    ca_keys, clients, survey, undo_adoption,
    up::{self, PlanRequest},
};
use crate::cluster::{
    apply::{cluster::Cluster, cutover::Cutover},
    args::{AdoptArgs, ConsentArgs},
    authority::Authority,
    planning::{
        adoption::{self, Adoption, Candidate, Step},
        change::NetworkOptions,
        dns::Scope,
        inspected::InspectedHost,
        layout::{DesiredChange, Layout},
        plan::Wishes,
        recognize::Survey,
        step::Plan,
        target::Target,
    },
    remote::Remote,
    session::{Refusal, Session},
};

const LOST_HOST: &str = "If that host is lost for good, leave it out";

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, args: &AdoptArgs) -> Result<Exit> {
    let consent = &args.maintenance.consent;
    let (survey, candidates) = Box::pin(inspect(session, consent)).await?;
    let count = candidates.len();

    require_none(session, count, &adoption::reported_obstacles(&candidates))?;
    let found = read_store(session.remote, &candidates).await;
    let (store, through) = found.map_err(|finding| refuse(session, count, &[finding]))?;
    let planned = adoption::plan(survey, &candidates, &store, &session.seed);
    let (adoption, mut layout) = planned.map_err(|findings| refuse(session, count, &findings))?;

    let network = NetworkOptions::default();
    let desired = DesiredChange {
        may_add: true,
        open_ports: args.open_ports.then_some(true),
        network: Some(&network),
        ..DesiredChange::default()
    };
    layout.roster.choices.opens_ports |= args.open_ports;
    let mut layout = Box::pin(survey::check(session, layout, desired)).await?;
    if adoption.hosts.is_empty() {
        return Box::pin(complete(session, consent, layout, false)).await;
    }
    layout.findings.retain(|finding| !adoption.resolves(finding));
    layout.findings.extend(adoption.conflicts(&layout));
    let shown = layout.findings.iter().filter(|finding| !adoption.is_about_unused_runtime(finding));
    session.accept_findings(count, shown.cloned().collect())?;

    let authority = find_authority(session, &layout, &candidates, consent)?;
    let steps = adoption.steps(&layout, through, session.default_features().restrict_workers);
    let mut text = adoption::describe(&steps, &layout);
    text += &clients::announce_api_servers(session, &layout);
    if let Some(root) = session.authorities.root_without(&authority) {
        let _ = writeln!(text, "  copy the CA's key into {}, where later commands find it", root.display());
    }
    text += &Box::pin(announce_ca_keys(session, &layout, &adoption, &authority)).await;
    session.confirm(consent, &text, steps.iter().any(Step::stops_containers))?;

    let authority = session.authorities.keep(authority, &layout.roster.hosts[0].host)?;
    let mut cluster = Cluster::new(session, &layout);
    for step in &steps {
        Box::pin(step.run(&mut cluster, &authority)).await?;
    }

    let mut adopted = survey::inspect(session, desired).await?;
    let was_shown = |finding: &Finding| {
        layout.findings.iter().any(|shown| shown.check == finding.check && shown.host == finding.host)
    };
    adopted.findings.retain(|finding| finding.is_problem || !was_shown(finding));
    Box::pin(complete(session, consent, adopted, true)).await
}

/// Returns the lines for the first plan that announce which copies of the CA's key the second one deletes.
/// The second plan warns of the others.
async fn announce_ca_keys<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    adoption: &Adoption,
    authority: &Authority,
) -> String {
    if !session.default_features().restrict_workers {
        return String::new();
    }

    // The copy that this command is about to make differs from every file that exists.
    let new_copy = session.authorities.root_without(authority).map(|_| FileId::default());
    let kept = new_copy.or(session.authorities.kept_key(&authority.pem));
    let record = |target: &Target| {
        let host = adoption.hosts.iter().find(|host| host.id == target.id);
        host.map_or_else(|| adoption::record::read(&target.machine), |host| host.record.clone())
    };
    let step = ca_keys::plan(session.remote, layout, record, kept, &mut Vec::new()).await;
    step.map_or_default(|step| Plan { steps: vec![step], ..Plan::default() }.describe(layout))
}

/// Prints the problems of this many hosts, none of which `--ignore` overrides.
pub(super) fn refuse<R>(session: &Session<'_, R>, count: usize, problems: &[Finding]) -> Refusal {
    session.screen.print_check_results(count, problems);
    Refusal::Problems
}

fn require_none<R>(session: &Session<'_, R>, count: usize, problems: &[Finding]) -> Result<(), Refusal> {
    if problems.is_empty() { Ok(()) } else { Err(refuse(session, count, problems)) }
}

pub(super) async fn find_daemons(
    remote: &impl Remote,
    machines: &[&InspectedHost],
) -> Result<Vec<Candidate>> {
    let find = async |machine: &InspectedHost| {
        let installation = remote.request(machine, requests::FindDaemons).await;
        let installation = installation.with_context(|| machine.facts.name.clone())?;
        anyhow::Ok(Candidate { machine: machine.clone(), installation })
    };
    join_all(machines.iter().map(|&machine| find(machine))).await.into_iter().collect()
}

/// Inspects the hosts and their daemons. If a change of a daemon was cut short, finishes it first, because
/// the store may need that member.
pub(super) async fn inspect<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
) -> Result<(Survey, Vec<Candidate>)> {
    loop {
        let survey = survey::survey(session, false).await?;
        let failures = survey
            .failures
            .iter()
            .map(|(login, why)| Finding::fatal("login", login, format!("{why}. {LOST_HOST}")));
        require_none(session, survey.machines.len(), &Vec::from_iter(failures))?;

        let machines: Vec<_> = survey.machines.iter().map(|machine| &machine.inspected).collect();
        let candidates = find_daemons(session.remote, &machines).await?;
        require_none(session, candidates.len(), &adoption::unsupported_releases(&candidates))?;

        // A plan names its cluster by these hosts. Their addresses are not known without the store.
        let named = candidates
            .iter()
            .map(|candidate| Host::new(&candidate.machine.facts.name, Ipv4Addr::UNSPECIFIED));
        session.hosts.replace(named.collect());

        if !Box::pin(finish_interrupted(session, consent, &candidates)).await? {
            return Ok((survey, candidates));
        }
    }
}

/// Finishes one change that was cut short. Returns whether there was one.
async fn finish_interrupted<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
    candidates: &[Candidate],
) -> Result<bool> {
    let confirm =
        |work: &str| session.confirm(consent, &format!("  {work}. Then plan the remaining work"), false);

    let mut cutovers = candidates.iter().filter_map(|host| host.installation.cutover.as_ref());
    if let Some(unfinished) = cutovers.find(|progress| !progress.has_ended()) {
        confirm("end the change between etcd and the store that was cut short, as the members decide")?;
        let takes_part = |host: &&Candidate| {
            host.installation.cutover.as_ref().is_some_and(|progress| progress.id == unfinished.id)
        };
        let machines = candidates.iter().filter(takes_part).map(|host| &host.machine).collect();
        let outcome = Cutover { session, id: &unfinished.id, machines }.settle().await?;
        outcome.require_all_hosts()?;
        session.screen.step(&format!("the members run {}", outcome.winner.name()));
        return Ok(true);
    }

    for host @ Candidate { machine, installation } in candidates {
        let name = &machine.facts.name;
        if let Some(way_back) = installation.ways_back.iter().find(|way| way.stage == Stage::Returning) {
            confirm(&format!("{name}: finish the return of {} to its old unit", way_back.service.name()))?;
            undo_adoption::restore(session, host, way_back.service).await?;
            return Ok(true);
        }
        if let Some(switch) = &installation.unfinished {
            let service = switch.daemon.service.name();
            confirm(&format!("{name}: finish the change to {service}.service"))?;
            let request = requests::SwitchDaemon { switch: switch.clone() };
            session.remote.request(machine, request).await.with_context(|| name.clone())?;
            session.screen.step(&format!("{name}: {service}.service runs"));
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the store through one of the members, and returns that member's host too. Prefers a host with
/// `admin.pem`, which authentication needs.
pub(super) async fn read_store<'a>(
    remote: &impl Remote,
    candidates: &'a [Candidate],
) -> Result<(ExistingStore, &'a Candidate), Finding> {
    let prefix = adoption::prefix(candidates);
    let mut found = Vec::new();
    let mut failure = "no member runs".to_owned();
    for candidate @ Candidate { machine, installation } in candidates {
        let name = &machine.facts.name;
        let Some(member) = installation.daemon(Service::Store) else {
            if let Some(obstacle) = installation.obstacles.first() {
                failure = format!("{name}: {obstacle}");
            }
            continue;
        };
        let request = requests::ReadExistingStore { member: member.clone(), prefix: prefix.to_owned() };
        match remote.request(machine, request).await {
            Ok(store) => found.push((store, candidate)),
            Err(error) => failure = format!("{name}: {}", with_causes(&error)),
        }
    }

    let best = found.into_iter().max_by_key(|(store, _)| (store.state.has_quorum, store.was_read_as_admin));
    best.ok_or_else(|| {
        let text = format!("the store cannot be read ({failure}): see `cli health`, and `cli help adoption`");
        Finding::fatal("store", "all hosts", text)
    })
}

/// Opens the cluster's CA. The refusal says how to get its key.
fn find_authority<R>(
    session: &Session<'_, R>,
    layout: &Layout,
    candidates: &[Candidate],
    consent: &ConsentArgs,
) -> Result<Authority, Refusal> {
    session.authorities.find(&layout.trusted().pem, consent.ca.as_deref()).map_err(|error| {
        let why = match consent.ca {
            Some(_) => with_causes(&error),
            None => {
                "each host gets its own certificates from the cluster's CA, so pass the directory with its \
                     ca-key.pem as --ca DIR"
                    .to_owned()
            }
        };
        let on_host = candidates.iter().find_map(|Candidate { machine, installation }| {
            let path = installation.daemons.iter().find_map(|daemon| daemon.ca_key.as_ref())?;
            Some(format!(" {} has such a key in {path}.", machine.facts.name))
        });
        Refusal::Because(format!(
            ": {why}.{} If the key is lost, replace the CA first, as in `cli help adoption`.",
            on_host.unwrap_or_default()
        ))
    })
}

/// Does the work of `cli cluster up`. If that work `is_announced` in a plan that the operator has confirmed,
/// this asks again only before it stops containers.
async fn complete<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
    mut layout: Layout,
    is_announced: bool,
) -> Result<Exit> {
    // Containers are stopped for the optional features only if the operator asks for it.
    let mut features = session.default_features();
    if features.scope == Scope::Everywhere && !consent.restart_docker {
        features.scope = Scope::WithoutStops;
    }
    let network = &NetworkOptions::default();
    let wishes = Wishes { features, network, may_stop_containers: consent.restart_docker };
    let request = PlanRequest { wishes, departure: None, may_restart_store: false };

    let mut plan = Box::pin(up::plan(session, &mut layout, &request)).await?;
    clients::register_api_servers(session, &layout, &mut plan);
    if plan.is_empty(&layout) && !is_announced {
        return up::finish_without_changes(session, &layout).await;
    }
    let mut signer = up::find_signer(session, &layout, &plan, consent)?;
    if !plan.is_empty(&layout) {
        let reasons = plan.describe_docker_reasons(&layout);
        session.print_plan(&format!("{}\n{reasons}", plan.describe(&layout).trim_end()));
    }
    let stops_containers = plan.stops_containers(&layout);
    if stops_containers || !is_announced {
        session.ask(consent, stops_containers)?;
    }

    let mut cluster = Cluster::new(session, &layout);
    plan.run(&mut cluster, &mut signer).await?;
    Ok(up::finish(&cluster, &signer))
}
