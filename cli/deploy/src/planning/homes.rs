//! Finds the hosts that have a service's current data, whether or not the ledger records it.

use std::collections::BTreeSet;

use cli_protocol::projects::{
    Container,
    release::{Mount, Service},
};
use overlay_api::services::deployment::is_within;

use super::{HostState, World, usage::Usage, world::Place};

/// Returns the hosts that have each part of a service's current data. They may have left the cluster.
pub(super) fn homes(name: &str, service: &Service, usage: &Usage, world: &World) -> Vec<BTreeSet<String>> {
    let mut homes = usage.homes(world);
    if homes.is_empty() {
        homes.push(unrecorded_homes(name, service, world));
    }
    homes.retain(|hosts| !hosts.is_empty());
    homes
}

/// Looks for data on which no deployment has run yet, because it is adopted or restored from a backup.
fn unrecorded_homes(name: &str, service: &Service, world: &World) -> BTreeSet<String> {
    let is_adopted_writer = |container: &Container| container.is_adopted() && container.has_opened_data();
    if service.has_local_data()
        && !service.is_job
        && world.replicas(name).any(|(_, container)| is_adopted_writer(container))
    {
        return world.hosts_with_containers(name);
    }

    let has_data = |host: &HostState, mount: &Mount| {
        let Some(data) = mount.data.local_name().filter(|data| host.survey.data.contains(*data)) else {
            return false;
        };
        let is_projects = match world.place(&data.into()) {
            None => true,
            Some(Place::Copy | Place::Project) => mount.is_writable,
            Some(Place::Foreign) => false,
        };
        let is_linked = host.links.keys().chain(host.survey.links.keys()).any(|link| is_within(data, link));
        is_projects || is_linked && world.replicas(name).next().is_none()
    };
    let with_data =
        world.hosts.iter().filter(|(_, host)| service.mounts.iter().any(|mount| has_data(host, mount)));
    with_data.map(|(host, _)| host.clone()).collect()
}
