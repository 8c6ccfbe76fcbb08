//! Finds the replicas that a name such as `shop`, `web.shop` or `web` selects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use cli_common::{
    output::{print_stderr, with_causes},
    section::english_list,
};
use cli_protocol::{
    Call,
    projects::{Container, requests, requests::Request},
};
use cli_ssh::ssh::Ssh;
use futures_util::future::join_all;
use overlay_api::{containers::Name, dns::known::project_of};

use crate::{
    args::ClusterArgs,
    cluster::{Cluster, Host},
    planning::needs,
};

pub(super) struct Found<'a> {
    pub(super) replicas: Vec<(&'a Host, Container)>,
    /// The hosts whose containers are not known, each with the reason.
    pub(super) down: BTreeMap<String, String>,
}

/// Returns whether `name` is this service or its project.
pub(super) fn selects(name: &Name, project: &str, service: &str) -> bool {
    name.as_str() == project || name.as_str().eq_ignore_ascii_case(&format!("{service}.{project}"))
}

/// The running replica that a command should use.
pub(super) struct Chosen {
    /// The complete name by which it was found.
    pub(super) name: Name,
    pub(super) host: String,
    pub(super) container: Container,
    /// The number of replicas that the command could use.
    pub(super) candidates: usize,
}

/// Connects to the cluster, and completes the name. It waits only for the hosts that may have its replicas.
pub(super) async fn connect(ssh: &Ssh, args: &ClusterArgs, name: &Name) -> Result<(Cluster, Name)> {
    let mut cluster = Cluster::connect_briefly(ssh, args, &[]).await?;
    let mut resolved = resolve(&cluster, name).await?;
    if may_be_on_any(&cluster, &resolved, &cluster.postponed) {
        cluster.wait_for_all(ssh).await?;
        resolved = resolve(&cluster, name).await?;
    }
    Ok((cluster, resolved))
}

/// Returns whether one of these hosts has a replica according to the store, or the store cannot tell.
pub(super) fn may_be_on_any<'a>(
    cluster: &Cluster,
    name: &Name,
    hosts: impl IntoIterator<Item = &'a String>,
) -> bool {
    let project = project_of(name.as_str());
    let record = cluster.registry.iter().find_map(|registry| registry.deployments.get(project));
    let recorded =
        record.and_then(|record| needs::recorded_hosts(record, |service| selects(name, project, service)));
    hosts.into_iter().any(|host| recorded.as_ref().is_none_or(|recorded| recorded.contains(host)))
}

pub(super) async fn find<'a>(cluster: &'a Cluster, name: Option<&Name>) -> Found<'a> {
    list(cluster, name, None, |project| requests::Containers { project }).await
}

/// Finds the containers of `cli run` and `compose run`.
pub(super) async fn find_one_offs<'a>(cluster: &'a Cluster, name: Option<&Name>) -> Found<'a> {
    list(cluster, name, None, |project| requests::OneOffs { project }).await
}

/// Asks all hosts, or `only` one, for the containers that `name` selects.
async fn list<'a, C: Call<Protocol = Request, Response = Vec<Container>>>(
    cluster: &'a Cluster,
    name: Option<&Name>,
    only: Option<&str>,
    request: impl Fn(Option<Name>) -> C,
) -> Found<'a> {
    let project: Option<Name> = name.and_then(|name| project_of(name.as_str()).parse().ok());
    let ask = async |host: &'a Host| (host, host.request(request(project.clone())).await);
    let hosts = cluster.docker_hosts().filter(|host| only.is_none_or(|only| only == host.name()));

    let mut found = Found { replicas: Vec::new(), down: cluster.down.clone() };
    for (host, listed) in join_all(hosts.map(ask)).await {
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

/// Completes the name, and chooses a replica. It waits for the postponed hosts only if no other has one.
pub(super) async fn reach(
    ssh: &Ssh,
    cluster: &mut Cluster,
    name: &Name,
    host: Option<&str>,
) -> Result<Chosen> {
    let resolved = resolve(cluster, name).await?;
    let chosen = choose(cluster, &resolved, host).await;
    if chosen.is_ok() || !may_be_on_any(cluster, &resolved, &cluster.postponed) {
        return chosen;
    }

    cluster.wait_for_all(ssh).await?;
    choose(cluster, &resolve(cluster, name).await?, host).await
}

/// Chooses a running replica on any host, or on this one.
pub(super) async fn choose(cluster: &Cluster, name: &Name, host: Option<&str>) -> Result<Chosen> {
    let wanted_host = host.map(|host| cluster.resolve(host)).transpose()?;
    let mut found =
        list(cluster, Some(name), wanted_host.as_deref(), |project| requests::Containers { project }).await;

    let services: BTreeSet<String> = found
        .replicas
        .iter()
        .map(|(_, container)| format!("{}.{}", container.service, container.project))
        .collect();
    if services.len() > 1 {
        bail!("{name} has several services: name one of {}", english_list(services));
    }

    found.replicas.retain(|(_, container)| container.is_running());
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
        if let Some((host, why)) = found.down.iter().find(|(host, _)| may_be_on_any(cluster, name, [*host])) {
            bail!("no such replica of {name} is known to run, and {host} does not respond: {why}");
        }
        if services.is_empty() && wanted_host.is_none() {
            bail!(unknown(name));
        }
        bail!("no such replica of {name} is running: see `cli ps {name}`");
    };

    Ok(Chosen {
        name: name.clone(),
        host: host.name().to_owned(),
        container: container.clone(),
        candidates: found.replicas.len(),
    })
}

impl Found<'_> {
    pub(super) fn warn_of_down_hosts(&self, cluster: &Cluster, name: Option<&Name>) {
        for (host, why) in &self.down {
            match name.filter(|name| !may_be_on_any(cluster, name, [host])) {
                Some(name) => print_stderr(format_args!(
                    "{host} does not respond, but the store records no replica of {name} there"
                )),
                None => print_stderr(format_args!(
                    "{host} does not respond, so its replicas are not known: {why}"
                )),
            }
        }
    }

    /// Returns whether all hosts that may have a replica have responded.
    pub(super) fn is_complete(&self, cluster: &Cluster, name: Option<&Name>) -> bool {
        match name {
            Some(name) => !may_be_on_any(cluster, name, self.down.keys()),
            None => self.down.is_empty(),
        }
    }

    /// Describes the hosts that respond, but have not listed their one-off containers.
    pub(super) fn unlisted_one_offs(&self, cluster: &Cluster) -> Vec<String> {
        let describe = |(host, why)| format!("the one-off containers on {host} are not known ({why})");
        self.down.iter().filter(|(host, _)| !cluster.down.contains_key(*host)).map(describe).collect()
    }
}

/// Returns the error text for a name that selects nothing.
pub(super) fn unknown(name: &Name) -> String {
    format!("{name} has no replica. Name a project (shop) or a service (web.shop) that `cli ps` lists")
}
