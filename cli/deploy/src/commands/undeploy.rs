//! `cli undeploy`: removes a project's containers, service addresses, definitions and secrets. Its data
//! stays.

use std::collections::BTreeSet;

use anyhow::Result;
use cli_common::{exit::Exit, output::with_causes};
use cli_protocol::projects::release::History;
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::domains::INGRESS;

use crate::{
    apply::{domains, rollout::Rollout, schedules},
    args::{Timing, UndeployArgs},
    cluster::Cluster,
    planning::{Plan, World, describe, steps, steps::Purpose},
    session::{Refusal, Session, require_whole_cluster},
};

pub(super) async fn run(ssh: &Ssh, screen: &Screen, args: &UndeployArgs) -> Result<Exit, Refusal> {
    let cluster = Cluster::connect(ssh, &args.change.cluster, None, &args.change.skip).await?;
    require_whole_cluster(&cluster)?;
    let mut session = Session::lock(cluster, screen, args.project.clone()).await?;
    let project = &args.project;

    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    let mut plan = Plan::default();
    plan.stages = steps::compute(&plan.release, &world, Purpose::Rollback);

    let has_definitions = world.hosts.values().any(|host| !host.survey.revisions.is_empty());
    let has_leftovers = world.hosts.values().any(|host| host.survey.has_leftovers);
    if plan.stages.is_empty()
        && !has_definitions
        && !has_leftovers
        && !session.has_addresses()
        && session.routes().is_empty()
        && session.history.current.is_none()
    {
        screen.print(&format!("nothing to do: no project is called {project}. `cli ps` lists the projects"));
        return Ok(Exit::Success);
    }

    let mut notes: Vec<String> = world
        .skipped
        .iter()
        .map(|host| format!("the containers on {host} stay until you repeat the command"))
        .collect();
    if project.as_str() == INGRESS {
        notes.push(
            "all domains stop working, and the key of the ACME account or the internal CA is deleted"
                .to_owned(),
        );
    }
    if schedules::read(&session.cluster, project).await?.newest.schedule.is_some() {
        notes.push(format!("the scheduled backups go on until `cli volume schedule {project} --off`"));
    }
    let text = domains::preview(&session, &plan.release, &world, &mut notes).await?
        + &describe::describe(&plan, &world, None)
        + "  remove the service addresses, files, secrets, deployed images and build cache\n"
        + "  keep the volumes and the writable directories, with any secrets inside them\n";
    if !session.confirm(&args.change, &text, &notes)? {
        return Ok(Exit::Unchanged);
    }

    if let Err(error) = remove(&mut session, &plan, &world).await {
        screen.fail(&format!("{}. Run the same command again when this is fixed", with_causes(&error)));
        return Ok(Exit::Failure);
    }
    screen.step(&format!("{project} is removed"));
    Ok(Exit::Success)
}

async fn remove(session: &mut Session<'_>, plan: &Plan, world: &World) -> Result<()> {
    // The record comes first. It would otherwise make an interrupted removal look like an accidental loss of
    // containers.
    let History { generation, phase, .. } = session.history;
    session.history = History { generation, phase, ..History::default() };
    session.history.phase.end_deployment();
    session.save_history().await?;
    session.save_record(&plan.release, world, Vec::new()).await?;

    Rollout::new(session, &plan.release, None, world, Timing::default()).run(&plan.stages).await?;
    session.save_record(&plan.release, world, vec![session.project.clone()]).await?;
    session.clean(None).await;
    Ok(())
}
