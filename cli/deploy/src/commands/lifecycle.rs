//! `cli stop`, `start` and `restart`: change whether the services of the current release run.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use cli_common::{exit::Exit, output::with_causes, section::english_list};
use cli_protocol::projects::Container;
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::{containers::Name, dns::known::project_of};

use super::{
    access,
    release::{Settings, finish_without_steps, report, roll_out},
    replicas,
};
use crate::{
    apply::{
        merges::Merges,
        responses::{self, Scope},
        rollout::Rollout,
        suspension::Users,
    },
    args::{ClusterArgs, StartArgs, StopArgs, Timing},
    planning::{
        Plan, World, describe, lifecycle,
        needs::{self, Needs},
        steps,
        usage::Usage,
        volumes,
    },
    session::{Refusal, Session},
};

pub(super) type Names = BTreeSet<String>;

/// Locks and inspects the project that the names belong to, and returns the services that they select.
/// `needed` returns the hosts that the command needs for those.
pub(super) async fn open<'a>(
    ssh: &Ssh,
    screen: &'a Screen,
    args: &ClusterArgs,
    skip: &[String],
    names: &[Name],
    needed: impl Fn(&Session<'_>, &World, &Names) -> Result<Needs>,
) -> Result<(Session<'a>, World, Names), Refusal> {
    let cluster = access::connect(ssh, args, skip).await?;
    let mut resolved = Vec::new();
    for name in names {
        resolved.push(replicas::resolve(&cluster, name).await?);
    }

    let project = project_of(resolved.first().context("name a project or a service")?.as_str()).parse()?;
    let needed = |session: &Session<'_>, world: &World| needed(session, world, &select(session, &resolved)?);
    let (session, world) = access::lock(ssh, cluster, screen, &project, &BTreeSet::new(), needed).await?;
    let services = select(&session, &resolved)?;
    Ok((session, world, services))
}

fn select(session: &Session<'_>, names: &[Name]) -> Result<Names> {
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

/// Tells the planner that the command leaves all other services alone.
pub(super) fn restrict(world: &mut World, names: &Names) {
    world.disabled = &world.record.services.keys().cloned().collect::<Names>() - names;
}

pub(super) async fn stop(ssh: &Ssh, screen: &Screen, args: &StopArgs) -> Result<Exit, Refusal> {
    let needed = |session: &Session<'_>, world: &World, names: &Names| {
        Ok(needs::of_services(names, &session.history, world))
    };
    let (session, world, names) =
        open(ssh, screen, &args.change.cluster, &args.change.skip, &args.names, needed).await?;
    let replicas =
        Users::new(world.containers().filter(|(_, container)| names.contains(&container.service)), &world);

    let text =
        format!("  stop {} until `cli start` or `cli deploy`, even after a reboot", english_list(&names));
    let skipped = session.cluster.skipped.iter();
    let mut notes: Vec<String> =
        skipped.map(|host| format!("the replicas on {host} are not stopped")).collect();
    if session.history.phase.is_unfinished() {
        notes.push(
            "the last deployment is unfinished, so `cli start` refuses the services that it has changed"
                .to_owned(),
        );
    }
    notes.extend(one_off_notes(&session, &names, &world).await);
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

/// Names the project's one-off containers. As in Compose, they keep running: one may be a migration.
async fn one_off_notes(session: &Session<'_>, stopped: &Names, world: &World) -> Vec<String> {
    let found = replicas::find_one_offs(&session.cluster, Some(&session.project)).await;
    let mut notes = found.unlisted_one_offs(&session.cluster);

    for (host, one_off) in found.replicas.iter().filter(|(_, container)| container.is_active()) {
        let Container { name, service, .. } = one_off;
        let mut data = volumes::items(&world.ledger);
        data.retain(|item| {
            item.host == host.name() && Usage::of_container(one_off).mounts(&item.local_key())
        });
        let data: Names =
            data.iter().map(|item| volumes::shown(&item.key, &world.ledger, &world.project_dir)).collect();

        let mut note = format!("the one-off container {name} of {service} keeps running on {}", host.name());
        if !data.is_empty() {
            note = format!("{note}, and uses {}", english_list(data));
        } else if !stopped.contains(service) {
            continue;
        }
        notes.push(format!("{note}. To end it, interrupt its command, or run `docker stop {name}` there"));
    }
    notes
}

pub(super) async fn start(ssh: &Ssh, screen: &Screen, args: &StartArgs) -> Result<Exit, Refusal> {
    let StopArgs { names, change } = &args.selection;
    let dependencies = |names: &Names, world: &World| {
        if args.no_deps { Names::new() } else { lifecycle::dependencies(names, world) }
    };
    let needed = |session: &Session<'_>, world: &World, names: &Names| {
        let mut needs = needs::of_dependencies(&dependencies(names, world), &session.history, world);
        needs.extend(needs::of_services(names, &session.history, world));
        Ok(needs)
    };
    let (session, mut world, named) = open(ssh, screen, &change.cluster, &change.skip, names, needed).await?;

    let dependencies = dependencies(&named, &world);
    let names = &named | &lifecycle::incomplete(&dependencies, &world);
    restrict(&mut world, &names);
    let plan = plan_start(&session, &names, &world)?;

    let involved = &named | &dependencies;
    let notes = lifecycle::notes(&involved, &involved, &world);
    if plan.stages.is_empty() {
        session.print_notes(&notes);
        session.mark_started(&world).await?;
        return Ok(report(&session, &world, "has nothing to start"));
    }
    if !session.confirm(change, &describe::describe(&plan, &world, None), &notes)? {
        return Ok(Exit::Unchanged);
    }

    let started: BTreeSet<&str> = plan.stages.iter().flatten().map(|step| &*step.service).collect();
    let checked = async {
        let after = run_start(&session, &plan, &world, args.timing).await?;
        if !args.accept_errors {
            let mut release = plan.release.clone();
            release.services.retain(|name, _| started.contains(name.as_str()));
            let (faults, _) =
                responses::find_faults(&session, &release, Scope::All, args.timing.port_timeout).await?;
            for fault in faults {
                screen.fail(&fault.to_string());
            }
        }
        anyhow::Ok(after)
    };
    match checked.await {
        Ok(after) => Ok(report(&session, &after, &format!("has started {}", english_list(&started)))),
        Err(error) => {
            screen.fail(&with_causes(&error));
            Ok(Exit::Failure)
        }
    }
}

