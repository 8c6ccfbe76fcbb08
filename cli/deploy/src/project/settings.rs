//! Reads the settings of a service that matter for planning. This module performs no I/O.

use std::{collections::BTreeSet, path::Path, slice};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{
    ROOT, is_copy,
    mounts::{holds_data, volume_data},
    release::{Data, Dependency, Exclusive, Mount, Service},
};
use overlay_api::{containers::NETWORK, services::ports::PortMapping};
use serde_json::Value;

use super::{
    backup, domains,
    view::{self, Condition, MountKind, Order},
};

/// The maximum number of a service's replicas on one host.
const MAX_REPLICAS: u64 = 250;

/// The value of `x-hosts`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hosts {
    All,
    Named(Vec<String>),
}

/// The wishes of a service about where and how it runs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Wishes {
    pub(crate) hosts: Option<Hosts>,
    /// The number of replicas on each host.
    pub(crate) count: u32,
    /// The bridge networks that exist only within one host.
    pub(crate) local_networks: BTreeSet<String>,
    pub(crate) has_restart_policy: bool,
    /// The paths at which anything is mounted, so that they get no anonymous volume.
    pub(crate) mount_targets: BTreeSet<String>,
}

pub(super) fn wishes(project: &view::Project, name: &str) -> Result<Wishes> {
    let service = &project.services[name];
    let count = service.replicas();
    ensure!(
        count <= MAX_REPLICAS,
        "it asks for {count} replicas on each host, but the limit is {MAX_REPLICAS}"
    );

    let is_local = |key: &&String| {
        project.networks.get(*key).is_none_or(|network| {
            network.value("name").as_deref() != Some(NETWORK)
                && !network.is_on("external")
                && network.value("driver").is_none_or(|driver| driver == "bridge")
        })
    };
    let volumes = service.volumes.iter().map(|mount| mount.target.as_str());
    let tmpfs = service.tmpfs.iter().filter_map(|mount| mount.split(':').next());

    Ok(Wishes {
        hosts: hosts(service)?,
        count: u32::try_from(count)?,
        local_networks: service.networks.keys().filter(is_local).cloned().collect(),
        has_restart_policy: service.restart_policy() != "no",
        mount_targets: volumes.chain(tmpfs).map(|path| path.trim_end_matches('/').to_owned()).collect(),
    })
}

pub(super) fn hosts(service: &view::Service) -> Result<Option<Hosts>> {
    let names: Option<Vec<String>> = match &service.hosts {
        Value::Null => return Ok(None),
        Value::String(list) => Some(list.split(',').map(|name| name.trim().to_owned()).collect()),
        Value::Array(names) => names.iter().map(|name| name.as_str().map(str::to_owned)).collect(),
        _ => None,
    };
    match names {
        Some(names) if names == ["all"] => Ok(Some(Hosts::All)),
        Some(names) if !names.is_empty() && !names.contains(&String::new()) => Ok(Some(Hosts::Named(names))),
        _ => bail!("its x-hosts must be `all`, or a list of names such as [web1, web2]"),
    }
}

/// Describes a service, without its image and placement. `own` is its project with the hosts' paths.
pub(super) fn service(project: &view::Project, own: &view::Project, name: &str) -> Result<Service> {
    let settings = &project.services[name];
    let depends_on = settings.depends_on.iter().map(|(needed, how)| {
        let must_be_healthy = how.condition == Condition::Healthy;
        (needed.clone(), Dependency { must_be_healthy, restarts: how.restart })
    });
    let host_ports =
        settings.ports.iter().filter_map(|port| Some(format!("{}/{}", port.fixed()?, port.protocol())));

    let policy = settings.restart_policy();
    let keeps_running = policy != "no" && !policy.starts_with("on-failure")
        || !settings.ports.is_empty()
        || !settings.expose.is_empty()
        || [&settings.publish, &settings.domains, &settings.healthcheck.test]
            .iter()
            .any(|set| !set.is_null());
    let mut dependents = project.services.values().filter_map(|other| other.depends_on.get(name));
    let mut networks = settings.networks.keys().filter_map(|key| project.networks.get(key));

    let mounts = own.services[name].volumes.iter().filter_map(|item| mount(own, item));
    let (copies, mounts) = mounts
        .chain(mounted_secrets(own, name))
        .partition(|mount| mount.data.local_name().is_some_and(is_copy));

    let targets: Vec<&str> = settings.volumes.iter().map(|mount| mount.target.as_str()).collect();
    let entries = domains::read(&settings.domains)?;
    let update = &settings.deploy.update_config;
    let mut service = Service {
        depends_on: depends_on.collect(),
        joins: settings.joined(),
        mounts,
        copies,
        backup: backup::read(&settings.backup, &targets)?,
        host_ports: host_ports.collect(),
        published: published(&settings.publish)?,
        domains: entries.ports,
        redirects: entries.redirects,
        starts_first: update.order == Some(Order::StartFirst),
        parallelism: update.parallelism.map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
        container_name: settings.container_name.clone(),
        is_in_overlay: networks.any(|network| network.value("name").as_deref() == Some(NETWORK)),
        is_job: dependents.any(|dependency| dependency.condition == Condition::Completed),
        may_be_job: !keeps_running,
        ..Service::default()
    };
    service.exclusive = exclusive(project, name, &service);
    ensure!(
        service.published.is_empty() || service.is_in_overlay && !service.is_job,
        "its x-publish needs a service that keeps running in the overlay: use `ports` instead"
    );
    ensure!(
        service.domains.is_empty() || service.is_in_overlay && !service.is_job,
        "its x-domains needs a service that keeps running in the overlay. If it joins the network of another \
         service, move the key there"
    );
    Ok(service)
}

