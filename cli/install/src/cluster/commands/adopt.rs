//! `cli cluster adopt`: turns a running cluster that was installed by hand into one that `cli cluster`
//! manages.
//!
//! One plan covers both parts of the command: the [`adoption`] of the running daemons, and the steps of
//! [`up`] that follow it. A rerun inspects the daemons again, and skips those that are done.

use std::{fmt::Write as _, net::Ipv4Addr};

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, hosts::Host, output::with_causes};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore},
    wire::Service,
};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use super::{session::Session, survey, up};
use crate::cluster::{
    apply::steps::Cluster,
    args::{AdoptArgs, ConsentArgs},
    authority::Authority,
    planning::{
        adoption::{self, Adoption, Candidate},
        change::NetworkOptions,
        dns::Scope,
        inspected::InspectedHost,
        layout::{DesiredChange, Layout},
        plan::{self, OptionalFeatures},
        recognize::Survey,
        releases,
    },
    remote::Adopting,
};

/// A member through which the store is read before the adoption.
type Access<'a> = (&'a InspectedHost, &'a Daemon);

pub(crate) async fn run<R: Adopting>(session: &Session<'_, R>, args: &AdoptArgs) -> Result<Exit> {
    let consent = &args.maintenance.consent;
    let (survey, candidates) = match Box::pin(inspect(session, consent)).await? {
        Ok(found) => found,
        Err(exit) => return Ok(exit),
    };
    let count = candidates.len();
    let refuse = |findings: &[Finding]| {
        session.screen.print_check_results(count, findings);
        Ok(session.abort_on_problems())
    };

    let obstacles = adoption::reported_obstacles(&candidates);
    if !obstacles.is_empty() {
        return refuse(&obstacles);
    }
    let (store, access) = match read_store(session.remote, &candidates).await {
        Ok(found) => found,
        Err(finding) => return refuse(&[finding]),
    };
    let (adoption, mut layout) = match adoption::plan(survey, &candidates, &store, &session.seed) {
        Ok(planned) => planned,
        Err(findings) => return refuse(&findings),
    };

    let network = NetworkOptions::default();
    let desired = DesiredChange {
        may_add: true,
        open_ports: args.open_ports.then_some(true),
        network: Some(&network),
        ..DesiredChange::default()
    };
    layout.roster.choices.opens_ports |= args.open_ports;
    let layout = survey::check(session, layout, desired).await?;
    let features = features(session, consent);
    let planned = match up::plan(session, layout, (consent, &network), None, false, features).await? {
        Ok(planned) => planned,
        Err(exit) => return Ok(exit),
    };

    let authority = match find_authority(session, &planned.layout, &candidates, consent) {
        Ok(authority) => authority,
        Err(why) => return Ok(session.abort(&why)),
    };
    if adoption.hosts.is_empty() && plan::is_empty(&planned.layout) {
        return up::finish_without_changes(session, &planned.layout).await;
    }
    let text = describe(session, &adoption, &planned, &authority);
    if let Some(exit) = session.confirm(consent, &text, plan::stops_containers(&planned.layout))? {
        return Ok(exit);
    }

    let authority = session.authorities.keep(authority, &planned.layout.roster.hosts[0].host)?;
    if !adoption.hosts.is_empty() {
        Box::pin(adopt(session, &adoption, &planned.layout, &authority, access)).await?;
    }
    Box::pin(complete(session, consent, desired, &planned.layout, authority)).await
}

/// Inspects the hosts and their daemons. If a switch was cut short, finishes it first, because the store may
/// need that member. The inner error is the exit code.
async fn inspect<R: Adopting>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
) -> Result<Result<(Survey, Vec<Candidate>), Exit>> {
    loop {
        let Some(survey) = survey::survey(session, false).await? else { return Ok(Err(Exit::Usage)) };
        if !survey.failures.is_empty() {
            let failures = survey.failures.iter().map(|(login, why)| Finding::fatal("login", login, why));
            session.screen.print_check_results(survey.machines.len(), &failures.collect::<Vec<_>>());
            return Ok(Err(session.abort_on_problems()));
        }

        let find = async |machine: &InspectedHost| {
            let installation = session.remote.find_daemons(machine).await;
            let installation = installation.with_context(|| machine.facts.name.clone())?;
            anyhow::Ok(Candidate { machine: machine.clone(), installation })
        };
        let found = join_all(survey.machines.iter().map(|machine| find(&machine.inspected))).await;
        let candidates = found.into_iter().collect::<Result<Vec<_>>>()?;

        let unsupported = releases::unsupported_for_adoption(&candidates);
        if !unsupported.is_empty() {
            session.screen.print_check_results(candidates.len(), &unsupported);
            return Ok(Err(session.abort_on_problems()));
        }

        let unfinished = candidates
            .iter()
            .find_map(|candidate| Some((&candidate.machine, candidate.installation.unfinished.as_ref()?)));
        let Some((machine, switch)) = unfinished else { return Ok(Ok((survey, candidates))) };

        // The plan names its cluster by these hosts. Their addresses are not known without the store.
        let named = candidates
            .iter()
            .map(|candidate| Host::new(&candidate.machine.facts.name, Ipv4Addr::UNSPECIFIED));
        session.hosts.replace(named.collect());

        let name = &machine.facts.name;
        let service = switch.daemon.service.name();
        let text = format!("  {name}: finish the change to {service}.service. Then plan the remaining work");
        if let Some(exit) = session.confirm(consent, &text, false)? {
            return Ok(Err(exit));
        }
        session.remote.switch_daemon(machine, switch).await.with_context(|| name.clone())?;
        session.screen.step(&format!("{name}: {service}.service runs"));
    }
}

