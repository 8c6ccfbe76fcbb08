//! `cli cluster adopt`: turns a running cluster that was installed by hand into one that `cli cluster`
//! manages.
//!
//! The first plan is the [`adoption`] of the running daemons. The hosts are then inspected again, and the
//! second plan is that of [`up`]. A rerun skips the daemons that are done.

use std::{fmt::Write as _, net::Ipv4Addr};

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, hosts::Host, output::with_causes};
use cli_protocol::cluster::{adoption::ExistingStore, requests, wire::Service};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use super::{
    clients, survey,
    up::{self, PlanRequest},
};
use crate::cluster::{
    apply::cluster::Cluster,
    args::{AdoptArgs, ConsentArgs},
    authority::Authority,
    planning::{
        adoption::{self, Candidate, Step},
        change::NetworkOptions,
        dns::Scope,
        inspected::InspectedHost,
        layout::{DesiredChange, Layout},
        plan::Wishes,
        recognize::Survey,
    },
    remote::Remote,
    session::{Refusal, Session},
};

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
    session.accept_findings(count, layout.findings.clone())?;

    let authority = find_authority(session, &layout, &candidates, consent)?;
    let steps = adoption.steps(&layout, through, session.default_features().restrict_workers);
    let mut text = adoption::describe(&steps, &layout);
    text += &clients::announce_api_servers(session, &layout);
    if let Some(root) = session.authorities.root_without(&authority) {
        let _ = writeln!(text, "  copy the CA's key into {}, where later commands find it", root.display());
    }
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

/// Prints the problems of this many hosts, none of which `--ignore` overrides.
fn refuse<R>(session: &Session<'_, R>, count: usize, problems: &[Finding]) -> Refusal {
    session.screen.print_check_results(count, problems);
    Refusal::Problems
}

fn require_none<R>(session: &Session<'_, R>, count: usize, problems: &[Finding]) -> Result<(), Refusal> {
    if problems.is_empty() { Ok(()) } else { Err(refuse(session, count, problems)) }
}

/// Inspects the hosts and their daemons. If a switch was cut short, finishes it first, because the store may
/// need that member.
async fn inspect<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
) -> Result<(Survey, Vec<Candidate>)> {
    loop {
        let survey = survey::survey(session, false).await?;
        let failures = survey.failures.iter().map(|(login, why)| Finding::fatal("login", login, why));
        require_none(session, survey.machines.len(), &failures.collect::<Vec<_>>())?;

        let find = async |machine: &InspectedHost| {
            let installation = session.remote.request(machine, requests::FindDaemons).await;
            let installation = installation.with_context(|| machine.facts.name.clone())?;
            anyhow::Ok(Candidate { machine: machine.clone(), installation })
        };
        let found = join_all(survey.machines.iter().map(|machine| find(&machine.inspected))).await;
        let candidates = found.into_iter().collect::<Result<Vec<_>>>()?;
        require_none(session, candidates.len(), &adoption::unsupported_releases(&candidates))?;

        let unfinished = candidates
            .iter()
            .find_map(|candidate| Some((&candidate.machine, candidate.installation.unfinished.as_ref()?)));
        let Some((machine, switch)) = unfinished else { return Ok((survey, candidates)) };

        // The plan names its cluster by these hosts. Their addresses are not known without the store.
        let named = candidates
            .iter()
            .map(|candidate| Host::new(&candidate.machine.facts.name, Ipv4Addr::UNSPECIFIED));
        session.hosts.replace(named.collect());

        let name = &machine.facts.name;
        let service = switch.daemon.service.name();
        let text = format!("  {name}: finish the change to {service}.service. Then plan the remaining work");
        session.confirm(consent, &text, false)?;
        let request = requests::SwitchDaemon { switch: switch.clone() };
        session.remote.request(machine, request).await.with_context(|| name.clone())?;
        session.screen.step(&format!("{name}: {service}.service runs"));
    }
}

/// Reads the store through one of the members, and returns that member's host too. Prefers a host with
/// `admin.pem`, which authentication needs.
async fn read_store<'a>(
    remote: &impl Remote,
    candidates: &'a [Candidate],
) -> Result<(ExistingStore, &'a Candidate), Finding> {
    let mut found = Vec::new();
    let mut failure = String::new();
    for candidate @ Candidate { machine, installation } in candidates {
        let Some(member) = installation.daemon(Service::Store) else { continue };
        match remote.request(machine, requests::ReadExistingStore { member: member.clone() }).await {
            Ok(store) => found.push((store, candidate)),
            Err(error) => failure = format!("{}: {}", machine.facts.name, with_causes(&error)),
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
