//! `cli stop`, `start` and `restart`: change whether the services of the current release run.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use cli_common::{exit::Exit, output::with_causes, section::english_list};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::{containers::Name, dns::known::project_of};

use super::{
    release::{Settings, finish_without_steps, roll_out},
    replicas,
};
use crate::{
    apply::{merges::Merges, suspension::Users},
    args::{ClusterArgs, StartArgs, StopArgs},
    cluster::Cluster,
    planning::{self, World, describe, steps},
    session::{Refusal, Session, require_whole_cluster},
};

/// Locks and inspects the project that the names belong to, and returns the services that they select.
pub(super) async fn open<'a>(
    ssh: &Ssh,
    screen: &'a Screen,
    args: &ClusterArgs,
    skip: &[String],
    names: &[Name],
) -> Result<(Session<'a>, World, BTreeSet<String>), Refusal> {
    let cluster = Cluster::connect(ssh, args, None, skip).await?;
    require_whole_cluster(&cluster)?;
    let mut resolved = Vec::new();
    for name in names {
        resolved.push(replicas::resolve(&cluster, name).await?);
    }

    let project = project_of(resolved.first().context("name a project or a service")?.as_str()).parse()?;
    let session = Session::lock(cluster, screen, project).await?;
    let services = select(&session, &resolved)?;

    let mut world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    world.disabled = &world.record.services.keys().cloned().collect::<BTreeSet<_>>() - &services;
    Ok((session, world, services))
}

fn select(session: &Session<'_>, names: &[Name]) -> Result<BTreeSet<String>> {
    let project = &session.project;
    let release = session.history.current.as_ref();
    let release = release.with_context(|| {
        format!("{project} has no completed deployment: see `cli ps`, or run `cli deploy`")
    })?;

    let mut services = BTreeSet::new();
    for name in names {
        let selected =
            release.services.keys().filter(|service| replicas::selects(name, project.as_str(), service));
        ensure!(
            selected.clone().next().is_some(),
            "{project} has no service {name}, only {}",
            english_list(release.services.keys())
        );
        services.extend(selected.cloned());
    }
    Ok(services)
}

pub(super) async fn stop(ssh: &Ssh, screen: &Screen, args: &StopArgs) -> Result<Exit, Refusal> {
    let (session, world, names) =
        open(ssh, screen, &args.change.cluster, &args.change.skip, &args.names).await?;
    let replicas =
        Users::new(world.containers().filter(|(_, container)| names.contains(&container.service)), &world);

    let text =
        format!("  stop {} until `cli start` or `cli deploy`, even after a reboot", english_list(&names));
    let mut notes: Vec<String> =
        world.skipped.iter().map(|host| format!("the replicas on {host} are not stopped")).collect();
    if session.history.is_unfinished {
        notes.push("the last deployment is unfinished, so only `cli deploy` can start them again".to_owned());
    }
    if !session.confirm(&args.change, &text, &notes)? {
        return Ok(Exit::Unchanged);
    }

    // The record comes first, so that no alert fires.
    session.mark_stopped(&names).await?;
    match replicas.halt(&session).await {
        Ok(()) => screen.step(&format!("stopped {}", english_list(&names))),
        Err(error) => screen.fail(&format!("{}. Run the same command again", with_causes(&error))),
    }
    Ok(Exit::Success)
}

pub(super) async fn start(
    ssh: &Ssh,
    screen: &Screen,
    args: &StartArgs,
    restarts: bool,
) -> Result<Exit, Refusal> {
    let StopArgs { names, change } = &args.selection;
    let (mut session, world, mut names) = open(ssh, screen, &change.cluster, &change.skip, names).await?;
    session.require_complete_restore()?;
    if session.history.is_unfinished {
        let project = &session.project;
        return Err(Refusal(vec![format!(
            "the last deployment is unfinished: deploy again, or run `cli deploy --rollback {project}`"
        )]));
    }

    if restarts {
        add_dependents(&mut names, &world);
    }
    let plan = planning::plan_start(&names, restarts, &world).map_err(Refusal)?;
    if plan.stages.is_empty() {
        return Ok(finish_without_steps(&mut session, plan.release, &Merges::default(), &world).await);
    }

    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    if !session.confirm(change, &describe::describe(&plan, &world, None), &[])? {
        return Ok(Exit::Unchanged);
    }
    roll_out(
        &mut session,
        plan,
        &Merges::default(),
        &world,
        &Settings { timing: args.timing, ..Settings::default() },
    )
    .await
}

/// Adds the running services that ask to be restarted with one of these.
fn add_dependents(names: &mut BTreeSet<String>, world: &World) {
    let Some(release) = &world.current else { return };
    for name in release.layers().concat() {
        let mut dependencies = release.services[name].depends_on.iter();
        if world.is_running(name) && dependencies.any(|(needed, how)| how.restarts && names.contains(needed))
        {
            names.insert(name.to_owned());
        }
    }
}
