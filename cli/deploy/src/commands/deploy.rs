//! `cli deploy`: loads a project, plans its release, and rolls it out.
//!
//! 1. The project is locked on all hosts, and inspected.
//! 2. After the confirmation, the hosts get the missing images. The plan is then computed again, because an image
//!    can turn out to be unchanged, or to have volumes.
//! 3. The hosts get the files and definitions, and the history is marked as unfinished.
//! 4. The replicas are replaced. If one fails, the current release of the history is restored.
//! 5. The history and the store record the release.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result, anyhow};
use cli_common::{
    exit::Exit,
    output::with_causes,
    section::{count, english_list},
};
use cli_install::cluster::{screen::Screen, transport::ssh::Ssh};
use overlay_api::containers::{Health, Name};

use crate::{
    apply::{
        images, prepare,
        rollout::{Rollout, Timing},
    },
    args::DeployArgs,
    cluster::{Cluster, Host},
    planning::{
        self, Options, Plan, World, describe, records,
        steps::{self, Purpose},
    },
    project::{self, Compose, Project},
    protocol::{Config, Request, Resolved, State},
    release::Release,
    session::{Refusal, Session, require_whole_cluster},
};

impl Compose for Host {
    async fn run(&self, config: Config) -> Result<Resolved> {
        self.request(Request::Config(config)).await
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
    let project = project::load(resolver(&cluster)?, args, &special_networks.collect()).await?;
    deploy(Session::lock(cluster, screen, project.name.clone()).await?, &project, args).await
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

async fn deploy(mut session: Session<'_>, project: &Project, args: &DeployArgs) -> Result<Exit, Refusal> {
    let mut options = Options {
        hosts: args.host.iter().map(|name| session.cluster.resolve(name)).collect::<Result<_>>()?,
        pulls: args.pull,
        recreate: args.recreate.iter().cloned().collect(),
        accept_data: args.accept_data.iter().cloned().collect(),
        ..Options::default()
    };
    let images: BTreeSet<String> = project.services.values().map(|draft| draft.image.clone()).collect();
    let mounts = project.services.values().flat_map(|draft| &draft.service.mounts);
    let data: BTreeSet<String> =
        mounts.filter_map(|mount| mount.data.local_name()).map(str::to_owned).collect();

    let (world, own_images) = tokio::join!(session.survey(&images, &data), images::find_own(project));
    let mut world = World { own_images, ..world? };
    if let Some(host) = options.hosts.iter().find(|host| !world.has_host(host)) {
        return Err(anyhow!("{host} has no Docker: install it, and run `cli cluster up`").into());
    }

    let mut plan = planning::plan(project, &world, &options).map_err(Refusal)?;
    let notes = describe::notes(project, &plan, &world);
    if plan.stages.is_empty() {
        session.print_notes(&notes);
        return Ok(finish_without_steps(&mut session, plan.release, &world).await);
    }
    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    if !session.confirm(&args.change, &describe::describe(&plan, &world, Some(project)), &notes)? {
        return Ok(Exit::Unchanged);
    }

    // The hosts may also have changed while the prompt was waiting.
    options.fetched = images::fetch_missing(&session, project, &plan, &world, args.pull).await?;
    world = World { own_images: world.own_images, ..session.survey(&images, &data).await? };
    plan = planning::plan(project, &world, &options).map_err(Refusal)?;
    if plan.stages.is_empty() {
        return Ok(finish_without_steps(&mut session, plan.release, &world).await);
    }
    prepare::prepare(&session, project, &plan, &world).await?;

    if session.history.current.is_none()
        && let Some(adopted) = records::adopted(&world, &plan.release, &project.disabled)
    {
        prepare::save_adopted(&session, &adopted, &world).await?;
        session.history.current = Some(adopted);
    }
    session.history.is_unfinished = true;
    roll_out(session, plan, &world, args).await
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
    if plan.stages.is_empty() {
        return Ok(finish_without_steps(&mut session, plan.release, &world).await);
    }

    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    if !session.confirm(&args.change, &describe::describe(&plan, &world, None), &[])? {
        return Ok(Exit::Unchanged);
    }
    roll_out(session, plan, &world, args).await
}

async fn roll_out(
    mut session: Session<'_>,
    plan: Plan,
    world: &World,
    args: &DeployArgs,
) -> Result<Exit, Refusal> {
    if let Some(current) = &mut session.history.current {
        records::learn_ports(current, world);
    }
    session.add_addresses(&plan.release, world).await?;
    session.save_history().await?;

    let timing = Timing { port_timeout: args.port_timeout, drain_wait: args.drain_wait };
    let model = if args.rollback { Some(&plan.release) } else { session.history.current.as_ref() };
    let mut rollout = Rollout::new(&session, &plan.release, model, world, timing);
    let result = rollout.run(&plan.stages).await;
    let Rollout { touched, completed, .. } = rollout;

    if let Err(error) = result {
        session.screen.fail(&with_causes(&error));
        match restore(&mut session, touched, timing).await {
            Ok(outcome) => {
session.clean(Some(&plan.release)).await;
session.screen.print(outcome);
}
            Err(error) => session.screen.print(&format!(
                "The previous release is not completely restored: {}\n`cli ps {1}` shows what runs. When the cause is \
                 fixed, deploy again, or run `cli deploy --rollback {1}`.",
                with_causes(&error),
                session.project
            )),
        }
        return Ok(Exit::Failure);
    }

    let mut release = plan.release;
    for (name, service) in &mut release.services {
        service.is_job |= completed.contains(name);
    }
    let finished = async {
        session.end_drains().await?;
        let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
        record(&mut session, release, &world).await?;
        anyhow::Ok(world)
    };
    Ok(match finished.await {
        Ok(world) => report(&session, &world, "is deployed"),
        Err(error) => not_recorded(&session, &error),
    })
}

/// Returns the services that the failed command has touched to the current release. Returns a sentence on the outcome.
async fn restore(
    session: &mut Session<'_>,
    mut touched: BTreeSet<String>,
    timing: Timing,
) -> Result<&'static str> {
    let release = session.history.current.clone().unwrap_or_default();
    let (world, mut errors) = session.survey_responding(&BTreeSet::new(), &BTreeSet::new()).await;

    // An interrupted command may have changed further services.
    for (_, container) in world.containers() {
        let current = release.services.get(&container.service);
        if current.is_some_and(|current| current.revision != container.revision) {
            touched.insert(container.service.clone());
        }
    }

    let stages = steps::compute(&release, &world, Purpose::Restore { touched: &touched });
    let mut rollout = Rollout::new(session, &release, Some(&release), &world, timing);
    let mut failed = BTreeSet::new();
    for stage in &stages {
        // The new replicas of a service are better than none, but the other services can still be restored.
        if stage.iter().all(|step| failed.contains(&step.service)) {
            continue;
        }
        if let Err(error) = rollout.run_stage(stage).await {
            failed.extend(stage.iter().map(|step| &step.service));
            errors.push(error);
        }
    }

    errors.extend(session.end_drains().await.err());
    if !errors.is_empty() {
        return Err(errors.swap_remove(0));
    }

    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    session.activate_instances(&release, &world).await?;
    session.history.is_unfinished = false;
    session.save_history().await?;

    Ok(if release.services.is_empty() {
        "The deployment has failed, and its containers are removed. Its volumes are kept."
    } else {
        "The deployment has failed, and the previous release is restored."
    })
}

/// Ends a command whose containers are all as they should be. An interrupted command may not have recorded that.
async fn finish_without_steps(session: &mut Session<'_>, release: Release, world: &World) -> Exit {
    let is_current = session.history.current.as_ref().is_some_and(|current| current.is_equivalent(&release));
    if !is_current || session.history.is_unfinished || session.is_store_outdated(&release, world) {
        let recorded = async {
            session.add_addresses(&release, world).await?;
            record(session, release, world).await
        };
        if let Err(error) = recorded.await {
            return not_recorded(session, &error);
        }
    }
    report(session, world, "is up to date")
}

/// Makes `release` the current one.
async fn record(session: &mut Session<'_>, mut release: Release, world: &World) -> Result<()> {
    session.activate_instances(&release, world).await?;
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
