//! Computes what the hosts' history and the store's record say about a project.

use std::collections::{BTreeMap, BTreeSet};

use cli_protocol::projects::{
    Container,
    image::pinned_tag,
    release::{Data, Exclusive, PinnedImage, Release, Revision, Service},
};
use overlay_api::services::deployment::{DeployedService, Deployment};

use super::World;

/// Returns the store's record for a release that now runs, without its domains.
pub(crate) fn deployment(release: &Release, world: &World, generation: u64) -> Deployment {
    let mut services = BTreeMap::new();

    // The record of a removed service still says where its data is.
    for (name, old) in world.record.services.iter().filter(|(name, _)| !release.services.contains_key(*name))
    {
        let mut kept = old.clone();
        kept.replicas.retain(|host, _| world.skipped.contains(host) || world.disabled.contains(name));
        let has_data = old.data.iter().any(|key| world.ledger.data.contains_key(&key.as_str().into()));
        if has_data || !kept.replicas.is_empty() {
            services.insert(name.clone(), kept);
        }
    }

    for (name, service) in &release.services {
        let mut record = DeployedService {
            replicas: service.replicas.clone(),
            is_job: service.is_job,
            is_stopped: world.record.services.get(name).is_some_and(|old| old.is_stopped)
                && !world.is_running(name),
            ..DeployedService::default()
        };
        if service.has_local_data() {
            let had_data = |host: &String| {
                world.record.services.get(name).is_some_and(|old| old.data_hosts.contains(host))
            };
            let hosts =
                service.replicas.keys().filter(|host| !world.skipped.contains(*host) || had_data(host));
            record.data_hosts = hosts.cloned().collect();
            record.data = service.written_data().filter_map(Data::local_name).map(str::to_owned).collect();
        }
        services.insert(name.clone(), record);
    }
    Deployment { generation, services, ledger: world.ledger.clone(), ..Deployment::default() }
}

/// Describes the containers that were started by hand as a release, so that a deployment can return to them.
/// `new` is the release that replaces them.
pub(crate) fn adopted(world: &World, new: &Release, untouched: &BTreeSet<String>) -> Option<Release> {
    let mut release = Release::default();
    let is_adopted =
        |container: &Container| container.is_adopted() && !untouched.contains(&container.service);
    for (host, container) in world.containers().filter(|(_, container)| is_adopted(container)) {
        // A stopped copy beside a running one must not come back.
        if !world.hosts_with_containers(&container.service).contains(host) {
            continue;
        }

        let service = release.services.entry(container.service.clone()).or_insert_with(|| {
            let successor = new.services.get(&container.service).cloned().unwrap_or_default();
            let has_data = container.mounts.iter().any(|mount| mount.is_writable);
            let needs_exclusion = has_data || !container.host_ports.is_empty();
            Service {
                revision: Revision::Adopted,
                replicas: BTreeMap::new(),
                image: PinnedImage { tag: adopted_tag(container), ..PinnedImage::default() },
                mounts: container.mounts.clone(),
                copies: Vec::new(),
                followed: Vec::new(),
                host_ports: container.host_ports.clone(),
                exclusive: successor.exclusive.or(if needs_exclusion {
                    Some(Exclusive::Volume)
                } else {
                    None
                }),
                is_single: false,
                published: BTreeSet::new(),
                domains: BTreeMap::new(),
                redirects: BTreeMap::new(),
                ..successor
            }
        });
        *service.replicas.entry(host.clone()).or_default() += 1;
    }

    if release.services.is_empty() { None } else { Some(release) }
}

/// Returns the tag that keeps the image of an adopted container. Its name may mean a newer image by now.
pub(crate) fn adopted_tag(container: &Container) -> String {
    let short_id: String = container.image_id.trim_start_matches("sha256:").chars().take(16).collect();
    pinned_tag(&container.project, &container.image, &short_id)
}

/// Records the ports on which all running replicas of each service listen. Their successors must listen there
/// too, and so must they themselves after a rollback.
pub(crate) fn learn_ports(release: &mut Release, world: &World) {
    for (name, service) in &mut release.services {
        let replicas = world.replicas(name).map(|(_, container)| container);
        let mut running =
            replicas.filter(|container| container.is_running() && container.revision == service.revision);
        let Some(first) = running.next() else { continue };

        let mut listening = first.listening.clone();
        for other in running.filter(|other| !other.listening.is_empty()) {
            listening =
                if listening.is_empty() { other.listening.clone() } else { &listening & &other.listening };
        }

        // A replica that is just restarting says nothing about the service's ports.
        if !listening.is_empty() {
            service.listening = listening;
            service.exposed = first.exposed.clone();
        }
    }
}

/// Returns the services that the store lists as single-instance only because an earlier deployment made them
/// so.
pub(crate) fn no_longer_single<'a>(
    release: &'a Release,
    world: &'a World,
) -> impl Iterator<Item = &'a String> {
    let services = release.services.iter().filter(|(name, _)| world.is_single(name));
    services
        .filter(|(_, service)| !service.is_single && service.exclusive != Some(Exclusive::SingleInstance))
        .map(|(name, _)| name)
}
