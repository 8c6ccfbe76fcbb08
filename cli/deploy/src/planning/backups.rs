//! Decides from `x-backup` how each piece of data is backed up. Data for which the release says nothing, or
//! not enough, is copied while its writers are stopped.

use std::collections::BTreeSet;

use cli_common::section::english_list;
use cli_protocol::projects::{
    Container, CopyMode,
    release::{ALL_MOUNTS, BackupMethod, DumpCommands, Release, Service},
};
use overlay_api::services::deployment::DataKey;

use super::{Plan, Problems, World, item::Item, usage, volumes};
use crate::project::backup::word_for;

/// A writable mount of a service that keeps running.
struct Writer<'a> {
    service: &'a String,
    target: &'a String,
    key: DataKey,
    method: Option<&'a BackupMethod>,
}

/// Returns the mounts through which the release's services write to this data, or to a path inside it.
fn writers_of<'a>(data: &DataKey, release: &'a Release) -> Vec<Writer<'a>> {
    all_writers(release).filter(|writer| writer.key.is_within(data)).collect()
}

fn all_writers(release: &Release) -> impl Iterator<Item = Writer<'_>> {
    let running =
        release.services.iter().filter(|(_, service)| !service.is_job && service.total_replicas() > 0);
    running.flat_map(|(name, service)| {
        let writable = service.mounts.iter().chain(&service.copies).filter(|mount| mount.is_writable);
        writable.filter_map(move |mount| {
            let (key, method) = (usage::key(name, mount)?, service.backup_method(&mount.target));
            Some(Writer { service: name, target: &mount.target, key, method })
        })
    })
}

pub(super) fn commands<'a>(service: &'a Service, target: &str) -> Option<&'a DumpCommands> {
    match service.backup.get(target)? {
        BackupMethod::Dump(commands) => Some(commands),
        BackupMethod::Live | BackupMethod::Skip => None,
    }
}

/// The entry of `x-backup` that gives some data a dump.
pub(crate) struct Dump<'a> {
    pub(crate) service: &'a String,
    pub(crate) target: &'a String,
    pub(crate) commands: &'a DumpCommands,
}

/// Returns the dump that stands for all of this data.
pub(crate) fn dump_of<'a>(data: &DataKey, release: &'a Release) -> Option<Dump<'a>> {
    let [only] = <[Writer<'_>; 1]>::try_from(writers_of(data, release)).ok()?;
    match only {
        Writer { service, target, key, method: Some(BackupMethod::Dump(commands)) } if key == *data => {
            Some(Dump { service, target, commands })
        }
        _ => None,
    }
}

/// Returns the container that makes the dump of an item, with its command.
pub(crate) fn dumper<'a>(item: &Item, world: &'a World) -> Option<(&'a Container, &'a String)> {
    let Dump { service, commands, .. } = dump_of(&item.key, world.current.as_ref()?)?;
    let users = volumes::users(std::slice::from_ref(item), world, false).into_iter();
    let mut replicas =
        users.map(|(_, container)| container).filter(|container| container.service == *service);
    Some((replicas.find(|container| container.is_active())?, &commands.dump))
}

/// Gives each item its mode, and sorts them into the order of a backup. The files of a stopped database are
/// copied, because it cannot make a dump.
fn choose_modes(items: &mut [Item], world: &World) {
    let allows_live_copy =
        |method: Option<&BackupMethod>| matches!(method, Some(BackupMethod::Live | BackupMethod::Skip));
    for item in items.iter_mut() {
        let writers = world.current.iter().flat_map(|release| writers_of(&item.key, release));
        let methods: Vec<_> = writers.map(|writer| writer.method).collect();

        item.mode = if dumper(item, world).is_some() {
            CopyMode::Dump
        } else if !methods.is_empty() && methods.into_iter().all(allows_live_copy) {
            CopyMode::Live
        } else {
            CopyMode::Offline
        };
    }
    items.sort_by_key(|item| item.mode);
}

/// Returns the items that are copied while their writers are stopped.
pub(crate) fn offline(items: &[Item]) -> Vec<Item> {
    items.iter().filter(|item| item.mode.is_offline()).cloned().collect()
}

/// Returns whether all services that write to this data leave it out of the backups.
pub(crate) fn is_skipped(data: &DataKey, release: Option<&Release>) -> bool {
    let writers = release.map_or_default(|release| writers_of(data, release));
    // A job may write to the rest of a directory, of which only a part is skipped.
    writers.iter().any(|writer| writer.key == *data)
        && writers.iter().all(|writer| writer.method == Some(&BackupMethod::Skip))
}

/// Returns the items that a backup saves, with their modes.
pub(crate) fn scheduled_items(excluded: &[String], world: &World) -> Vec<Item> {
    let mut items = volumes::items(&world.ledger);
    items.retain(|item| !is_skipped(&item.key, world.current.as_ref()));
    items.retain(|item| !excluded.contains(&volumes::shown(&item.key, &world.ledger, &world.project_dir)));
    choose_modes(&mut items, world);
    items
}

