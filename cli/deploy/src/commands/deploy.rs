//! `cli deploy`: loads a project, plans its release, and rolls it out.
//!
//! 1. The project is locked on all hosts, and inspected.
//! 2. After the confirmation, the hosts get the missing images. The plan is then computed again, because an image
//!    can turn out to be unchanged, or to have volumes.
//! 3. The hosts get the files and definitions, and the history is marked as unfinished.
//! 4. The replicas are replaced. If one fails, the current release of the history is restored, as far as
//!    that is safe for the data.
//! 5. The history and the store record the release.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result, anyhow};
use cli_common::{
    exit::Exit,
    output::with_causes,
    section::{count, english_list},
};
use cli_protocol::projects::{Config, Resolved, State, release::Release, requests};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::containers::{Health, Name};

use super::restore::restore;
use crate::{
    apply::{
        images,
        merges::Merges,
        ports, prepare,
        rollout::{Rollout, Timing},
    },
    args::DeployArgs,
    cluster::{Cluster, Host},
    planning,
    planning::{Options, Plan, World, adoption, describe, records, restore::Failed, steps},
    project,
    project::{Compose, Project, Source},
    session::{Refusal, Session, require_whole_cluster},
};

impl Compose for Host {
    async fn run(&self, config: Config) -> Result<Resolved> {
        self.request(requests::Config(config)).await
    }
}

pub(super) async fn run(ssh: &Ssh, screen: &Screen, args: &DeployArgs) -> Result<Exit, Refusal> {
    let location = args.directory.as_deref().or(args.file.first().map(AsRef::as_ref));
    screen.progress("connecting to the hosts");
    let cluster = Cluster::connect(ssh, &args.change.cluster, location, &args.change.skip).await?;
    require_whole_cluster(&cluster)?;

    if args.rollback {
        let name = rollback_project(&cluster, args).await?;
        return roll_back(Session::lock(cluster, screen, name).await?, args).await;
    }

    screen.progress("reading the project");
    let special_networks =
        cluster.docker_hosts().filter_map(Host::docker).flat_map(|docker| docker.special_networks.clone());
    let source = Source::read(resolver(&cluster)?, args, &special_networks.collect()).await?;
    deploy(Session::lock(cluster, screen, source.name.clone()).await?, &source, args).await
}

/// Returns the host whose Compose resolves the project. It is always the same one, because the output of Compose
/// varies with its version, and a changed definition replaces the containers. Store hosts are the most trusted.
fn resolver(cluster: &Cluster) -> Result<&Host> {
    let problem = |host: &Host| host.docker().and_then(|docker| docker.compose_problem.clone());
    let best = cluster.docker_hosts().min_by_key(|host| (problem(host).is_some(), !host.listed.is_store));
    let best = best.context("no host of the cluster has Docker: install it, and run `cli cluster up`")?;
    problem(best).map_or(Ok(best), |why| Err(anyhow!("{}: {why}", best.name())))
}

/// Returns the project that the argument of `--rollback` means: a deployed project, or else a directory.
async fn rollback_project(cluster: &Cluster, args: &DeployArgs) -> Result<Name> {
    let deployed: Vec<&Name> =
        cluster.registry.iter().flat_map(|registry| registry.deployments.keys()).collect();
    let argument = args.project_name.as_deref().or(args.directory.as_deref().and_then(Path::to_str));
    if let Some(name) = deployed.iter().find(|name| Some(name.as_str()) == argument) {
        return Ok((*name).clone());
    }

    if let Some(directory) = args.directory.as_ref().filter(|directory| !directory.is_dir()) {
        let known = if deployed.is_empty() { "none".to_owned() } else { english_list(deployed) };
        return Err(anyhow!(
            "{} is neither a directory nor one of the deployed projects ({known})",
            directory.display()
        ));
    }
    project::name(resolver(cluster)?, args).await
}

