//! Keeps the [`Ledger`], which records where a project's data is.
//!
//! Data changes its host only through [`claim`], which a command saves before it starts a replica.
//! [`observe`] adds what only the hosts can know, such as the name of an anonymous volume, and never moves
//! anything.

mod observation;

use std::collections::{BTreeMap, BTreeSet};

use cli_protocol::projects::{
    Container,
    release::{Data, Service},
};
use overlay_api::services::deployment::{CopyIdentity, DataKey, DataRecord, Ledger};

pub(crate) use self::observation::observe;
use super::{
    HostState, World,
    usage::{self, Usage},
    world::Place,
};

/// Returns the volumes and paths that a survey must look for.
pub(crate) fn names(ledger: &Ledger) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (key, record) in &ledger.data {
        names.extend(key.local_name().map(str::to_owned));
        names.extend(record.current.values().flat_map(CopyIdentity::volumes).cloned());
    }
    names
}

/// Returns the reachable host with the current data at `path`, if `host` has only a copy of it.
pub(crate) fn former_host<'a>(path: &str, host: &str, world: &'a World) -> Option<&'a String> {
    let path = DataKey::Path(path.to_owned());
    let (key, record) = world.ledger.data.iter().rfind(|(key, _)| path.is_within(key))?;
    if record.current.contains_key(host) || !world.hosts[host].has(key) {
        return None;
    }
    record.current.keys().find(|former| world.hosts.contains_key(*former))
}

/// Returns the keys of a service's anonymous volumes, each with its target.
fn anonymous_volumes<'a>(name: &str, service: &'a Service) -> impl Iterator<Item = (DataKey, &'a String)> {
    let mounts = service.mounts.iter().filter(|mount| mount.data == Data::Anonymous);
    mounts.filter_map(move |mount| Some((usage::key(name, mount)?, &mount.target)))
}

/// Returns a service's anonymous volumes whose data is on other hosts than `host`, each with its target.
pub(super) fn abandoned_volumes<'a>(
    name: &str,
    service: &'a Service,
    host: &str,
    world: &World,
) -> Vec<(DataKey, &'a String)> {
    let is_elsewhere = |key: &DataKey| {
        let record = world.ledger.data.get(key);
        record.is_some_and(|record| !record.current.contains_key(host))
            && world.arrived_volumes(key, host).is_none()
    };
    anonymous_volumes(name, service).filter(|(key, _)| is_elsewhere(key)).collect()
}

/// Returns the anonymous volumes that a service last had on a host: for each replica, their names by their
/// targets.
pub(crate) fn recorded_volumes(
    name: &str,
    service: &Service,
    host: &str,
    world: &World,
) -> Vec<BTreeMap<String, String>> {
    let mut replicas = Vec::new();
    let Some(state) = world.hosts.get(host) else { return replicas };

    for (key, target) in anonymous_volumes(name, service) {
        let identity = expected_identity(&key, world.ledger.data.get(&key), host, world);
        let existing = identity.volumes().iter().filter(|volume| state.survey.data.contains(*volume));
        for (index, volume) in existing.enumerate() {
            replicas.resize_with(replicas.len().max(index + 1), BTreeMap::new);
            replicas[index].insert(target.clone(), volume.clone());
        }
    }
    replicas
}

/// Returns the identity of the copy that a host has according to a record, or that a move has just brought.
fn expected_identity(key: &DataKey, record: Option<&DataRecord>, host: &str, world: &World) -> CopyIdentity {
    match record.and_then(|record| record.current.get(host)) {
        None | Some(CopyIdentity::Pending) => world.arrived_volumes(key, host).unwrap_or_default(),
        Some(recorded) => recorded.clone(),
    }
}

/// The state of a current copy on its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Intact,
    Missing,
    /// Something else has the name now, such as the empty directory that Docker creates for a missing one.
    Recreated,
}

pub(super) fn presence(
    key: &DataKey,
    identity: &CopyIdentity,
    host: &HostState,
    ledger: &Ledger,
) -> Presence {
    let survey = &host.survey;
    let Some(name) = key.local_name() else {
        let volumes = identity.volumes();
        let exists = !volumes.is_empty() && volumes.iter().all(|volume| survey.data.contains(volume));
        return if exists { Presence::Intact } else { Presence::Missing };
    };
    let Some(present) = identity_on(host, key) else { return Presence::Missing };

    // Editors replace files, and a container can replace what is inside its directory.
    if survey.files.contains(name) || ledger.data.keys().any(|outer| key.is_inside(outer)) {
        return Presence::Intact;
    }
    match (identity, &present) {
        (CopyIdentity::Birth(then), CopyIdentity::Birth(now)) if then != now => Presence::Recreated,
        _ => Presence::Intact,
    }
}

