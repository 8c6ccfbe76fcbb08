//! Rolls a planned release out, and records it. `cli deploy` and `restart` share this.

use std::collections::BTreeSet;

use anyhow::Result;
use cli_common::{
    exit::Exit,
    output::with_causes,
    section::{count, english_list},
};
use cli_protocol::projects::{
    State,
    probes::{Baseline, Pages},
    release::Release,
};
use overlay_api::{containers::Health, domains::Routes};
use time::OffsetDateTime;

use super::restore::restore;
use crate::{
    apply::{
        dumps,
        merges::Merges,
        ports,
        responses::{self, Checked, Scope},
        rollout::Rollout,
        schedules,
        suspension::Users,
    },
    args::Timing,
    planning::{
        Plan, World,
        domains::{self, Handover},
        records,
        restore::Failed,
        rollback,
    },
    session::{Refusal, Session},
};

#[derive(Default)]
pub(super) struct Settings {
    pub(super) timing: Timing,
    pub(super) is_rollback: bool,
    /// Whether the command has `--accept-errors`, or `None` if it does not have that option.
    pub(super) accepts_errors: Option<bool>,
    /// The services of `--accept-data`.
    pub(super) accepted: BTreeSet<String>,
    /// The suspended containers whose data has been copied to other hosts.
    pub(super) moved: Users,
    /// The services that the command has stopped before it has inspected the hosts for the rollout.
    pub(super) stopped: BTreeSet<String>,
    /// Whether a backup has the data and the release from just before the deployment.
    pub(super) has_backup: bool,
}

impl Settings {
    /// Returns the domains that must work afterwards. After `--accept-errors`, none counts as having worked.
    fn scope(&self) -> Scope {
        if self.accepts_errors == Some(false) { Scope::All } else { Scope::Worked }
    }
}

pub(super) async fn roll_out(
    session: &mut Session<'_>,
    plan: Plan,
    merges: &Merges,
    world: &World,
    settings: &Settings,
) -> Result<Exit, Refusal> {
    if let Some(current) = &mut session.history.current {
        records::learn_ports(current, world);
    }
    let routes = domains::of_release(&session.project, &plan.release, world)?;
    if !routes.is_empty() {
        session.set_routes(domains::overlap(&session.routes(), &routes)).await?;
    }
    session.add_addresses(&plan.release, world).await?;
    session.save_history().await?;
    // The data may arrive on a new host even if this command is interrupted.
    schedules::follow(session, Some(&plan.release)).await;
    ports::take_over(session, &plan.release, world).await?;
    dumps::delete_given_up(session, &plan.release, world).await?;

    let timing = settings.timing;
    let model = if settings.is_rollback { Some(&plan.release) } else { session.history.current.as_ref() };
    let mut rollout = Rollout::new(session, &plan.release, model, world, timing);
    let result = async {
        retire(session, &settings.moved, &plan.release).await?;
        let applied = merges.apply(session).await?;
        let checked = async {
            run_stages(session, &mut rollout, &plan, &routes).await?;
            rollout.check_domains(settings.scope()).await
        };
        checked.await.inspect_err(|_| session.print_notes(&applied.lasting))
    };
    let result = result.await;
    let Rollout { mut touched, completed, .. } = rollout;
    touched.extend(settings.moved.active().services());

    let mut release = plan.release.clone();
    for (name, service) in &mut release.services {
        service.is_job |= completed.contains(name);
    }

    let Checked { faults, pages } = match result {
        Ok(checked) => checked,
        Err(error) => {
            session.screen.fail(&with_causes(&error));
            let failed = Failed { release: &plan.release, touched: &touched, accepted: &settings.accepted };
            let has_run = |name: &String| world.is_running(name) || settings.stopped.contains(name);
            restore(session, failed, has_run, timing).await;

            release.services.retain(|name, _| touched.contains(name));
            advise_restore(session, session.history.current.as_ref(), &release, settings);
            return Ok(Exit::Failure);
        }
    };

    session.history.pages.extend(pages);
    let finished = async {
        session.end_drains().await?;
        let world = World {
            disabled: world.disabled.clone(),
            ..session.survey(&BTreeSet::new(), &BTreeSet::new()).await?
        };
        claim_all(session, &release, &world).await?;
        record(session, release, &world).await?;
        anyhow::Ok(world)
    };
    Ok(match finished.await {
        Ok(world) if faults.is_empty() => report(session, &world, "is deployed"),
        Ok(_) => report_faults(session, &faults, settings),
        Err(error) => not_recorded(session, &error),
    })
}

/// Runs the stages, and passes domains to their new services once those work.
async fn run_stages<'a>(
    session: &Session<'_>,
    rollout: &mut Rollout<'a>,
    plan: &'a Plan,
    routes: &Routes,
) -> Result<()> {
    let Some(handover) = Handover::find(&session.routes(), routes, &plan.stages) else {
        return rollout.run(&plan.stages).await;
    };

    let (before, after) = plan.stages.split_at(handover.after);
    rollout.run(before).await?;
    session.set_routes(handover.routes).await?;
    rollout.run(after).await
}

