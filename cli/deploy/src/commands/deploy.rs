//! `cli deploy`: loads a project, plans its release, and rolls it out.
//!
//! 1. The project is locked on all hosts, and inspected.
//! 2. After the confirmation, the hosts get the missing images. The plan is then computed again, because an
//!    image can turn out to be unchanged, or to have volumes.
//! 3. The hosts get the files and definitions, and may make a backup. Data that moves is copied last, because
//!    its services are down from then on. The history is marked as unfinished.
//! 4. The replicas are replaced. If one fails, the current release of the history is restored, as far as
//!    that is safe for the data.
//! 5. The history and the store record the release.
//! 6. The entry hosts get the routes, and each URL is checked. The backup is uploaded.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_common::{exit::Exit, section::english_list};
use cli_protocol::projects::{Config, Resolved, requests};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::{containers::Name, domains::INGRESS};

use super::{
    release::{Settings, finish_without_steps, roll_out},
    volume::safeguard::{Safeguard, Saved},
};
use crate::{
    apply::{
        data, domains, images, merges::Merges, ports, prepare, responses, schedules,
        suspension::with_heartbeats,
    },
    args::DeployArgs,
    cluster::{Cluster, Host},
    planning,
    planning::{Options, Plan, World, adoption, describe, records, rollback, safeguard, steps, unmet},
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

    let mut backup = None;
    if args.rollback {
        let name = rollback_project(&cluster, args).await?;
        let mut session = lock(cluster, screen, name, args).await?;
        let result = roll_back(&mut session, args, &mut backup).await;
        return conclude(&session, result, backup, args).await;
    }

    screen.progress("reading the project");
    let special_networks =
        cluster.docker_hosts().filter_map(Host::docker).flat_map(|docker| docker.special_networks.clone());
    let source = Source::read(resolver(&cluster)?, args, &special_networks.collect()).await?;
    let mut session = lock(cluster, screen, source.name.clone(), args).await?;
    let result = deploy(&mut session, &source, args, &mut backup).await;
    conclude(&session, result, backup, args).await
}

/// Lets the backups follow a release that runs, and prints its URLs. One that does not work makes the command
/// fail. The `backup` from before the release is completed in any case.
async fn conclude(
    session: &Session<'_>,
    mut result: Result<Exit, Refusal>,
    backup: Option<Saved>,
    args: &DeployArgs,
) -> Result<Exit, Refusal> {
    if matches!(result, Ok(Exit::Success)) {
        schedules::follow(session, None).await;
        let hosts = session.registry.entry_hosts().cloned().collect();
        result = Ok(domains::announce(session, &hosts, &session.routes(), args.accept_errors).await);
    }

    if let Some(backup) = backup {
        backup.finish(session).await;
    }
    result
}

/// Returns the backup that precedes a plan, and adds the data that it lacks to the `notes`.
async fn plan_backup(
    session: &Session<'_>,
    plan: &Plan,
    world: &World,
    args: &DeployArgs,
    notes: &mut Vec<String>,
) -> Result<Option<Safeguard>> {
    let is_due =
        if args.rollback { !plan.stages.is_empty() } else { safeguard::may_convert_data(plan, world) };
    if !is_due || args.no_backup || world.current.is_none() {
        return Ok(None);
    }
    Safeguard::plan(session, world, notes).await
}

/// Copies the data for the backup that precedes a plan.
async fn back_up(
    session: &Session<'_>,
    plan: &Plan,
    world: &World,
    args: &DeployArgs,
) -> Result<Option<Saved>> {
    let mut notes = Vec::new();
    let safeguard = plan_backup(session, plan, world, args, &mut notes).await?;
    session.print_notes(&notes);

    let Some(safeguard) = safeguard else { return Ok(None) };
    safeguard.save(session, world).await.map(Some)
}

async fn lock<'a>(
    cluster: Cluster,
    screen: &'a Screen,
    project: Name,
    args: &DeployArgs,
) -> Result<Session<'a>> {
    ensure!(project.as_str() != INGRESS, "the project {INGRESS} is changed only with `cli ingress up`");
    let mut session = Session::lock(cluster, screen, project).await?;
    if session.history.phase.is_restoring() && args.accept_data.iter().any(|name| !name.starts_with('/')) {
        session.history.phase.end_restore();
        // An unfinished history is saved even if no container changes.
        if !args.rollback {
            session.history.phase.begin_deployment();
        }
    }
    session.require_complete_restore()?;
    Ok(session)
}

