//! Decides which service loads a restored dump. A restore leaves the data empty, and its host keeps the dump
//! until a replica has read it. The project's other services start only afterwards, because an application
//! would fill an empty database itself.

use std::{collections::BTreeSet, fmt::Write as _};

use cli_protocol::projects::{
    DumpState,
    release::{Release, Service},
};

use super::{Problems, World, backups, item::Item, usage, volumes};

/// A dump that a host keeps for one of a service's mounts.
pub(crate) struct Pending<'a> {
    pub(crate) item: Item,
    pub(crate) state: DumpState,
    /// Whether the data still exists. A dump must not be loaded into later data of the same name.
    has_data: bool,
    target: &'a str,
    /// The service's `restore` command.
    pub(crate) command: Option<&'a String>,
}

pub(crate) fn exist(world: &World) -> bool {
    world.hosts.values().any(|state| !state.survey.dumps.is_empty())
}

/// Returns the dumps of the data that a service writes to on a host.
pub(crate) fn pending<'a>(name: &str, service: &'a Service, host: &str, world: &World) -> Vec<Pending<'a>> {
    let mut found = Vec::new();
    let is_there = !service.is_job && service.replicas.get(host).is_some_and(|count| *count > 0);
    let Some(state) = world.hosts.get(host).filter(|_| is_there) else { return found };

    for mount in service.mounts.iter().filter(|mount| mount.is_writable) {
        let Some(key) = usage::key(name, mount) else { continue };
        for item in volumes::items_of(&key, world.ledger.data.get(&key), host) {
            let has_data = state.survey.data.contains(&item.name);
            let Some(&state) = state.survey.dumps.get(&item.name) else { continue };
            let command = backups::commands(service, &mount.target).map(|commands| &commands.restore);
            found.push(Pending { item, state, has_data, target: &mount.target, command });
        }
    }
    found
}

/// Returns the dumps of all services of a release, each with its service.
pub(crate) fn of_release<'a>(release: &'a Release, world: &World) -> Vec<(&'a String, Pending<'a>)> {
    let mut found = Vec::new();
    for (name, service) in &release.services {
        for host in service.replicas.keys() {
            found.extend(pending(name, service, host, world).into_iter().map(|dump| (name, dump)));
        }
    }
    found
}

/// Refuses a release in which a service would run on empty or incomplete data.
pub(crate) fn check(release: &Release, world: &World, accepted: &BTreeSet<String>) -> Problems {
    let mut problems = Problems::new();
    for (name, dump) in of_release(release, world) {
        let Pending { item: Item { host, .. }, target, .. } = &dump;
        let why = match dump.state {
            _ if dump.is_loadable() || accepted.contains(name) => continue,
            DumpState::Failed => format!(
                "it has read only a part of its restored dump on {host}. Repeat the restore, or undo it with \
                 `cli volume restore --undo`. To change its restore command, run `cli stop` before the \
                 restore, and `cli deploy` after it"
            ),
            DumpState::Waiting if !dump.has_data => format!(
                "{host} has a restored dump of {target}, but no longer has {}. Bring that back, or repeat \
                 the restore",
                dump.item.name
            ),
            DumpState::Waiting => {
                format!(
                    "{host} has a restored dump of {target}, but its x-backup has no restore command for it"
                )
            }
        };
        problems.push(format!("{name}: {why}. To start without the dump, add --accept-data {name}"));
    }
    problems
}

/// Returns the release's layers, but begins with the services that load dumps, and with those that they need.
pub(super) fn layers<'a>(release: &'a Release, world: &World) -> Vec<Vec<&'a str>> {
    let layers = release.layers();
    let mut first: BTreeSet<&str> =
        of_release(release, world).iter().map(|(name, _)| name.as_str()).collect();
    for name in layers.iter().rev().flatten() {
        if first.contains(name) {
            first.extend(release.services[*name].depends_on.keys().map(String::as_str));
        }
    }

    let split = |layer: &Vec<&'a str>| layer.iter().partition(|name| first.contains(**name));
    let (early, late): (Vec<Vec<&str>>, Vec<Vec<&str>>) = layers.iter().map(split).unzip();
    early.into_iter().chain(late).filter(|layer| !layer.is_empty()).collect()
}

/// Returns the lines of a plan.
pub(super) fn describe(release: &Release, world: &World) -> String {
    let mut text = String::new();
    for (name, dump) in of_release(release, world) {
        let verb = if dump.is_loadable() { "load" } else { "delete" };
        let _ = writeln!(text, "  {verb} the restored dump of {name} on {}", dump.item.host);
    }
    text
}

impl Pending<'_> {
    pub(crate) fn is_loadable(&self) -> bool {
        self.state == DumpState::Waiting && self.has_data && self.command.is_some()
    }
}