/// Makes sure that the former writers of moved data have not run since the copy, and will not run again by
/// themselves.
async fn retire(session: &Session<'_>, moved: &Users, release: &Release) -> Result<()> {
    if moved.services().is_empty() {
        return Ok(());
    }
    moved.check_others(session, &[], true).await?;

    let stays = |host: &str, name: &str| {
        release
            .services
            .get(name)
            .is_some_and(|service| service.replicas.get(host).is_some_and(|count| *count > 0))
    };
    moved.only(|host, container| !stays(host, &container.service)).halt(session).await?;
    moved.resume(session).await.map(drop)
}

/// Ends a command whose containers are all as they should be. An interrupted command may not have recorded
/// that.
pub(super) async fn finish_without_steps(
    session: &mut Session<'_>,
    release: Release,
    merges: &Merges,
    world: &World,
    settings: &Settings,
) -> Exit {
    let changes_ports =
        ports::changes(session, &release).is_ok_and(|changes| changes.iter().any(|ports| !ports.is_empty()));
    let changes_routes =
        domains::of_release(&session.project, &release, world).is_ok_and(|routes| routes != session.routes());
    let changes_backups =
        world.current.as_ref().is_some_and(|current| !current.backup_methods().eq(release.backup_methods()));
    if settings.accepts_errors == Some(true) {
        session.history.baseline = Baseline::default();
    }
    let checked = async {
        let applied = merges.apply(session).await?;
        let (faults, pages) =
            responses::find_faults(session, &release, settings.scope(), settings.timing.port_timeout).await?;
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        anyhow::Ok((applied, faults, pages))
    };
    let (applied, faults, pages) = match checked.await {
        Ok(checked) => checked,
        Err(error) => {
            session.screen.fail(&with_causes(&error));
            return Exit::Failure;
        }
    };
    let outcome = if applied.has_changes || changes_ports || changes_routes || changes_backups {
        "is deployed"
    } else if session.screen.shortfalls.failure().is_some() {
        "is unchanged"
    } else {
        "is up to date"
    };

    let pages =
        if settings.accepts_errors == Some(true) { Pages::new() } else { &pages | &session.history.pages };
    let changes_pages = pages != session.history.pages;
    session.history.pages = pages;

    let is_current = session
        .history
        .current
        .as_ref()
        .is_some_and(|current| current.is_equivalent(&release) && current.has_same_facts(&release));
    let recorded = async {
        claim_all(session, &release, world).await?;
        if !is_current
            || changes_ports
            || changes_routes
            || changes_pages
            || session.history.phase.is_unfinished()
            || session.is_store_outdated(&release, world)
        {
            session.add_addresses(&release, world).await?;
            return record(session, release, world).await;
        }
        session.set_routes(session.routes()).await
    };
    match recorded.await {
        Ok(()) if faults.is_empty() => report(session, world, outcome),
        Ok(()) => report_faults(session, &faults, settings),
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
        if let Some(current) = world.current_service(name) {
            service.inherit_files(current);
        }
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

    // A rollback and a restart keep the time of their release, and so does a repeated deployment.
    if release.deployed_at.is_none() {
        release.deployed_at = match &session.history.current {
            Some(current) if current.is_equivalent(&release) => current.deployed_at,
            _ => Some(OffsetDateTime::now_utc().unix_timestamp()),
        };
    }

    session.settle(&world.disabled);
    session.history.complete(release.clone());
    session.save_history().await?;
    session.save_record(&release, world, removed).await?;
    session.clean(None).await;
    Ok(())
}

/// Fails the command for the replicas of a recorded release that do not serve their domains.
fn report_faults(session: &Session<'_>, faults: &[String], settings: &Settings) -> Exit {
    for fault in faults {
        session.screen.fail(fault);
    }

    let (project, history) = (&session.project, &session.history);
    let mut advice = format!("The release is kept. To find the cause, run `cli logs {project}`.");
    if history.previous.is_some() && !settings.is_rollback {
        advice = format!("{advice} To return to the previous one, run `cli deploy --rollback {project}`.");
    }
    session.screen.print(&advice);
    if let Some(current) = &history.current {
        advise_restore(session, history.previous.as_ref(), current, settings);
    }
    Exit::Failure
}

fn advise_restore(session: &Session<'_>, earlier: Option<&Release>, failed: &Release, settings: &Settings) {
    let Some(earlier) = earlier else { return };
    if settings.is_rollback
        || earlier.services.values().all(|service| service.written_data().next().is_none())
    {
        return;
    }

    let project = session.project.as_str();
    if let Some(advice) = rollback::restore_advice(project, earlier, failed, settings.has_backup) {
        session.screen.print(&advice);
    }
}

fn not_recorded(session: &Session<'_>, error: &anyhow::Error) -> Exit {
    session.screen.fail(&format!(
        "the release runs, but is not recorded: {}. Run the same command again",
        with_causes(error)
    ));
    Exit::Failure
}

/// Prints the last line. An unchanged replica that does not work makes the command fail, although it is left
/// alone.
pub(super) fn report(session: &Session<'_>, world: &World, outcome: &str) -> Exit {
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
    let skipped = &session.cluster.skipped;
    if !skipped.is_empty() {
        session.screen.print(&format!("Note: repeat the command when {} is back.", english_list(skipped)));
    }
    exit
}