/// Returns the host whose Compose resolves the project. It is always the same one, because the output of
/// Compose varies with its version, and a changed definition replaces the containers. Store hosts are the
/// most trusted.
pub(super) fn resolver(cluster: &Cluster) -> Result<&Host> {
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

/// A plan, and the state of the hosts from which it starts.
struct Planned {
    world: World,
    plan: Plan,
    merges: Merges,
}

impl Planned {
    fn new(project: &Project, world: World, options: &Options) -> Result<Self, Refusal> {
        let plan = planning::plan(project, &world, options).map_err(Refusal)?;
        let merges = Merges::new(&plan.release, Some(project), &world)?;
        Ok(Self { world, plan, merges })
    }

    /// Inspects the hosts again after the command has brought them images or data, and plans the rest.
    async fn replan(
        &mut self,
        session: &Session<'_>,
        project: &Project,
        paths: &BTreeSet<String>,
        options: &Options,
    ) -> Result<(), Refusal> {
        let own_images = self.world.own_images.clone();
        let world = World { own_images, ..survey(session, project, paths).await? };
        *self = Self::new(project, world, options)?;
        Ok(())
    }
}

/// The caller must finish the `backup` that this may begin.
pub(super) async fn deploy(
    session: &mut Session<'_>,
    source: &Source,
    args: &DeployArgs,
    backup: &mut Option<Saved>,
) -> Result<Exit, Refusal> {
    let mut options = Options {
        hosts: args.host.iter().map(|name| session.cluster.resolve(name)).collect::<Result<_>>()?,
        pulls: args.pull,
        recreate: short_names(session, &args.recreate),
        accept_data: short_names(session, &args.accept_data),
        ..Options::default()
    };

    let mut data = source.possible_data();
    let world = session.survey(&BTreeSet::new(), &data).await?;
    let mut project = project::load(source, &world.existing())?;
    let sources = project.sources();
    if !args.service.is_empty() {
        let deployed =
            world.containers().map(|(_, container)| &container.service).chain(world.record.services.keys());
        project.select(short_names(session, &args.service), !args.no_deps, &deployed.cloned().collect())?;
    }
    data.extend(adoption::old_paths(&project, &world));

    let (world, own_images) = tokio::join!(survey(session, &project, &data), images::find_own(&project));
    let world = World { own_images, ..world? };
    if let Some(host) = options.hosts.iter().find(|host| !world.has_host(host)) {
        return Err(anyhow!("{host} has no Docker: install it, and run `cli cluster up`").into());
    }

    // Even a command that refuses has seen that a copy is outdated, which the next one may not.
    if world.ledger.data.values().any(|record| !record.outdated.is_empty()) && world.current.is_some() {
        session.save_ledger().await?;
    }

    let mut planned = Planned::new(&project, world, &options)?;
    let rejected = planned.merges.find_rejected(session, &planned.world).await?;
    if !rejected.is_empty() {
        project.leave_to_hosts(&rejected);
        planned = Planned::new(&project, planned.world, &options)?;
    }

    let project = &project;
    if !confirm(session, &planned.plan, &planned.merges, &planned.world, Some(project), args).await? {
        return Ok(Exit::Unchanged);
    }

    if !planned.plan.stages.is_empty() {
        let prepared = async {
            options.fetched =
                images::fetch_missing(session, project, &planned.plan, &planned.world, args.pull).await?;
            // The hosts may also have changed while the prompt was waiting.
            planned.replan(session, project, &data, &options).await?;

            let Planned { world, plan, merges } = &planned;
            session.print_notes(&describe::notes(project, plan, world));
            prepare::prepare(session, project, plan, world, &options.fetched).await?;
            Ok::<_, Refusal>(merges.prepare(session).await?)
        };
        let prepared = prepared.await;
        session.end_builds(&sources).await;
        prepared?;
    }

    if planned.plan.stages.is_empty() {
        let Planned { world, plan, merges } = planned;
        merges.prepare(session).await?;
        if !options.fetched.is_empty() {
            // A repeated build may have left an image that no replica needs.
            session.clean(None).await;
        }
        let settings = settings(session, args);
        return Ok(finish_without_steps(session, plan.release, &merges, &world, &settings).await);
    }

    if session.history.current.is_none()
        && let Some(adopted) = records::adopted(&planned.world, &planned.plan.release, &project.disabled)
    {
        prepare::save_adopted(session, &adopted, &planned.world).await?;
        session.history.current = Some(adopted);
    }

    responses::record_baseline(session, args.accept_errors).await?;
    *backup = back_up(session, &planned.plan, &planned.world, args).await?;
    let has_backup = backup.as_ref().is_some_and(|backup| backup.has_release);
    let mut settings = Settings { has_backup, ..settings(session, args) };
    if !planned.plan.moves.is_empty() {
        settings.moved = data::copy_moved(session, &planned.plan, &planned.world).await?;
        options.moved.clone_from(&planned.plan.moves);
        planned.replan(session, project, &data, &options).await?;
    }

    let Planned { world, plan, merges } = planned;
    with_heartbeats(session, prepare::seed_data(session, project, &plan, &world)).await?;

    session.history.phase.begin_deployment();
    let exit = roll_out(session, plan, &merges, &world, &settings).await?;

    let services = session.history.current.as_ref().map(|release| &release.services);
    let keeps_running =
        |name: &str| services.and_then(|services| services.get(name)).is_some_and(|service| !service.is_job);
    session.print_notes(
        describe::restart_note(project, &world, |name, service| service.may_be_job && keeps_running(name))
            .as_slice(),
    );
    Ok(exit)
}

/// Returns the names that these services have in the Compose file. The operator may write `web` or
/// `web.shop`.
fn short_names(session: &Session<'_>, names: &[String]) -> BTreeSet<String> {
    let suffix = format!(".{}", session.project);
    names.iter().map(|name| name.strip_suffix(&suffix).unwrap_or(name).to_owned()).collect()
}

fn settings(session: &Session<'_>, args: &DeployArgs) -> Settings {
    let accepted = short_names(session, &args.accept_data);
    let accepts_errors = Some(args.accept_errors);
    Settings {
        timing: args.timing,
        is_rollback: args.rollback,
        accepts_errors,
        accepted,
        ..Settings::default()
    }
}

/// Inspects the project, and looks for its images, for its data, and for these further paths.
async fn survey(session: &Session<'_>, project: &Project, paths: &BTreeSet<String>) -> Result<World> {
    let images = project.image_names();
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
    schedules::require_methods(&session.cluster, &plan.release)?;
    let preview = merges.preview(session, world, &short_names(session, &args.accept_data)).await?;
    if !preview.problems.is_empty() {
        return Err(Refusal(preview.problems));
    }

    let mut notes = match project {
        Some(project) => describe::notes(project, plan, world),
        None => describe::rollback_notes(plan, world),
    };
    if let Some(project) = project {
        let required = plan.shortfalls.iter().cloned().chain(unmet::settings(project, plan, world));
        notes.extend(session.screen.shortfalls.require_accepted(required)?);
        let unreadable = describe::unreadable_paths(project).into_iter();
        notes.extend(unreadable.map(|shortfall| session.screen.shortfalls.note(shortfall)));
    } else if let Some(current) = &world.current {
        notes.extend(rollback::job_note(session.project.as_str(), &plan.release, current));
    }
    notes.extend(preview.notes);
    let mut ports = ports::preview(session, &plan.release).await?;
    ports += &domains::preview(session, &plan.release, world, &mut notes).await?;
    let changes_nothing = plan.stages.is_empty() && preview.lines.is_empty() && ports.is_empty();
    if changes_nothing && !session.screen.shortfalls.needs_prompt() {
        session.print_notes(&notes);
        return Ok(true);
    }

    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    let mut text = preview.lines + &describe::describe(plan, world, project) + &ports;
    if project.is_none() {
        let name = session.project.as_str();
        text.insert_str(0, &rollback::describe_target(name, &plan.release, world.current.as_ref()));
    }
    if let Some(safeguard) = plan_backup(session, plan, world, args, &mut notes).await? {
        text.insert_str(0, &safeguard.describe());
    }
    Ok(session.confirm(&args.change, &text, &notes)?)
}

async fn roll_back(
    session: &mut Session<'_>,
    args: &DeployArgs,
    backup: &mut Option<Saved>,
) -> Result<Exit, Refusal> {
    let Some(target) = session.history.rollback_target() else {
        let project = &session.project;
        return Err(
            anyhow!("{project} has no earlier release. To remove it, run `cli undeploy {project}`").into()
        );
    };

    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    let plan =
        planning::plan_rollback(target, &world, &short_names(session, &args.accept_data)).map_err(Refusal)?;
    let merges = Merges::new(&plan.release, None, &world)?;
    if !confirm(session, &plan, &merges, &world, None, args).await? {
        return Ok(Exit::Unchanged);
    }
    if plan.stages.is_empty() {
        let settings = settings(session, args);
        return Ok(finish_without_steps(session, plan.release, &merges, &world, &settings).await);
    }
    responses::record_baseline(session, args.accept_errors).await?;
    *backup = back_up(session, &plan, &world, args).await?;
    let settings = settings(session, args);
    roll_out(session, plan, &merges, &world, &settings).await
}