async fn deploy(mut session: Session<'_>, source: &Source, args: &DeployArgs) -> Result<Exit, Refusal> {
    let mut options = Options {
        hosts: args.host.iter().map(|name| session.cluster.resolve(name)).collect::<Result<_>>()?,
        pulls: args.pull,
        recreate: args.recreate.iter().cloned().collect(),
        accept_data: args.accept_data.iter().cloned().collect(),
        ..Options::default()
    };

    let mut data = source.possible_data();
    let world = session.survey(&BTreeSet::new(), &data).await?;
    let project = &project::load(source, &world.existing())?;
    data.extend(adoption::old_paths(project, &world));

    let (world, own_images) = tokio::join!(survey(&session, project, &data), images::find_own(project));
    let mut world = World { own_images, ..world? };
    if let Some(host) = options.hosts.iter().find(|host| !world.has_host(host)) {
        return Err(anyhow!("{host} has no Docker: install it, and run `cli cluster up`").into());
    }

    // Even a command that refuses has seen that a copy is outdated, which the next one may not.
    if world.ledger.data.values().any(|record| !record.outdated.is_empty()) && world.current.is_some() {
        session.save_ledger().await?;
    }

    let mut plan = planning::plan(project, &world, &options).map_err(Refusal)?;
    let mut merges = Merges::new(&plan.release, Some(project), &world)?;
    if !confirm(&session, &plan, &merges, &world, Some(project), args).await? {
        return Ok(Exit::Unchanged);
    }

    if !plan.stages.is_empty() {
        let prepared = async {
            // The hosts may also have changed while the prompt was waiting.
            options.fetched = images::fetch_missing(&session, project, &plan, &world, args.pull).await?;
            world = World { own_images: world.own_images.clone(), ..survey(&session, project, &data).await? };
            plan = planning::plan(project, &world, &options).map_err(Refusal)?;
            merges = Merges::new(&plan.release, Some(project), &world)?;
            session.print_notes(&describe::notes(project, &plan, &world));
            prepare::prepare(&session, project, &plan, &world, &options.fetched).await?;
            Ok::<_, Refusal>(merges.prepare(&session).await?)
        };
        let prepared = prepared.await;
        session.end_builds(&project.sources()).await;
        prepared?;
    }

    if plan.stages.is_empty() {
        merges.prepare(&session).await?;
        return Ok(finish_without_steps(&mut session, plan.release, &merges, &world).await);
    }

    if session.history.current.is_none()
        && let Some(adopted) = records::adopted(&world, &plan.release, &project.disabled)
    {
        prepare::save_adopted(&session, &adopted, &world).await?;
        session.history.current = Some(adopted);
    }
    session.history.is_unfinished = true;
    roll_out(session, plan, &merges, &world, args).await
}

/// Inspects the project, and looks for its images, for its data, and for these further paths.
async fn survey(session: &Session<'_>, project: &Project, paths: &BTreeSet<String>) -> Result<World> {
    let images: BTreeSet<String> = project.services.values().map(|draft| draft.image.clone()).collect();
    let mounts = project.services.values().flat_map(|draft| &draft.service.mounts);
    let mut data: BTreeSet<String> =
        mounts.filter_map(|mount| mount.data.local_name()).map(str::to_owned).collect();
    data.extend(paths.iter().chain(project.writable.keys()).cloned());

    let mut world = World { disabled: project.disabled.clone(), ..session.survey(&images, &data).await? };
    adoption::assume_links(project, &mut world);
    Ok(world)
}

/// Shows the plan, and asks for confirmation if it changes anything. A rollback has no `project`.
async fn confirm(
    session: &Session<'_>,
    plan: &Plan,
    merges: &Merges,
    world: &World,
    project: Option<&Project>,
    args: &DeployArgs,
) -> Result<bool, Refusal> {
    let preview = merges.preview(session, world, &args.accept_data.iter().cloned().collect()).await?;
    if !preview.problems.is_empty() {
        return Err(Refusal(preview.problems));
    }

    let mut notes = match project {
        Some(project) => describe::notes(project, plan, world),
        None => describe::rollback_notes(plan, world),
    };
    notes.extend(preview.notes);
    let ports = ports::preview(session, &plan.release).await?;
    if plan.stages.is_empty() && preview.lines.is_empty() && ports.is_empty() {
        session.print_notes(&notes);
        return Ok(true);
    }

    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    let text = preview.lines + &describe::describe(plan, world, project) + &ports;
    Ok(session.confirm(&args.change, &text, &notes)?)
}

async fn roll_back(mut session: Session<'_>, args: &DeployArgs) -> Result<Exit, Refusal> {
    let Some(target) = session.history.rollback_target() else {
        let project = &session.project;
        return Err(
            anyhow!("{project} has no earlier release. To remove it, run `cli undeploy {project}`").into()
        );
    };

    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    let plan = planning::plan_rollback(target, &world, &args.accept_data.iter().cloned().collect())
        .map_err(Refusal)?;
    let merges = Merges::new(&plan.release, None, &world)?;
    if !confirm(&session, &plan, &merges, &world, None, args).await? {
        return Ok(Exit::Unchanged);
    }
    if plan.stages.is_empty() {
        return Ok(finish_without_steps(&mut session, plan.release, &merges, &world).await);
    }
    roll_out(session, plan, &merges, &world, args).await
}