/// Reads the store through one of the members. Prefers a host with `admin.pem`, which authentication needs.
async fn read_store<'a>(
    remote: &impl Adopting,
    candidates: &'a [Candidate],
) -> Result<(ExistingStore, Access<'a>), Finding> {
    let mut found = Vec::new();
    let mut failure = String::new();
    for Candidate { machine, installation } in candidates {
        let Some(member) = installation.daemon(Service::Store) else { continue };
        match remote.read_existing_store(machine, member).await {
            Ok(store) => found.push((store, (machine, member))),
            Err(error) => failure = format!("{}: {}", machine.facts.name, with_causes(&error)),
        }
    }

    let best = found.into_iter().max_by_key(|(store, _)| (store.state.has_quorum, store.was_read_as_admin));
    best.ok_or_else(|| {
        let text = format!("the store cannot be read ({failure}): see `cli health`, and `cli help adoption`");
        Finding::fatal("store", "all hosts", text)
    })
}

/// Returns the features that `up` sets up. Containers are stopped for them only if the operator asks for it.
fn features<R>(session: &Session<'_, R>, consent: &ConsentArgs) -> OptionalFeatures<'static> {
    let mut features = session.default_features();
    if features.scope == Scope::Everywhere && !consent.restart_docker {
        features.scope = Scope::WithoutStops;
    }
    features
}

/// Opens the cluster's CA. The error says how to get its key, and continues "Nothing was changed".
fn find_authority<R>(
    session: &Session<'_, R>,
    layout: &Layout,
    candidates: &[Candidate],
    consent: &ConsentArgs,
) -> Result<Authority, String> {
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
        format!(
            ": {why}.{} If the key is lost, replace the CA first, as in `cli help adoption`.",
            on_host.unwrap_or_default()
        )
    })
}

fn describe<R>(session: &Session<'_, R>, adoption: &Adoption, planned: &up::Plan, ca: &Authority) -> String {
    // The switches issue these certificates, and their part of the plan says so.
    let mut layout = planned.layout.clone();
    for host in &adoption.hosts {
        let Some(target) = layout.targets.iter_mut().find(|target| target.id == host.id) else { continue };
        for name in host.switches.iter().flat_map(|switch| &switch.certificates) {
            target.work.certificates.retain(|other| other != name);
            target.work.restrict &= *name != "overlay";
        }
    }

    let mut text = adoption.describe(&layout);
    if let Some(root) = session.authorities.root_without(ca) {
        let _ = writeln!(text, "  copy the CA's key into {}, where later commands find it", root.display());
    }
    let remaining = plan::describe(&layout, &planned.network.to_string());
    format!("{text}{}\n{}", remaining.trim_end(), adoption::docker_restart_reason(&layout))
}

async fn adopt<R: Adopting>(
    session: &Session<'_, R>,
    adoption: &Adoption,
    layout: &Layout,
    authority: &Authority,
    (machine, member): Access<'_>,
) -> Result<()> {
    let name = &machine.facts.name;
    let backup =
        session.remote.back_up_existing_store(machine, member).await.with_context(|| name.clone())?;
    session.screen.step(&format!("the store's keys are saved in {name}:{backup}"));

    let mut cluster = Cluster::new(session.remote, session.screen, layout);
    cluster.switch_daemons(adoption, layout, authority).await?;
    cluster.record_adoption(adoption).await?;
    session.write_inventory(&layout.inventory())
}

/// Inspects the hosts again, and does the work of `cli cluster up`, which the operator has confirmed as
/// `announced`.
async fn complete<R: Adopting>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
    desired: DesiredChange<'_>,
    announced: &Layout,
    authority: Authority,
) -> Result<Exit> {
    let network = NetworkOptions::default();
    let Some(mut layout) = survey::inspect(session, desired).await? else { return Ok(Exit::Failure) };
    // The operator has seen the warnings.
    layout.findings.retain(|finding| finding.is_problem);
    let features = features(session, consent);
    let mut planned = match up::plan(session, layout, (consent, &network), None, false, features).await? {
        Ok(planned) => planned,
        Err(exit) => return Ok(exit),
    };

    for target in planned.layout.targets.iter().filter(|target| target.work.docker.stops_containers()) {
        if !announced.target(target.id).is_some_and(|target| target.work.docker.stops_containers()) {
            return Ok(session.abort(&format!(
                ": the remaining work would stop containers on {}, which the plan has not said. `cli cluster \
                 up` shows that work.",
                target.host.name
            )));
        }
    }

    planned.authority = Some(authority);
    let mut cluster = Cluster::new(session.remote, session.screen, &planned.layout);
    let Some(removed) = up::apply(session, &mut cluster, &mut planned, consent, &network).await? else {
        return Ok(session.abort_on_problems());
    };
    up::verify(session, &mut cluster, &planned, &removed).await
}