/// Returns the identity of the data that a host has under this key, if it has any.
pub(super) fn identity_on(host: &HostState, key: &DataKey) -> Option<CopyIdentity> {
    if let DataKey::Anonymous { service, target } = key {
        let mut replicas: Vec<&Container> = host.replicas(service).collect();
        replicas.sort_by_key(|container| (container.name.len(), &container.name));

        let volumes = replicas.iter().filter_map(|container| container.volume_at(target));
        let volumes: Vec<String> = volumes.map(str::to_owned).collect();
        return if volumes.is_empty() { None } else { Some(CopyIdentity::Volumes(volumes)) };
    }

    if !host.has(key) {
        return None;
    }
    Some(
        host.identity(key).map_or(CopyIdentity::Unknown, |inode| CopyIdentity::of_birth(inode.birth.clone())),
    )
}

/// Returns whether a host still has the copy that was found to be outdated. Overwriting it changes its time.
pub(super) fn is_outdated(key: &DataKey, record: &DataRecord, host: &str, world: &World) -> bool {
    let present = world.hosts.get(host).and_then(|state| state.identity(key));
    present.is_some_and(|present| record.outdated.get(host) == Some(&present.change))
}

/// Records that a service is about to run on its hosts, whose data is current from now on.
pub(crate) fn claim(name: &str, service: &Service, world: &World, ledger: &mut Ledger) {
    if service.total_replicas() == 0 {
        return;
    }

    let usage = Usage::of_service(name, service);
    for (key, record) in &mut ledger.data {
        let targets = record.writers.remove(name).unwrap_or_default();
        if world.place(key) != Some(Place::Copy) {
            continue;
        }

        if usage.mounts(key) {
            record.is_replaced = false;
        } else if service.copies.iter().any(|copy| targets.contains(&copy.target)) {
            record.is_replaced = true;
        }
    }

    let mut used: BTreeSet<&DataKey> = usage.records(world).into_keys().collect();
    for (key, target) in usage.written() {
        add_writer(ledger.data.entry(key.clone()).or_default(), name, target);
        used.insert(key);
    }
    // Something other than a deployed service may fill a volume, such as a one-off container.
    for volume in usage.volumes() {
        ledger.data.entry(volume.clone()).or_default();
        used.insert(volume);
    }

    for (key, record) in ledger.data.iter_mut().filter(|(key, _)| used.contains(key)) {
        // A reader leaves it to the writer to give up a host.
        let is_writer = usage.written().any(|(own, _)| key.is_within(own));
        if is_writer && !is_shared_copy(key, name, world) {
            record.current.retain(|host, _| service.replicas.contains_key(host));
        }

        for host in service.replicas.keys().filter(|host| world.hosts.contains_key(*host)) {
            let identity = claimed_identity(key, record, host, world);
            record.current.insert(host.clone(), identity);
        }
        if !record.writers.is_empty() || !record.outdated.is_empty() {
            mark_outdated(key, record, world, |_| true);
        }
    }

    // A path of the host is the project's only for as long as a service writes to it.
    ledger.data.retain(|key, record| world.place(key) != Some(Place::Foreign) || !record.writers.is_empty());
}

/// Returns whether this is a copied file that another service mounts too. Such services can run apart.
fn is_shared_copy(key: &DataKey, service: &str, world: &World) -> bool {
    let mut others = world.containers().filter(|(_, other)| other.service != service);
    world.place(key) == Some(Place::Copy) && others.any(|(_, other)| Usage::of_container(other).mounts(key))
}

/// Returns the identity of the copy on which a service is about to start.
fn claimed_identity(key: &DataKey, record: &DataRecord, host: &str, world: &World) -> CopyIdentity {
    let state = &world.hosts[host];
    if let Some(present) = identity_on(state, key) {
        return present;
    }

    // Anonymous volumes can exist without a container that names them.
    let detached = expected_identity(key, Some(record), host, world);
    match presence(key, &detached, state, &world.ledger) {
        Presence::Intact => detached,
        Presence::Missing | Presence::Recreated => CopyIdentity::Pending,
    }
}

pub(super) fn add_writer(record: &mut DataRecord, service: &str, target: &str) {
    record.writers.entry(service.to_owned()).or_default().insert(target.to_owned());
}

/// Records that the copies on the selected hosts are outdated, unless they are the current ones.
fn mark_outdated(
    key: &DataKey,
    record: &mut DataRecord,
    world: &World,
    is_selected: impl Fn(&HostState) -> bool,
) {
    let inode_on = |host: &String| world.hosts.get(host)?.inode(key.local_name()?);
    for (host, state) in world.hosts.iter().filter(|(_, state)| is_selected(state)) {
        // On a shared file system, several hosts see the same directory.
        let is_shared = record.current.keys().any(|home| inode_on(home) == inode_on(host));
        match state.identity(key) {
            Some(copy) if !is_shared => record.outdated.insert(host.clone(), copy.change.clone()),
            _ => record.outdated.remove(host),
        };
    }
}