async fn roll_out(
    mut session: Session<'_>,
    plan: Plan,
    merges: &Merges,
    world: &World,
    args: &DeployArgs,
) -> Result<Exit, Refusal> {
    if let Some(current) = &mut session.history.current {
        records::learn_ports(current, world);
    }
    session.add_addresses(&plan.release, world).await?;
    session.save_history().await?;
    ports::take_over(&mut session, &plan.release, world).await?;

    let timing = Timing { port_timeout: args.port_timeout, drain_wait: args.drain_wait };
    let model = if args.rollback { Some(&plan.release) } else { session.history.current.as_ref() };
    let mut rollout = Rollout::new(&session, &plan.release, model, world, timing);
    let result = match merges.apply(&session).await {
        Ok(applied) => rollout.run(&plan.stages).await.inspect_err(|_| session.print_notes(&applied.lasting)),
        Err(error) => Err(error),
    };
    let Rollout { touched, completed, .. } = rollout;

    if let Err(error) = result {
        session.screen.fail(&with_causes(&error));
        let accepted = args.accept_data.iter().cloned().collect();
        restore(
            &mut session,
            Failed { release: &plan.release, touched: &touched, accepted: &accepted },
            world,
            timing,
        )
        .await;
        return Ok(Exit::Failure);
    }

    let mut release = plan.release;
    for (name, service) in &mut release.services {
        service.is_job |= completed.contains(name);
    }
    let finished = async {
        session.end_drains().await?;
        let world = World {
            disabled: world.disabled.clone(),
            ..session.survey(&BTreeSet::new(), &BTreeSet::new()).await?
        };
        claim_all(&session, &release, &world).await?;
        record(&mut session, release, &world).await?;
        anyhow::Ok(world)
    };
    Ok(match finished.await {
        Ok(world) => report(&session, &world, "is deployed"),
        Err(error) => not_recorded(&session, &error),
    })
}

/// Ends a command whose containers are all as they should be. An interrupted command may not have recorded that.
async fn finish_without_steps(
    session: &mut Session<'_>,
    release: Release,
    merges: &Merges,
    world: &World,
) -> Exit {
    let changes_ports =
        ports::changes(session, &release).is_ok_and(|changes| changes.iter().any(|ports| !ports.is_empty()));
    let outcome = match merges.apply(session).await {
        Ok(applied) if applied.has_changes || changes_ports => "is deployed",
        Ok(_) => "is up to date",
        Err(error) => {
            session.screen.fail(&with_causes(&error));
            return Exit::Failure;
        }
    };

    let is_current =
        session.history.current.as_ref().is_some_and(|current| {
            current.is_equivalent(&release) && current.followed().eq(release.followed())
        });
    let recorded = async {
        claim_all(session, &release, world).await?;
        if !is_current
            || changes_ports
            || session.history.is_unfinished
            || session.is_store_outdated(&release, world)
        {
            session.add_addresses(&release, world).await?;
            record(session, release, world).await?;
        }
        anyhow::Ok(())
    };
    match recorded.await {
        Ok(()) => report(session, world, outcome),
        Err(error) => not_recorded(session, &error),
    }
}

/// Records the data of a release that runs. A service can also give up a host without starting a replica.
async fn claim_all(session: &Session<'_>, release: &Release, world: &World) -> Result<()> {
    session
        .claim(release.services.keys().filter(|name| !world.disabled.contains(*name)), release, world)
        .await
}

/// Makes `release` the current one.
async fn record(session: &mut Session<'_>, mut release: Release, world: &World) -> Result<()> {
    session.activate_instances(&release, world).await?;
    ports::publish(session, &release).await?;
    for (name, service) in &mut release.services {
        if let Some(same) = world.current_service(name).filter(|current| current.revision == service.revision)
        {
            service.listening.clone_from(&same.listening);
            service.exposed.clone_from(&same.exposed);
        }
    }
    records::learn_ports(&mut release, world);

    let known = world.record.services.keys().chain(session.history.services().map(|(name, _)| name));
    let removed: BTreeSet<&String> = known.filter(|name| !release.services.contains_key(*name)).collect();
    let removed = removed.into_iter().map(|name| session.service_name(name)).collect::<Result<_>>()?;

    session.settle(&world.disabled);
    session.history.complete(release.clone());
    session.save_history().await?;
    session.save_record(&release, world, removed).await?;
    session.clean(None).await;
    Ok(())
}

fn not_recorded(session: &Session<'_>, error: &anyhow::Error) -> Exit {
    session.screen.fail(&format!(
        "the release runs, but is not recorded: {}. Run the same command again",
        with_causes(error)
    ));
    Exit::Failure
}

/// Prints the last line. An unchanged replica that does not work makes the command fail, although it is left alone.
fn report(session: &Session<'_>, world: &World, outcome: &str) -> Exit {
    let project = &session.project;
    let mut exit = Exit::Success;
    for (host, container) in world.containers() {
        let trouble = match container.state {
            State::Restarting => "keeps restarting",
            State::Paused => "is paused",
            State::Running if container.health == Health::Unhealthy => "is unhealthy",
            State::Running | State::Created | State::Exited => continue,
        };
        session.screen.print(&format!(
            "{host}: {} {trouble}: see `cli logs {}.{project}`",
            container.name, container.service
        ));
        exit = Exit::Failure;
    }

    let running: Vec<&String> =
        world.containers().filter(|(_, container)| container.is_running()).map(|(host, _)| host).collect();
    let hosts: BTreeSet<_> = running.iter().collect();
    let place = if hosts.is_empty() { String::new() } else { format!(" on {}", english_list(hosts)) };
    session
        .screen
        .step(&format!("{project} {outcome}, with {} running{place}", count(running.len(), "replica")));
    if !world.skipped.is_empty() {
        session
            .screen
            .print(&format!("Note: repeat the command when {} is back.", english_list(&world.skipped)));
    }
    exit
}
