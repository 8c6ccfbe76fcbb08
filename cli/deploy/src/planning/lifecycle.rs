//! Decides which services `cli start`, `restart` and `run` start, and what they wait for.
//!
//! As in Compose, `start` and `run` include the services that the named ones depend on, and `restart` those
//! that depend on them with `restart: true`. Unlike in Compose, no job runs again, and a restart starts no
//! stopped service that was not named.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use cli_protocol::projects::release::{Release, Service};

use super::{
    Plan, Problems, World, add_written_copies, check_current,
    stage::Stage,
    steps::{self, Purpose},
};

type Names = BTreeSet<String>;

/// Returns the other services that these depend on, directly or not.
pub(crate) fn dependencies(names: &Names, world: &World) -> Names {
    let mut all = names.clone();
    for name in layers(world).into_iter().rev() {
        if all.contains(name) {
            all.extend(
                world.current_service(name).into_iter().flat_map(|own| own.depends_on.keys().cloned()),
            );
        }
    }
    &all - names
}

/// Returns the other services that ask to be restarted with these, directly or not.
pub(crate) fn dependents(names: &Names, world: &World) -> Names {
    let mut all = names.clone();
    for name in layers(world) {
        let mut edges = world.current_service(name).into_iter().flat_map(|own| &own.depends_on);
        if edges.any(|(needed, how)| how.restarts && all.contains(needed)) {
            all.insert(name.to_owned());
        }
    }
    &all - names
}

fn layers(world: &World) -> Vec<&str> {
    world.current.as_ref().map_or_default(Release::layers).concat()
}

/// Returns whether a service runs, or may run on a host that does not respond.
pub(crate) fn may_run(name: &str, world: &World) -> bool {
    let record = world.record.services.get(name).filter(|record| !record.is_stopped);
    let mut hosts = record.into_iter().flat_map(|record| &record.replicas);
    world.is_running(name) || hosts.any(|(host, count)| *count > 0 && world.skipped.contains(host))
}

/// Returns those of the services that lack a running replica on a host that responds.
pub(crate) fn incomplete(names: &Names, world: &World) -> Names {
    let lacks_replica = |name: &str, service: &Service| {
        world.hosts.iter().any(|(host, state)| {
            let running = state.replicas(name).filter(|container| container.is_running()).count();
            running < wanted(service, host)
        })
    };
    let is_incomplete = |name: &&String| {
        world.current_service(name).is_some_and(|own| !own.is_job && lacks_replica(name, own))
    };
    names.iter().filter(is_incomplete).cloned().collect()
}

fn wanted(service: &Service, host: &str) -> usize {
    service.replicas.get(host).map_or(0, |count| *count as usize)
}

/// Names those of the `involved` services that Compose would start, but that are not `started` here.
pub(crate) fn notes(involved: &Names, started: &Names, world: &World) -> Vec<String> {
    let mut notes = Vec::new();
    for name in involved {
        let Some(service) = world.current_service(name) else { continue };
        if service.is_due {
            notes.push(format!("{name} has not run on the restored data: `cli deploy` runs it"));
        } else if service.is_job {
            notes.push(format!("{name} does not run again, because only a deployment runs a job"));
        } else if !started.contains(name) && service.total_replicas() > 0 {
            notes.push(format!("{name} stays stopped, because the command does not name it"));
        }
    }
    notes
}

/// Checks that an unfinished deployment has neither added nor removed a replica of these services. A start
/// would undo that, and might run a renamed service beside its successor, on the same data.
pub(crate) fn check_unchanged(names: &Names, world: &World) -> Result<(), Problems> {
    let mut problems = Problems::new();
    for name in names {
        let Some(service) = world.current_service(name).filter(|service| !service.is_job) else { continue };
        if world.hosts.iter().any(|(host, state)| state.replicas(name).count() != wanted(service, host)) {
            problems.push(format!("{name}: its last deployment is unfinished: complete it, or roll it back"));
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Plans the start or the restart of exactly these services of the current release.
pub(crate) fn plan(names: &Names, restarts: bool, world: &World) -> Result<Plan, Problems> {
    check_current(names, world)?;
    let mut release = world.current.clone().unwrap_or_default();
    for service in release.services.values_mut() {
        add_written_copies(service, world, service.starts_first);
    }

    let all = world.containers().map(|(_, container)| &container.service).chain(release.services.keys());
    let is_job = |name: &str| release.services.get(name).is_some_and(|service| service.is_job);
    let untouched: Names = all.filter(|name| !names.contains(*name) || is_job(name)).cloned().collect();

    let recreate = if restarts { names - &untouched } else { Names::new() };
    let purpose = Purpose::Deploy { recreate: &recreate, untouched: &untouched };
    let stages = steps::compute(&with_needed_ties(&release, names, world), world, purpose);
    Ok(Plan { release, stages, ..Plan::default() })
}

/// Removes the ties through which the steps would start, replace or await a service that is to be left alone.
fn with_needed_ties(release: &Release, names: &Names, world: &World) -> Release {
    let is_left_stopped = |name: &String| !names.contains(name) && !world.is_running(name);

    let mut release = release.clone();
    for (name, service) in &mut release.services {
        // A namespace ends with its owner, but the volumes of `volumes_from` do not.
        let has_only_volumes = world.replicas(name).all(|(_, container)| container.joins.is_empty());
        if is_left_stopped(name) || has_only_volumes {
            service.joins.clear();
        }
        for (needed, how) in &mut service.depends_on {
            how.must_be_healthy &= !is_left_stopped(needed);
        }
    }
    release
}

/// Waits for the dependencies that these services need healthy, unless the `earlier` stages start them.
pub(crate) fn await_health(names: &Names, earlier: &[Stage], world: &World) -> Stage {
    steps::await_healthy(names.iter().filter_map(|name| world.current_service(name)), earlier, world)
}