fn published(setting: &Value) -> Result<BTreeSet<PortMapping>> {
    let entries = match setting {
        Value::Null => &[],
        Value::Array(entries) => entries.as_slice(),
        single => slice::from_ref(single),
    };

    let mut ports: BTreeSet<PortMapping> = BTreeSet::new();
    for entry in entries {
        let port: PortMapping = entry
            .as_str()
            .unwrap_or_default()
            .parse()
            .with_context(|| format!("its x-publish has {entry}"))?;
        ensure!(
            ports.iter().all(|other| other.host != port.host),
            "its x-publish has port {} twice: remove one",
            port.host
        );
        ports.insert(port);
    }
    Ok(ports)
}

/// Returns what, apart from a volume, forbids two replicas of the service on one host.
fn exclusive(project: &view::Project, name: &str, service: &Service) -> Option<Exclusive> {
    let settings = &project.services[name];
    let is_joined = project.services.values().any(|other| other.joined().contains(name));
    let mode = settings.network_mode.as_deref().unwrap_or_default();

    if service.container_name.is_some() {
        Some(Exclusive::Name)
    } else if !service.host_ports.is_empty() || mode == "host" {
        Some(Exclusive::Port)
    } else if settings.has_fixed_address() {
        Some(Exclusive::Address)
    } else if is_joined || !service.joins.is_empty() || mode.starts_with("container:") {
        Some(Exclusive::Namespace)
    } else if !settings.devices.is_empty() {
        Some(Exclusive::Device)
    } else if settings.deploy.update_config.order == Some(Order::StopFirst) {
        Some(Exclusive::Requested)
    } else {
        None
    }
}

/// Returns the mounts of the secrets and configs that are files of the project.
fn mounted_secrets(project: &view::Project, name: &str) -> Vec<Mount> {
    let service = &project.services[name];
    let mut mounts = Vec::new();
    for (grants, contents, directory) in
        [(&service.secrets, &project.secrets, "/run/secrets"), (&service.configs, &project.configs, "/")]
    {
        for grant in grants {
            let file = contents.get(&grant.source).and_then(|content| content.file.as_ref());
            let Some(path) = file.filter(|path| path.starts_with(ROOT)) else { continue };

            let target = Path::new(directory).join(grant.target.as_ref().unwrap_or(&grant.source));
            mounts.push(Mount {
                target: target.to_string_lossy().into_owned(),
                data: Data::Path(path.clone()),
                is_writable: false,
            });
        }
    }
    mounts
}

/// Returns the mount if it can hold data.
fn mount(project: &view::Project, mount: &view::Mount) -> Option<Mount> {
    let source = &mount.source;
    let data = match mount.kind {
        MountKind::Volume if source.is_empty() => Data::Anonymous,
        MountKind::Volume => {
            let volume = project.volumes.get(source)?;
            volume_data(volume.name.as_ref()?, volume.driver.as_deref(), &volume.driver_opts)?
        }
        MountKind::Bind if holds_data(source) || is_copy(source) => {
            Data::Path(source.trim_end_matches('/').to_owned())
        }
        MountKind::Bind | MountKind::WithoutData => return None,
    };
    Some(Mount { target: mount.target.trim_end_matches('/').to_owned(), data, is_writable: !mount.read_only })
}
