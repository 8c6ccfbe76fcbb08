//! Decides which services a failed deployment returns to the current release. A service that has written data
//! cannot simply be undone, so it is left as it is, together with whatever cannot return without it.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::english_list;
use cli_protocol::projects::{
    Container,
    release::{Mount, Release, Service},
};

use super::{
    World,
    stage::Stage,
    steps::{self, Purpose},
    usage::Usage,
};

#[derive(Debug)]
pub(crate) struct Restore {
    /// The part of the current release that is restored.
    pub(crate) release: Release,
    pub(crate) stages: Vec<Stage>,
    /// The services that are not restored. Each text completes the sentence "It is left as it is, because
    /// ...".
    pub(crate) left: BTreeMap<String, String>,
}

/// The deployment that has failed.
#[derive(Clone, Copy)]
pub(crate) struct Failed<'a> {
    pub(crate) release: &'a Release,
    /// The services of which it has started or removed a container.
    pub(crate) touched: &'a BTreeSet<String>,
    /// The services that it may have started on empty data.
    pub(crate) accepted: &'a BTreeSet<String>,
}

pub(crate) fn plan(failed: Failed<'_>, world: &World) -> Restore {
    let mut release = world.current.clone().unwrap_or_default();

    // An interrupted command may have changed further services.
    let mut touched = failed.touched.clone();
    for (_, container) in world.containers() {
        if release
            .services
            .get(&container.service)
            .is_some_and(|current| current.revision != container.revision)
        {
            touched.insert(container.service.clone());
        }
    }

    let mut left = BTreeMap::new();
    for name in &touched {
        left.extend(own_reason(name, failed, world).map(|why| (name.clone(), why)));
    }

    // A move has also stopped those of the data's users that the deployment has not reached.
    for (name, current) in release.services.iter().filter(|(name, _)| !touched.contains(*name)) {
        if !current.is_job && !world.is_running(name) {
            left.extend(moved_data(name, current, failed.release, world).map(|why| (name.clone(), why)));
        }
    }

    let all: BTreeSet<&String> = touched.iter().chain(release.services.keys()).collect();
    loop {
        let mut others = all.iter().filter(|name| !left.contains_key(**name));
        let found = others
            .find_map(|name| Some((*name, left.keys().find_map(|other| tie(name, other, failed, world))?)));
        let Some((name, why)) = found else { break };
        left.insert(name.clone(), why);
    }

    touched.retain(|name| !left.contains_key(name));
    release.services.retain(|name, _| !left.contains_key(name));
    let stages =
        steps::compute(&release, world, Purpose::Restore { failed: failed.release, touched: &touched });
    Restore { release, stages, left }
}

fn own_reason(name: &str, failed: Failed<'_>, world: &World) -> Option<String> {
    let current = world.current_service(name);
    if let Some(current) = current.filter(|current| !current.is_job) {
        if let Some(why) = moved_data(name, current, failed.release, world) {
            return Some(why);
        }

        // With `start-first`, the user has declared that both releases can use the data.
        let may_share = current.exclusive.is_none()
            && failed.release.services.get(name).is_none_or(|new| new.exclusive.is_none());
        let had_data = current.written_data().next().is_some()
            || !current.joins.is_empty()
            || !Usage::of_service(name, current).records(world).is_empty();
        if world.ledger.upgraded.contains(name) && had_data && !may_share {
            return Some(
                "its new image has opened its data, which the earlier image may be unable to read".to_owned(),
            );
        }
    }

    for (host, container) in world.replicas(name).filter(|(_, container)| container.has_opened_data()) {
        let former = current.filter(|current| current.replicas.get(host).is_some_and(|count| *count > 0));
        if former.is_some_and(|former| former.revision == container.revision) {
            continue;
        }

        let former_mount =
            |new: &Mount| former?.mounts.iter().chain(&former?.copies).find(|old| old.target == new.target);
        let mut has_new_data = former.is_none_or(|former| former.is_job) || failed.accepted.contains(name);
        for new in container.mounts.iter().filter(|mount| mount.is_writable) {
            match former_mount(new) {
                Some(old) if old.is_writable && !world.hosts[host].is_same_data(&old.data, &new.data) => {
                    return Some(format!(
                        "it has run with other data at {}, which the earlier release lacks",
                        new.target
                    ));
                }
                Some(_) => {}
                None => has_new_data = true,
            }
        }
        if has_new_data && container.is_running() {
            return Some("stopping it could interrupt the initialization of its data".to_owned());
        }
    }
    None
}

fn moved_data(name: &str, current: &Service, failed: &Release, world: &World) -> Option<String> {
    // An adopted container knows its data under other paths than its successor does.
    let mut records = Usage::of_service(name, current).records(world);
    if let Some(new) = failed.services.get(name).filter(|_| current.has_local_data()) {
        records.extend(Usage::of_service(name, new).records(world));
    }

    let hosts = || current.replicas.keys().filter(|host| world.hosts.contains_key(*host));
    let mut existing = records.into_values().filter(|record| !record.current.is_empty());
    let moved = existing.find(|record| hosts().any(|host| !record.current.contains_key(host)))?;
    Some(format!("its current data is now on {}", english_list(moved.current.keys())))
}

/// Returns why a service cannot be restored while the service `left` is not.
fn tie(name: &str, left: &str, failed: Failed<'_>, world: &World) -> Option<String> {
    let versions = |name| world.current_service(name).into_iter().chain(failed.release.services.get(name));
    let joins = |one, other| versions(one).any(|service| service.joins.contains(other));
    if joins(left, name) || joins(name, left) {
        return Some(format!("it shares a namespace or volumes with {left}"));
    }

    let current = world.current_service(name)?;
    let is_removed = !failed.release.services.contains_key(name) && world.replicas(name).next().is_none();
    let usage = Usage::of_service(name, current);
    let has_taken_over = |container: &Container| Usage::of_container(container).depends_on(&usage);
    if is_removed && world.replicas(left).any(|(_, container)| has_taken_over(container)) {
        return Some(format!("{left} has taken over its data"));
    }
    None
}
