//! The state of a project in the cluster, as the planner sees it.

use std::collections::{BTreeMap, BTreeSet};

use cli_protocol::projects::{
    Container, Identity, Survey,
    image::Image,
    is_copy,
    release::{Data, Release, Service},
};
use overlay_api::services::deployment::{CopyIdentity, DataKey, Deployment, Ledger, is_within};

use super::item::Item;

#[derive(Debug, Clone, Default)]
pub(crate) struct World {
    /// The project's directory on the hosts.
    pub(crate) project_dir: String,
    /// The hosts that can run containers and are not skipped.
    pub(crate) hosts: BTreeMap<String, HostState>,
    pub(crate) skipped: BTreeSet<String>,
    /// The store's record of the last completed deployment.
    pub(crate) record: Deployment,
    pub(crate) ledger: Ledger,
    /// The data that this command has copied to its new hosts. The ledger follows when its services start
    /// there.
    pub(crate) arrived: Vec<Item>,
    pub(crate) current: Option<Release>,
    /// The single-instance services by their lower-case names, each with the host of its active instance.
    pub(crate) single: BTreeMap<String, Option<String>>,
    /// The services that the command leaves alone, such as those of the profiles that are not enabled.
    pub(crate) disabled: BTreeSet<String>,
    /// The images of the operator's Docker.
    pub(crate) own_images: BTreeMap<String, Image>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct HostState {
    pub(crate) survey: Survey,
    /// The links to adopted data that the deployment will create. The survey anticipates them.
    pub(crate) links: BTreeMap<String, String>,
    pub(crate) architecture: String,
    pub(crate) ignores_mac_address: bool,
    /// The host's argument for `ssh`.
    pub(crate) ssh: String,
    pub(crate) uses_sudo: bool,
}

/// The place of a path on a host, which decides whose it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// A copy of the operator's files, whose path contains their hash.
    Copy,
    /// Any other path in the project's directory.
    Project,
    /// A path outside the project's directory, which may exist on any host for other reasons.
    Foreign,
}

impl HostState {
    /// Returns whether the host has a volume or path under this key.
    pub(super) fn has(&self, key: &DataKey) -> bool {
        key.local_name().is_some_and(|name| self.survey.data.contains(name))
    }

    pub(super) fn identity(&self, key: &DataKey) -> Option<&Identity> {
        self.survey.identities.get(key.local_name()?)
    }

    pub(super) fn has_contents(&self, name: &str) -> bool {
        self.survey.data.contains(name) && !self.survey.empty.contains(name)
    }

    pub(super) fn has_other_image(&self, container: &Container, service: &Service) -> bool {
        let image = self.survey.images.get(&service.image.tag);
        container.revision != service.revision && image.is_none_or(|image| image.id != container.image_id)
    }

    /// Returns the number and the birth time of the inode of a volume or path.
    pub(super) fn inode(&self, name: &str) -> Option<(u64, &str)> {
        self.survey.identities.get(name).map(|identity| (identity.inode, identity.birth.as_str()))
    }

    /// Returns whether two names mean the same data, as a link to an adopted directory and its target do.
    pub(super) fn is_same_data(&self, one: &Data, other: &Data) -> bool {
        let resolve = |data: &Data| match data {
            Data::Volume(name) => self.survey.volumes.get(name).unwrap_or(data).clone(),
            _ => data.clone(),
        };
        let (one, other) = (resolve(one), resolve(other));

        let inode = |data: &Data| self.inode(data.local_name()?);
        one == other || inode(&one).is_some() && inode(&one) == inode(&other)
    }

    pub(crate) fn replicas<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Container> {
        self.survey.containers.iter().filter(move |container| container.service == service)
    }
}

impl World {
    /// Returns the command that restores the lost data, and leaves the rest as it is.
    pub(super) fn restore_command(&self) -> String {
        let project = self.project_dir.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let skips = self.skipped.iter().flat_map(|host| [" --skip ", host]);
        format!("cli volume restore {project} --missing{}", skips.collect::<String>())
    }

    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host) || self.skipped.contains(host)
    }

    /// Returns the place of the data, unless it is a volume.
    pub(super) fn place(&self, key: &DataKey) -> Option<Place> {
        let DataKey::Path(path) = key else { return None };
        if is_copy(path) {
            Some(Place::Copy)
        } else if path.starts_with(&self.project_dir) {
            Some(Place::Project)
        } else {
            Some(Place::Foreign)
        }
    }

    pub(crate) fn current_service(&self, name: &str) -> Option<&Service> {
        self.current.as_ref()?.services.get(name)
    }

    /// Removes the directories that exist only as the parents of other paths from the surveys' data.
    pub(crate) fn ignore_parents(&mut self) {
        for survey in self.hosts.values_mut().map(|host| &mut host.survey) {
            let formerly_recorded = || self.record.services.values().flat_map(|service| &service.data);
            let is_data = |path: &str| {
                let recorded = self.ledger.data.keys().filter_map(DataKey::local_name);
                recorded.chain(formerly_recorded().map(String::as_str)).any(|data| is_within(path, data))
            };
            survey.parents.retain(|path| !is_data(path));
            survey.data.retain(|path| !survey.parents.contains(path));
            survey.identities.retain(|path, _| !survey.parents.contains(path));
        }
    }

    /// Returns the anonymous volumes that have just arrived on a host under this key.
    pub(super) fn arrived_volumes(&self, key: &DataKey, host: &str) -> Option<CopyIdentity> {
        let items = self.arrived.iter().filter(|item| item.key == *key && item.host == host);
        let names: Vec<String> = items.map(|item| item.name.clone()).collect();
        if key.is_anonymous() && !names.is_empty() { Some(CopyIdentity::Volumes(names)) } else { None }
    }

    pub(crate) fn is_running(&self, service: &str) -> bool {
        self.replicas(service).any(|(_, container)| container.is_running())
    }

    pub(crate) fn is_single(&self, service: &str) -> bool {
        self.single.contains_key(&service.to_ascii_lowercase())
    }

    /// Returns all containers of the project, each with its host.
    pub(crate) fn containers(&self) -> impl Iterator<Item = (&String, &Container)> {
        self.hosts
            .iter()
            .flat_map(|(name, host)| host.survey.containers.iter().map(move |container| (name, container)))
    }

    pub(crate) fn replicas<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Container)> {
        self.containers().filter(move |(_, container)| container.service == service)
    }

    /// Returns the hosts on which the containers show that a service runs. Copies that are inactive or
    /// stopped count only if there is no better one.
    pub(super) fn hosts_with_containers(&self, service: &str) -> BTreeSet<String> {
        let all: BTreeSet<String> = self.replicas(service).map(|(host, _)| host.clone()).collect();
        let active = self.single.get(&service.to_ascii_lowercase()).and_then(Option::as_ref);
        if let Some(active) = active.filter(|host| all.contains(*host) || self.skipped.contains(*host)) {
            return [active.clone()].into();
        }

        let running = self.replicas(service).filter(|(_, container)| container.is_running());
        let running: BTreeSet<String> = running.map(|(host, _)| host.clone()).collect();
        if running.is_empty() { all } else { running }
    }
}
