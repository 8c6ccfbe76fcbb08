//! Reads the settings of a service that matter for planning. This module performs no I/O.

use std::{collections::BTreeSet, path::Path, slice};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::json::{fields, items};
use cli_protocol::projects::{
    ROOT, is_copy,
    mounts::{holds_data, volume_data},
    release::{Data, Dependency, Exclusive, Mount, Service},
};
use overlay_api::{containers::NETWORK, services::ports::PortMapping};
use serde_json::Value;

use super::{document::joined_services, domains};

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
    pub(crate) always_pulls: bool,
    pub(crate) never_pulls: bool,
    pub(crate) platform: Option<String>,
    pub(crate) has_restart_policy: bool,
    /// The paths at which anything is mounted, so that they get no anonymous volume.
    pub(crate) mount_targets: BTreeSet<String>,
}

pub(super) fn wishes(document: &Value, name: &str) -> Result<Wishes> {
    let service = &document["services"][name];
    let count = service["deploy"]["replicas"].as_u64().or(service["scale"].as_u64()).unwrap_or(1);
    ensure!(
        count <= MAX_REPLICAS,
        "it asks for {count} replicas on each host, but the limit is {MAX_REPLICAS}"
    );
    ensure!(
        service.get("provider").is_none(),
        "it has a provider instead of containers, so run it with Compose"
    );

    let is_local = |key: &&String| {
        let network = &document["networks"][key.as_str()];
        network["name"] != NETWORK
            && network["external"] != true
            && network["driver"].as_str().is_none_or(|driver| driver == "bridge")
    };
    let volumes = items(&service["volumes"]).filter_map(|mount| mount["target"].as_str());
    let tmpfs = items(&service["tmpfs"]).filter_map(|mount| mount.as_str()?.split(':').next());

    Ok(Wishes {
        hosts: hosts(service)?,
        count: u32::try_from(count)?,
        local_networks: fields(&service["networks"]).map(|(key, _)| key).filter(is_local).cloned().collect(),
        always_pulls: service["pull_policy"] == "always",
        never_pulls: service["pull_policy"] == "never",
        platform: service["platform"].as_str().map(str::to_owned),
        has_restart_policy: restart_policy(service) != "no",
        mount_targets: volumes.chain(tmpfs).map(|path| path.trim_end_matches('/').to_owned()).collect(),
    })
}

