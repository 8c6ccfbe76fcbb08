//! Finds the data of a project that was started by hand. It stays in the old project directory, to which the
//! host links the paths in its tree of data.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use cli_common::section::english_list;
use cli_protocol::projects::{
    ADOPTION_NETWORK, Container, ROOT, is_copy,
    paths::{join, normalize},
    release::{Data, Revision, Service},
    requests::Introduce,
};
use overlay_api::services::deployment::is_within;

use super::{HostState, World, shell};
use crate::project::{Project, paths::relative};

/// Returns the containers that were started by hand in a project directory of the host.
pub(super) fn started_by_hand(host: &HostState) -> impl Iterator<Item = &Container> {
    host.survey.containers.iter().filter(|container| {
        container.is_adopted()
            && container.directory.starts_with('/')
            && !is_within(&container.directory, ROOT)
    })
}

fn old_path(container: &Container, path: &Path) -> String {
    normalize(&Path::new(&container.directory).join(path)).to_string_lossy().into_owned()
}

/// Returns the paths at which the old project directories would have the project's data.
pub(crate) fn old_paths(project: &Project, world: &World) -> BTreeSet<String> {
    let containers = world.hosts.values().flat_map(started_by_hand);
    containers
        .flat_map(|container| project.writable.values().map(|path| old_path(container, &path.relative)))
        .collect()
}

/// Plans the hosts' links, and completes their surveys as if the links existed.
pub(crate) fn assume_links(project: &Project, world: &mut World) {
    for host in world.hosts.values_mut() {
        forget_unchanged_files(project, host);
        host.links = links(project, host);

        let seeds = project.services.values().flat_map(|draft| draft.files.seeds.keys());
        for path in seeds.chain(project.writable.keys()) {
            let Some((root, target)) = host.links.iter().find(|(root, _)| is_within(path, root)) else {
                continue;
            };
            let old = join(Path::new(target), &relative(Path::new(root), Path::new(path)));
            let old = old.to_string_lossy();

            let survey = &mut host.survey;
            let Some(identity) = survey.identities.get(&*old).cloned() else { continue };
            survey.identities.insert(path.clone(), identity);
            survey.data.insert(path.clone());
            if survey.files.contains(&*old) {
                survey.files.insert(path.clone());
            }
        }
    }
}

/// A writable file of an adopted container is no data if the operator has the same one.
fn forget_unchanged_files(project: &Project, host: &mut HostState) {
    let hashes = &host.survey.hashes;
    for container in &mut host.survey.containers {
        let Some(draft) = project.services.get(&container.service) else { continue };
        container.mounts.retain(|mount| {
            let hash = mount.data.local_name().and_then(|path| hashes.get(path));
            hash.is_none() || hash != draft.files.adopted_hashes.get(&mount.target)
        });
    }
}

fn links(project: &Project, host: &HostState) -> BTreeMap<String, String> {
    let mut links = BTreeMap::new();
    for (path, writable) in project.outermost_writable() {
        if writable.is_copy || host.survey.data.contains(path) {
            continue;
        }

        let at_same_place = started_by_hand(host).map(|container| old_path(container, &writable.relative));
        let mut candidates = at_same_target(path, project, host).into_iter().chain(at_same_place);
        links.extend(candidates.find(|old| host.survey.data.contains(old)).map(|old| (path.clone(), old)));
    }
    links
}

/// Returns the path that an adopted container writes to where its successor mounts `path`.
fn at_same_target(path: &str, project: &Project, host: &HostState) -> Option<String> {
    for container in host.survey.containers.iter().filter(|container| container.is_adopted()) {
        let Some(draft) = project.services.get(&container.service) else { continue };
        for new in draft.service.mounts.iter().filter(|new| new.data.local_name() == Some(path)) {
            let old = container.mounts.iter().find(|old| old.target == new.target && old.is_writable);
            if let Some(Data::Path(source)) = old.map(|old| &old.data) {
                return Some(source.clone());
            }
        }
    }
    None
}