/// Plans the start of these services, unless an interrupted command has changed them or their data.
pub(super) fn plan_start(session: &Session<'_>, names: &Names, world: &World) -> Result<Plan, Refusal> {
    session.require_complete_restore()?;
    if session.history.phase.is_unfinished() {
        lifecycle::check_unchanged(names, world).map_err(Refusal)?;
    }

    let plan = lifecycle::plan(names, false, world).map_err(Refusal)?;
    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    Ok(plan)
}

/// Starts the planned services, and returns the state afterwards. The history stays as it is, so an
/// unfinished deployment can still be completed or rolled back.
pub(super) async fn run_start(
    session: &Session<'_>,
    plan: &Plan,
    world: &World,
    timing: Timing,
) -> Result<World> {
    let started =
        Rollout::new(session, &plan.release, Some(&plan.release), world, timing).run(&plan.stages).await;

    // The services that have started before a failure keep running.
    let recorded = async {
        session.end_drains().await?;
        let after = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
        session.mark_started(&after).await?;
        session.set_routes(session.routes()).await?;
        Ok(after)
    };
    started.and(recorded.await)
}

pub(super) async fn restart(ssh: &Ssh, screen: &Screen, args: &StartArgs) -> Result<Exit, Refusal> {
    let StopArgs { names, change } = &args.selection;
    let dependents = |names: &Names, world: &World| {
        if args.no_deps { Names::new() } else { lifecycle::dependents(names, world) }
    };
    let restarted = |names: &Names, world: &World| {
        let running = dependents(names, world).into_iter().filter(|name| lifecycle::may_run(name, world));
        running.chain(names.iter().cloned()).collect::<Names>()
    };
    let needed = |session: &Session<'_>, world: &World, names: &Names| {
        Ok(needs::of_services(&restarted(names, world), &session.history, world))
    };
    let (mut session, mut world, named) =
        open(ssh, screen, &change.cluster, &change.skip, names, needed).await?;

    session.require_complete_restore()?;
    if session.history.phase.is_unfinished() {
        let project = &session.project;
        return Err(Refusal(vec![format!(
            "the last deployment is unfinished: deploy again, or run `cli deploy --rollback {project}`. \
             `cli stop` and `cli start` work for the services that it has not changed"
        )]));
    }

    let names = restarted(&named, &world);
    let mut notes = lifecycle::notes(&(&named | &dependents(&named, &world)), &names, &world);
    restrict(&mut world, &names);
    let plan = lifecycle::plan(&names, true, &world).map_err(Refusal)?;
    if plan.stages.is_empty() {
        session.print_notes(&notes);
        let (merges, settings) = (Merges::default(), Settings::default());
        return Ok(finish_without_steps(&mut session, plan.release, &merges, &world, &settings).await);
    }

    session.check_hosts(steps::starts(&plan.stages).into_iter().map(|(_, host)| host))?;
    notes.push("unlike in Compose, a restart keeps only the files in volumes and mounts".to_owned());
    if !session.confirm(change, &describe::describe(&plan, &world, None), &notes)? {
        return Ok(Exit::Unchanged);
    }

    // A replica may read settings that have changed since its predecessor started.
    responses::record_baseline(&mut session, args.accept_errors).await?;
    let settings =
        Settings { timing: args.timing, accepts_errors: Some(args.accept_errors), ..Settings::default() };
    roll_out(&mut session, plan, &Merges::default(), &world, &settings).await
}
