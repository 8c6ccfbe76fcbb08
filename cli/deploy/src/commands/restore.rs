//! Returns the services that a failed deployment has touched to the current release, and reports the outcome.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use cli_common::{output::with_causes, section::english_list};

use crate::{
    apply::{
        merges::Merges,
        ports,
        responses::{self, Scope},
        rollout::Rollout,
    },
    args::Timing,
    planning::{
        World,
        domains::{self, Handover},
        dumps,
        restore::{self, Failed, Restore},
        stage::Stage,
    },
    session::Session,
};

/// `has_run` says whether a service was running when the command began.
pub(super) async fn restore(
    session: &mut Session<'_>,
    failed: Failed<'_>,
    has_run: impl Fn(&String) -> bool,
    timing: Timing,
) {
    let (world, mut errors) = session.survey_responding(&BTreeSet::new(), &BTreeSet::new()).await;
    let plan = restore::plan(failed, &world);

    // No data moves, so the restore goes on even if the store has failed.
    let restored = failed.touched.iter().filter(|name| plan.release.services.contains_key(*name));
    errors.extend(session.claim(restored, &plan.release, &world).await.err());
    errors.extend(run(session, &plan, &world, timing).await);
    if errors.is_empty() {
        let lasting = check_domains(session, &plan, timing).await;
        errors.extend(record(session, &plan, failed).await.and(lasting).err());
    }
    for (name, why) in &plan.left {
        session.screen.print(&format!("{name} is left as it is, because {why}."));
    }

    // The operator may have stopped a service in order to copy its data, and starting it would outdate that
    // copy.
    let has_steps = |name: &String| plan.stages.iter().flatten().any(|step| step.service == *name);
    for (name, service) in plan.release.services.iter().filter(|(name, _)| !has_steps(name)) {
        if service.is_job || service.total_replicas() == 0 || world.is_running(name) {
            continue;
        }

        if let Some(host) = service.replicas.keys().find(|host| world.skipped.contains(*host)) {
            session.screen.print(&format!("It is not known whether {name} runs on {host}."));
        } else if has_run(name) {
            session.screen.print(&format!("{name} has stopped during this command."));
        } else {
            session.screen.print(&format!("{name} is stopped, as it was before this command."));
        }
    }

    let project = &session.project;
    let has_earlier_release = session.history.current.is_some();
    let mut next = format!("`cli ps {project}` shows what runs. When the cause is fixed, deploy again");
    if has_earlier_release {
        next = format!("{next}, or run `cli deploy --rollback {project}`");
    }
    if let Some(error) = errors.first() {
        let cause = with_causes(error);
        session.screen.print(&format!("The previous release is not completely restored: {cause}\n{next}."));
        return;
    }

    session.clean(Some(failed.release)).await;
    if let Some(problem) = dumps::check(failed.release, &world, &BTreeSet::new()).first() {
        session.screen.print(&format!("The data of {project} is incomplete. {problem}."));
        return;
    }

    let outcome = if !plan.left.is_empty() {
        format!("is undone except for {}. {next}", english_list(plan.left.keys()))
    } else if has_earlier_release {
        "the previous release is restored".to_owned()
    } else {
        "its containers are removed. Its volumes are kept".to_owned()
    };
    session.screen.print(&format!("The deployment has failed, and {outcome}."));
}

/// Restores as much as it can, and returns the errors.
async fn run(session: &Session<'_>, plan: &Restore, world: &World, timing: Timing) -> Vec<anyhow::Error> {
    let merged = async { Merges::new(&plan.release, None, world)?.apply(session).await };
    let mut errors = Vec::from_iter(merged.await.err());

    let mut rollout = Rollout::new(session, &plan.release, Some(&plan.release), world, timing);
    let mut failed = BTreeSet::new();
    let mut stages = plan.stages.as_slice();

    // A domain must return to its former service before the new one is removed.
    let routes = domains::of_release(&session.project, &plan.release, world).unwrap_or_default();
    if let Some(handover) = Handover::find(&session.routes(), &routes, stages) {
        let (before, after) = stages.split_at(handover.after);
        errors.extend(run_stages(&mut rollout, before, &mut failed).await);
        errors.extend(session.set_routes(handover.routes).await.err());
        stages = after;
    }

    errors.extend(run_stages(&mut rollout, stages, &mut failed).await);
    errors.extend(session.end_drains().await.err());
    errors
}

/// Fails if the failed release has done damage that outlasts it, as a migration of the database can.
async fn check_domains(session: &Session<'_>, plan: &Restore, timing: Timing) -> Result<()> {
    // The operator already learns that such a restore is incomplete.
    if !plan.left.is_empty() {
        return Ok(());
    }

    let (found, _) =
        responses::find_faults(session, &plan.release, Scope::Worked, timing.port_timeout).await?;
    found.first().map_or(Ok(()), |regression| Err(anyhow!("{regression}")))
}

/// Runs the steps of all services that have not `failed`, and returns the errors.
async fn run_stages<'a>(
    rollout: &mut Rollout<'a>,
    stages: &'a [Stage],
    failed: &mut BTreeSet<&'a String>,
) -> Vec<anyhow::Error> {
    let mut errors = Vec::new();
    for stage in stages {
        // The new replicas of a service are better than none, but the other services can still be restored.
        let steps: Vec<_> = stage.iter().filter(|step| !failed.contains(&step.service)).collect();
        for failure in rollout.run_stage(&steps, false).await {
            failed.extend(failure.services);
            errors.push(failure.error);
        }
    }
    errors
}

/// Records what runs now. The deployment stays unfinished while a service is left, so a rollback can still
/// undo it.
async fn record(session: &mut Session<'_>, plan: &Restore, failed: Failed<'_>) -> Result<()> {
    let mut world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    if world.current.is_none() {
        // If the hosts have lost the history, only the store still knows the other services.
        world.disabled =
            world.record.services.keys().filter(|name| !failed.touched.contains(*name)).cloned().collect();
    }

    let mut running = plan.release.clone();
    for name in plan.left.keys() {
        running
            .services
            .extend(failed.release.services.get(name).map(|service| (name.clone(), service.clone())));
    }

    ports::withdraw_unused(session, &running).await?;
    session.settle(&plan.left.keys().cloned().collect());
    session.history.record_failure(!plan.left.is_empty());
    session.save_history().await?;
    session.save_record(&running, &world, Vec::new()).await?;
    session.activate_instances(&running, &world).await
}
