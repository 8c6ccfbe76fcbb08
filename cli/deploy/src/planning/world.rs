//! The state of a project in the cluster, as the planner sees it.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::services::deployment::Deployment;

use crate::{
    image::Image,
    protocol::{Container, Survey},
    release::{Release, Service},
};

#[derive(Debug, Clone, Default)]
pub(crate) struct World {
    /// The project's directory on the hosts.
    pub(crate) project_dir: String,
    /// The hosts that can run containers and are not skipped.
    pub(crate) hosts: BTreeMap<String, HostState>,
    pub(crate) skipped: BTreeSet<String>,
    /// The store's record of the last completed deployment.
    pub(crate) record: Deployment,
    pub(crate) current: Option<Release>,
    /// The single-instance services by their lower-case names, each with the host of its active instance.
    pub(crate) single: BTreeMap<String, Option<String>>,
    /// The images of the operator's Docker.
    pub(crate) own_images: BTreeMap<String, Image>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct HostState {
    pub(crate) survey: Survey,
    pub(crate) architecture: String,
    /// The directory in which Docker keeps its volumes.
    pub(crate) data_root: String,
    /// The host's argument for `ssh`.
    pub(crate) ssh: String,
    pub(crate) uses_sudo: bool,
}

impl HostState {
    pub(crate) fn replicas<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Container> {
        self.survey.containers.iter().filter(move |container| container.service == service)
    }
}

impl World {
    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host) || self.skipped.contains(host)
    }

    pub(crate) fn current_service(&self, name: &str) -> Option<&Service> {
        self.current.as_ref()?.services.get(name)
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

    /// Returns the hosts on which the containers show that a service runs. Copies that are inactive or stopped count
    /// only if there is no better one.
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