pub(super) fn hosts(service: &Value) -> Result<Option<Hosts>> {
    // A misspelt key would silently leave the service where it is.
    if let Some(key) = ["x-host", "x-machines"].into_iter().find(|key| service.get(key).is_some()) {
        bail!("it has {key}, which Weft does not read: write x-hosts");
    }

    let names: Option<Vec<String>> = match &service["x-hosts"] {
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

fn restart_policy(service: &Value) -> &str {
    let condition = service["deploy"]["restart_policy"]["condition"].as_str();
    match condition.or(service["restart"].as_str()) {
        None | Some("none") => "no",
        Some(policy) => policy,
    }
}

/// Describes a service, without its image and placement. `own` is the service's project with the hosts' paths.
pub(super) fn service(document: &Value, own: &Value, name: &str) -> Result<Service> {
    let settings = &document["services"][name];
    let depends_on = fields(&settings["depends_on"]).map(|(needed, how)| {
        let must_be_healthy = how["condition"] == "service_healthy";
        (needed.clone(), Dependency { must_be_healthy, restarts: how["restart"] == true })
    });
    let host_ports = items(&settings["ports"]).filter_map(|port| {
        let number = port["published"].as_str().filter(|number| !["", "0"].contains(number))?;
        Some(format!("{number}/{}", port["protocol"].as_str().unwrap_or("tcp")))
    });

    let policy = restart_policy(settings);
    let keeps_running = policy != "no" && !policy.starts_with("on-failure")
        || ["ports", "expose", "x-publish", "x-domains"].iter().any(|key| settings.get(key).is_some())
        || settings["healthcheck"].get("test").is_some();
    let mut others = fields(&document["services"]).map(|(_, other)| other);

    let mounts = items(&own["services"][name]["volumes"]).filter_map(|item| mount(own, item));
    let (copies, mounts) = mounts
        .chain(mounted_secrets(own, name))
        .partition(|mount| mount.data.local_name().is_some_and(is_copy));

    let update = &settings["deploy"]["update_config"];
    let mut service = Service {
        depends_on: depends_on.collect(),
        joins: joined_services(settings),
        mounts,
        copies,
        host_ports: host_ports.collect(),
        published: published(settings)?,
        domains: domains::read(settings)?,
        starts_first: update["order"] == "start-first",
        parallelism: update["parallelism"].as_u64().map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
        container_name: settings["container_name"].as_str().map(str::to_owned),
        is_in_overlay: fields(&settings["networks"])
            .any(|(key, _)| document["networks"][key]["name"] == NETWORK),
        is_job: others
            .any(|other| other["depends_on"][name]["condition"] == "service_completed_successfully"),
        may_be_job: !keeps_running,
        ..Service::default()
    };
    service.exclusive = exclusive(document, name, &service);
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

fn published(service: &Value) -> Result<BTreeSet<PortMapping>> {
    let entries = match &service["x-publish"] {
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
fn exclusive(document: &Value, name: &str, service: &Service) -> Option<Exclusive> {
    let settings = &document["services"][name];
    let is_fixed = |attachment: &Value| {
        ["ipv4_address", "ipv6_address", "mac_address"].iter().any(|key| attachment.get(key).is_some())
    };
    let is_joined = fields(&document["services"]).any(|(_, other)| joined_services(other).contains(name));
    let mode = settings["network_mode"].as_str().unwrap_or_default();

    if service.container_name.is_some() {
        Some(Exclusive::Name)
    } else if !service.host_ports.is_empty() || mode == "host" {
        Some(Exclusive::Port)
    } else if is_fixed(settings) || fields(&settings["networks"]).any(|(_, attachment)| is_fixed(attachment))
    {
        Some(Exclusive::Address)
    } else if is_joined || !service.joins.is_empty() || mode.starts_with("container:") {
        Some(Exclusive::Namespace)
    } else if settings.get("devices").is_some() {
        Some(Exclusive::Device)
    } else if settings["deploy"]["update_config"]["order"] == "stop-first" {
        Some(Exclusive::Requested)
    } else {
        None
    }
}

/// Returns the mounts of the secrets and configs that are files of the project.
fn mounted_secrets(project: &Value, name: &str) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for (kind, directory) in [("secrets", "/run/secrets"), ("configs", "/")] {
        for item in items(&project["services"][name][kind]) {
            let key = item["source"].as_str().or(item.as_str()).unwrap_or_default();
            let Some(path) = project[kind][key]["file"].as_str().filter(|path| path.starts_with(ROOT)) else {
                continue;
            };

            let target = Path::new(directory).join(item["target"].as_str().unwrap_or(key));
            mounts.push(Mount {
                target: target.to_string_lossy().into_owned(),
                data: Data::Path(path.to_owned()),
                is_writable: false,
            });
        }
    }
    mounts
}

/// Returns the mount if it can hold data.
fn mount(project: &Value, settings: &Value) -> Option<Mount> {
    let data = match (settings["type"].as_str()?, settings["source"].as_str()) {
        ("volume", None | Some("")) => Data::Anonymous,
        ("volume", Some(key)) => volume(&project["volumes"][key])?,
        ("bind", Some(path)) if holds_data(path) || is_copy(path) => {
            Data::Path(path.trim_end_matches('/').to_owned())
        }
        _ => return None,
    };
    let target = settings["target"].as_str()?.trim_end_matches('/').to_owned();
    Some(Mount { target, data, is_writable: settings["read_only"] != true })
}

fn volume(settings: &Value) -> Option<Data> {
    volume_data(settings["name"].as_str()?, settings["driver"].as_str(), &settings["driver_opts"])
}