/// Asks for the old project directory if Compose has left volumes on a host, but no container that would name
/// it.
pub(super) fn check_stopped_project(
    project: &Project,
    world: &World,
    accepted: &BTreeSet<String>,
) -> Option<String> {
    let has_files = |host: &HostState| {
        !host.survey.revisions.is_empty()
            || project.writable.keys().any(|path| host.survey.data.contains(path))
    };
    if world.ledger.version > 0 || !world.record.services.is_empty() || world.hosts.values().any(has_files) {
        return None;
    }

    let is_stopped = |state: &HostState| state.survey.has_volumes && state.survey.containers.is_empty();
    let (host, state) = world.hosts.iter().find(|(_, state)| is_stopped(state))?;
    let (name, _) = project.services.iter().find(|(_, draft)| {
        let written =
            draft.service.mounts.iter().chain(&draft.service.copies).filter(|mount| mount.is_writable);
        !draft.files.seeds.is_empty() || written.filter_map(|mount| mount.data.local_name()).any(is_copy)
    })?;
    if !accepted.is_empty() {
        return None;
    }

    let mut steps = Vec::new();
    for (path, writable) in project.outermost_writable() {
        let old = format!("OLD_DIRECTORY/{}", writable.relative.display());
        let exists = shell::remote(state, ["test", "-e", &old]);
        let prepare = shell::remote(state, ["mkdir", "-p", path.rsplit_once('/').unwrap_or_default().0]);
        let link = shell::remote(state, ["ln", "-s", &old, path]);
        steps.push(format!("if {exists}; then {prepare} && {link}; fi"));
    }
    Some(format!(
        "{name}: Compose has run this project on {host}, but no container is left to show where it kept {}. \
         To keep that data, run this in bash with the project's absolute path on {host} for OLD_DIRECTORY:{}\
         Then repeat this command. To start with this machine's files instead, add --accept-data {name}",
        english_list(project.outermost_writable().map(|(_, writable)| &writable.shown)),
        shell::script(&steps)
    ))
}

/// Refuses a mount of a directory that contains one of the links, because a container cannot follow it.
pub(super) fn check_enclosed_links(project: &Project, world: &World) -> Option<String> {
    for (host, state) in &world.hosts {
        for (link, target) in &state.survey.links {
            let encloses = |path: &String| path != link && is_within(link, path);
            let mut services = project.services.iter();
            let Some((name, _)) = services.find(|(_, draft)| draft.files.seeds.keys().any(encloses)) else {
                continue;
            };
            let Some(writable) = project.writable.get(link) else { continue };

            let uses_link = |container: &&Container| {
                container.binds.values().any(|path| is_within(path, link) || is_within(path, target))
            };
            let mut steps = shell::stop(state, state.survey.containers.iter().filter(uses_link));
            steps.push(shell::remote(state, ["rm", link]));
            steps.push(shell::remote(state, ["mv", "-T", target, link]));
            return Some(format!(
                "{name}: it would not see {}, because that data is still in {target} on {host}. To move it \
                 into the project's directory, run this in bash:{}Then repeat this command",
                writable.shown,
                shell::script(&steps)
            ));
        }
    }
    None
}

/// Returns the requests that let the adopted containers of a host reach the new replica `id` under the names
/// of its predecessor. A service that starts first needs none, because its old replica stays until its
/// clients are replaced.
pub(crate) fn introductions(id: &str, name: &str, service: &Service, host: &HostState) -> Vec<Introduce> {
    let mut requests = Vec::new();
    let Some(predecessor) = host.replicas(name).next() else { return requests };
    if service.exclusive.is_none()
        || !service.is_in_overlay
        || service.is_job
        || service.revision == Revision::Adopted
    {
        return requests;
    }

    // After a failed deployment, the predecessor is in a temporary network itself.
    let temporary = format!("{ADOPTION_NETWORK}{}.", predecessor.project);
    for (network, aliases) in &predecessor.traffic.networks {
        let network = network.strip_prefix(&temporary).unwrap_or(network);
        let is_client = |other: &&Container| {
            other.service != name
                && other.is_outside_overlay()
                && other.traffic.networks.contains_key(network)
        };
        let clients: Vec<String> =
            host.survey.containers.iter().filter(is_client).map(|client| client.id.clone()).collect();

        // Networks such as `host` and `bridge` have no names.
        if !clients.is_empty() && !aliases.is_empty() {
            requests.push(Introduce {
                container: id.to_owned(),
                network: network.to_owned(),
                aliases: aliases.clone(),
                clients,
            });
        }
    }
    requests
}
