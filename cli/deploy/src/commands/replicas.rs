//! Finds the replicas that a name such as `shop`, `web.shop` or `web` selects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use cli_common::{
    output::{print_stderr, with_causes},
    section::english_list,
};
use cli_protocol::projects::{Container, requests};
use futures_util::future::join_all;
use overlay_api::{containers::Name, dns::known::project_of};

use crate::cluster::{Cluster, Host};

pub(super) struct Found<'a> {
    pub(super) replicas: Vec<(&'a Host, Container)>,
    /// The hosts whose containers are not known, each with the reason.
    pub(super) down: BTreeMap<String, String>,
}

/// Returns whether `name` is this service or its project.
pub(super) fn selects(name: &Name, project: &str, service: &str) -> bool {
    name.as_str() == project || name.as_str().eq_ignore_ascii_case(&format!("{service}.{project}"))
}

pub(super) async fn find<'a>(cluster: &'a Cluster, name: Option<&Name>) -> Found<'a> {
    let project: Option<Name> = name.and_then(|name| project_of(name.as_str()).parse().ok());
    let list =
        async |host: &'a Host| (host, host.request(requests::Containers { project: project.clone() }).await);

    let mut found = Found { replicas: Vec::new(), down: cluster.down.clone() };
    for (host, listed) in join_all(cluster.docker_hosts().map(list)).await {
        match listed {
            Ok(containers) => {
                found.replicas.extend(containers.into_iter().map(|container| (host, container)));
            }
            Err(error) => drop(found.down.insert(host.name().to_owned(), with_causes(&error))),
        }
    }

    found.replicas.retain(|(_, container)| {
        name.is_none_or(|name| selects(name, &container.project, &container.service))
    });
    found.replicas.sort_by(|(one_host, one), (other_host, other)| {
        (one_host.name(), &one.name).cmp(&(other_host.name(), &other.name))
    });
    found
}

/// Completes a name such as `web` to `web.shop`, unless a project has that name.
pub(super) async fn resolve(cluster: &Cluster, name: &Name) -> Result<Name> {
    if name.labels().count() > 1
        || cluster.registry.iter().any(|registry| registry.deployments.contains_key(name))
    {
        return Ok(name.clone());
    }

    let found = find(cluster, None).await;
    let mut services: Vec<(&str, &str)> = found
        .replicas
        .iter()
        .map(|(_, container)| (container.project.as_str(), container.service.as_str()))
        .collect();
    for (project, deployment) in cluster.registry.iter().flat_map(|registry| &registry.deployments) {
        let deployed = deployment.services.iter().filter(|(_, record)| !record.replicas.is_empty());
        services.extend(deployed.map(|(service, _)| (project.as_str(), service.as_str())));
    }
    if services.iter().any(|(project, _)| *project == name.as_str()) {
        return Ok(name.clone());
    }

    services.retain(|(_, service)| service.eq_ignore_ascii_case(name.as_str()));
    let names: BTreeSet<String> = services.iter().map(|(project, _)| format!("{name}.{project}")).collect();
    ensure!(
        names.len() <= 1,
        "several projects have the service {name}: write one of {}",
        english_list(&names)
    );
    Ok(names.first().map_or(name.as_str(), String::as_str).parse()?)
}

/// Returns the running replica that a command should use, and the number of those that it could use.
pub(super) async fn choose<'a>(
    cluster: &'a Cluster,
    name: &Name,
    host: Option<&str>,
) -> Result<(&'a Host, Container, usize)> {
    let wanted_host = host.map(|host| cluster.resolve(host)).transpose()?;
    let mut found = find(cluster, Some(name)).await;

    let services: BTreeSet<String> = found
        .replicas
        .iter()
        .map(|(_, container)| format!("{}.{}", container.service, container.project))
        .collect();
    if services.len() > 1 {
        bail!("{name} has several services: name one of {}", english_list(services));
    }

    found.replicas.retain(|(host, container)| {
        container.is_running() && wanted_host.as_ref().is_none_or(|wanted| wanted == host.name())
    });
    // A copy of a database beside the active instance has other data.
    let service = cluster
        .registry
        .iter()
        .find_map(|registry| registry.get(services.first()?.to_ascii_lowercase().as_str()));
    let active = service.and_then(|service| service.single.as_ref()?.active.as_ref());
    if let Some(active) = active.filter(|_| wanted_host.is_none()) {
        found.replicas.retain(|(host, _)| host.facts.hostname == active.hostname.as_str());
    }

    let Some((host, container)) = found.replicas.iter().min_by_key(|(_, container)| !container.is_ready())
    else {
        found.warn_of_down_hosts();
        if services.is_empty() {
            bail!(unknown(name));
        }
        bail!("no such replica of {name} is running: see `cli ps {name}`");
    };

    Ok((host, container.clone(), found.replicas.len()))
}

impl Found<'_> {
    pub(super) fn warn_of_down_hosts(&self) {
        for (host, why) in &self.down {
            print_stderr(format_args!("{host} does not respond, so its replicas are not known: {why}"));
        }
    }
}

/// Returns the error text for a name that selects nothing.
pub(super) fn unknown(name: &Name) -> String {
    format!("{name} has no replica. Name a project (shop) or a service (web.shop) that `cli ps` lists")
}
