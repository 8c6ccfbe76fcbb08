//! Completes the ledger with the facts of a survey.

use std::collections::BTreeSet;

use cli_protocol::projects::{Container, State, release::Data};
use overlay_api::services::deployment::{CopyIdentity, DataKey, DataRecord, Ledger};

use super::{Presence, add_writer, identity_on, mark_outdated, presence};
use crate::planning::{
    HostState, World,
    usage::{self, Usage},
    world::Place,
};

/// Returns the world's ledger with the facts of its surveys.
pub(crate) fn observe(world: &World) -> Ledger {
    let mut ledger = world.ledger.clone();
    add_written_copies(world, &mut ledger);
    for (host, container) in world.containers() {
        add_upgrade(host, container, world, &mut ledger);
        add_container(host, container, world, &mut ledger);
    }

    for (key, record) in &mut ledger.data {
        update_identities(key, record, world);

        let homes = record.current.keys().filter_map(|host| world.hosts.get(host));
        let containers = homes.flat_map(|home| &home.survey.containers);
        let writers: Vec<&Container> =
            containers.filter(|container| record.writers.contains_key(&container.service)).collect();
        mark_outdated(key, record, world, |other| {
            writers.iter().any(|writer| has_run_since_copy(writer, key, other))
        });
    }

    ledger.data.retain(|_, record| {
        let may_exist = |(host, identity): (&String, &CopyIdentity)| {
            *identity != CopyIdentity::Pending || !world.hosts.contains_key(host)
        };
        record.current.iter().any(may_exist) || !record.outdated.is_empty()
    });
    ledger
}

/// Returns whether a writer of the current data may have run since another host got its copy.
fn has_run_since_copy(writer: &Container, key: &DataKey, other: &HostState) -> bool {
    if !matches!(writer.state, State::Created | State::Exited) {
        return true;
    }

    // No command has seen a writer that was started and stopped by hand. If a clock has been set back, either
    // time can be 0, and the copy must then not pass for current.
    let age = key.local_name().and_then(|name| other.survey.ages.get(name)).copied().unwrap_or_default();
    age.is_zero() || u128::from(writer.uptime_ms) < age.as_millis()
}

/// Returns the record of data that is on these hosts, and that the rest of [`observe`] identifies.
fn found_on(hosts: impl IntoIterator<Item = String>) -> DataRecord {
    let current = hosts.into_iter().map(|host| (host, CopyIdentity::Pending)).collect();
    DataRecord { current, ..DataRecord::default() }
}

fn add_written_copies(world: &World, ledger: &mut Ledger) {
    let copies = world.hosts.values().flat_map(|state| &state.survey.copies);
    for (path, copy) in copies.filter(|(_, copy)| copy.is_written) {
        let key = DataKey::Path(path.clone());
        if ledger.data.contains_key(&key) {
            continue;
        }

        let users = world.containers().filter(|(_, container)| container.binds_path(path));
        let mut hosts: BTreeSet<&String> = users.map(|(host, _)| host).collect();
        if hosts.is_empty() {
            let has_written =
                |state: &HostState| state.survey.copies.get(path).is_some_and(|copy| copy.is_written);
            hosts.extend(world.hosts.iter().filter(|(_, state)| has_written(state)).map(|(host, _)| host));
        }
        ledger
            .data
            .insert(key, DataRecord { source: copy.source.clone(), ..found_on(hosts.into_iter().cloned()) });
    }
}

/// Records that a container has opened a service's data with another image than the current release has.
fn add_upgrade(host: &str, container: &Container, world: &World, ledger: &mut Ledger) {
    let name = &container.service;
    for (owner, current) in world.current.iter().flat_map(|release| &release.services) {
        let is_renamed = || {
            world.current_service(name).is_none()
                && world.replicas(owner).next().is_none()
                && Usage::of_container(container).depends_on(&Usage::of_service(owner, current))
        };
        if container.has_opened_data()
            && (owner == name || is_renamed())
            && world.hosts[host].has_other_image(container, current)
        {
            ledger.upgraded.insert(owner.clone());
        }
    }
}

/// Records the data that no claim has announced: a file that has been written to, or an adopted volume.
fn add_container(host: &str, container: &Container, world: &World, ledger: &mut Ledger) {
    let name = &container.service;
    for mount in container.mounts.iter().filter(|mount| mount.is_writable) {
        let Some(key) = usage::key(name, mount) else { continue };
        if let Some(record) = ledger.data.get_mut(&key) {
            if world.place(&key) == Some(Place::Copy) && record.current.contains_key(host) {
                add_writer(record, name, &mount.target);
            }
        } else if key.is_anonymous() || container.is_adopted() && matches!(mount.data, Data::Volume(_)) {
            let record = ledger.data.entry(key).or_insert(found_on(world.hosts_with_containers(name)));
            add_writer(record, name, &mount.target);
        }
    }
}

fn update_identities(key: &DataKey, record: &mut DataRecord, world: &World) {
    let is_deployed =
        |name| world.record.services.get(name).is_some_and(|service| !service.replicas.is_empty());
    let is_in_use = record.writers.keys().any(is_deployed);

    record.current.retain(|host, identity| {
        let Some(state) = world.hosts.get(host) else { return true };
        // Only the birth time of data that is in use must stay, in order to show that it was replaced.
        let is_fixed = is_in_use && matches!(identity, CopyIdentity::Birth(_));
        if !is_fixed && let Some(present) = identity_on(state, key) {
            *identity = present;
            return true;
        }

        // After `cli undeploy`, the operator may have deleted the data in order to start afresh.
        let is_deleted = *identity != CopyIdentity::Pending
            && presence(key, identity, state, &world.ledger) == Presence::Missing;
        is_in_use || !is_deleted
    });

    let may_have_copy = |host: &String| match world.hosts.get(host) {
        Some(state) => state.has(key),
        None => world.skipped.contains(host),
    };
    record.outdated.retain(|host, _| may_have_copy(host));
}