/// Returns the items of a host's first snapshot or, with `is_second`, of its second one. A host has a second
/// one for its live copies if the project has other data, which those must follow. The hosts of that data are
/// returned too.
pub(crate) fn part(
    excluded: &[String],
    world: &World,
    host: &str,
    is_second: bool,
) -> (Vec<Item>, BTreeSet<String>) {
    let all = scheduled_items(excluded, world);
    let mut own: Vec<Item> = all.iter().filter(|item| item.host == host).cloned().collect();
    let is_live = |item: &Item| item.mode == CopyMode::Live;

    let mut leaders = BTreeSet::new();
    if own.iter().any(is_live) {
        leaders.extend(all.into_iter().filter(|item| !is_live(item)).map(|item| item.host));
    }
    if is_second || !leaders.is_empty() {
        own.retain(|item| is_live(item) == is_second);
    }
    (own, leaders)
}

/// Returns the services that a backup of these items stops, now or once they run again.
pub(crate) fn stopped_services(items: &[Item], world: &World) -> BTreeSet<String> {
    let is_job = |name| world.current_service(name).is_some_and(|service| service.is_job);
    let users = volumes::users(&offline(items), world, false).into_iter().map(|(_, container)| container);
    let running = users.filter(|container| container.is_active() && !is_job(&container.service));

    let lacking = without_method(items, world).into_iter().map(|writer| writer.service);
    running.map(|container| &container.service).chain(lacking).cloned().collect()
}

/// Returns the mounts of these items for which `x-backup` has no entry.
fn without_method<'a>(items: &[Item], world: &'a World) -> Vec<Writer<'a>> {
    let of_release = |release| items.iter().flat_map(move |item| writers_of(&item.key, release));
    world.current.iter().flat_map(of_release).filter(|writer| writer.method.is_none()).collect()
}

/// Names the mounts for which a backup of these items stops services, and the alternatives.
pub(crate) fn outage_note(items: &[Item], world: &World) -> Option<String> {
    let (mut fixes, mut mounts) = (BTreeSet::new(), BTreeSet::new());
    for Writer { service, target, .. } in without_method(items, world) {
        match world.current_service(service).and_then(|own| word_for(&own.image.name, target)) {
            Some(word) => fixes.insert(format!("add `x-backup: {word}` to {service}")),
            None => mounts.insert(format!("{target} of {service}")),
        };
    }
    if !mounts.is_empty() {
        let mounts = english_list(mounts);
        fixes.insert(format!("use x-backup to give {mounts} a dump or a live copy, or to skip a cache"));
    }
    if fixes.is_empty() {
        return None;
    }

    Some(format!("to stop no service, {}. See `cli help volumes`", Vec::from_iter(fixes).join(", and ")))
}

/// Refuses the entries of `x-backup` that would have no effect, or whose dump would leave data out.
pub(super) fn check(plan: &Plan) -> Problems {
    let mut problems = Problems::new();
    for (name, target, method) in plan.release.backup_methods() {
        let service = &plan.release.services[name];
        let writable = || service.mounts.iter().chain(&service.copies).filter(|mount| mount.is_writable);

        // An image that has yet to be fetched may bring a volume.
        let is_known = plan.images.get(name).is_some_and(|image| image.image.is_some());
        let is_for_one = target != ALL_MOUNTS;
        if is_known && is_for_one && !service.is_job && writable().all(|mount| mount.target != *target) {
            let targets: BTreeSet<&String> = writable().map(|mount| &mount.target).collect();
            let fix = if targets.is_empty() {
                "It has no data, so remove the key".to_owned()
            } else {
                format!("Its data is at {}", english_list(targets))
            };
            problems.push(format!("{name}: its x-backup names {target}, which is no writable mount. {fix}"));
        } else if matches!(method, BackupMethod::Dump(_)) {
            problems.extend(check_dump(name, target, &plan.release).map(|why| format!("{name}: {why}")));
        }
    }
    problems
}

fn check_dump(name: &String, target: &String, release: &Release) -> Option<String> {
    let service = &release.services[name];
    if service.is_job {
        return Some("a job cannot make a dump: move x-backup to the service of the database".to_owned());
    }
    if service.replicas.values().any(|count| *count > 1) {
        return Some(format!("the dump of {target} needs at most one replica on each host"));
    }
    if service.copies.iter().any(|copy| copy.target == *target) {
        return Some(format!("{target} is a file, but only a volume or a directory can have a dump"));
    }

    let is_own = |writer: &Writer<'_>| writer.service == name && writer.target == target;
    let own = all_writers(release).find(is_own)?;
    let overlaps = |other: &Writer<'_>| other.key.is_within(&own.key) || own.key.is_within(&other.key);
    let other = all_writers(release).find(|other| !is_own(other) && overlaps(other))?;
    Some(format!(
        "a dump replaces all files in {target}, but {} writes to the same data at {}. Mount that read-only, \
         or give it a volume of its own",
        other.service, other.target
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
