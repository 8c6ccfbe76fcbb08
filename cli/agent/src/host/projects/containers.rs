//! Inspects the containers of Compose projects.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use cli_protocol::projects::{
    Container, FIRST_EPHEMERAL_PORT, IMAGE_LABEL, REVISION_LABEL, State, Traffic, ingress, is_copy,
    mounts::holds_data,
    release::{Data, Mount, Revision},
};
use overlay_api::containers::{
    Health, NETWORK, NETWORKS, Name,
    engine::FullId,
    inspect::{self, Config, HostConfig, InspectedContainer},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::sockets::{Processes, Sockets};
use crate::{
    early_checks,
    runtime_api::docker::{Docker, filter},
};

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
const ONE_OFF_FILTER: &str = "com.docker.compose.oneoff=True";

/// Lists the replicas of one project or of all, in any state.
pub(super) async fn list(docker: &Docker<'_>, project: Option<&Name>) -> Result<Vec<Container>> {
    select(docker, &project_filter(project)).await
}

pub(super) async fn of_service(docker: &Docker<'_>, project: &Name, service: &str) -> Result<Vec<Container>> {
    let mut all = select(docker, &filter("label", &format!("com.docker.compose.service={service}"))).await?;
    all.retain(|container| container.project == project.as_str());
    Ok(all)
}

/// Lists the containers that `cli run` or `compose run` has created for one project or for all.
pub(super) async fn one_offs(docker: &Docker<'_>, project: Option<&Name>) -> Result<Vec<Container>> {
    let mut inspected = docker.containers(&format!("all=1&{}", filter("label", ONE_OFF_FILTER))).await?;
    inspected.retain(|container| {
        project.is_none_or(|name| container.label("com.docker.compose.project") == Some(name.as_str()))
    });
    if inspected.is_empty() {
        return Ok(Vec::new());
    }

    let processes = Processes::scan();
    Ok(inspected.iter().filter_map(|inspected| describe(inspected, &processes)).collect())
}

async fn select(docker: &Docker<'_>, filter: &str) -> Result<Vec<Container>> {
    let inspected = docker.containers(&format!("all=1&{filter}")).await?;
    let processes = Processes::scan();
    Ok(inspected.iter().filter_map(|inspected| parse(inspected, &processes)).collect())
}

/// Returns the query that selects the objects of one Compose project or of all.
pub(super) fn project_filter(project: Option<&Name>) -> String {
    let value = project.map_or_default(|name| format!("={name}"));
    filter("label", &format!("com.docker.compose.project{value}"))
}

pub(super) async fn inspect(docker: &Docker<'_>, id: &str) -> Result<Option<Container>> {
    let inspected = docker.container(&id.to_owned().try_into()?).await?;
    Ok(inspected.and_then(|inspected| parse(&inspected, &Processes::scan())))
}

/// Returns `None` for a container that is no replica, such as one of `compose run`.
fn parse(inspected: &InspectedContainer, processes: &Processes) -> Option<Container> {
    inspected.label("com.docker.compose.container-number")?;
    if inspected.label("com.docker.compose.oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }
    describe(inspected, processes)
}

/// Returns `None` for a container that belongs to no Compose service.
fn describe(inspected: &InspectedContainer, processes: &Processes) -> Option<Container> {
    let (state, config, host_config) =
        (&inspected.state, inspected.config.as_ref()?, inspected.host_config.as_ref()?);
    let label = |name| inspected.label(name);

    let started = state.started_at.as_ref().and_then(|time| OffsetDateTime::parse(time, &Rfc3339).ok());
    let uptime = started.and_then(|started| SystemTime::now().duration_since(started.into()).ok());
    let last_check = state.health.as_ref().and_then(|health| health.log.as_ref()?.last());
    let modes =
        [&host_config.network_mode, &host_config.ipc_mode, &host_config.pid_mode].into_iter().flatten();
    let exposed = config.exposed_ports.iter().flatten();

    let (borrowed, own): (Vec<_>, Vec<_>) =
        inspected.mounts.iter().flatten().partition(|mount| is_borrowed(mount, config, host_config));
    let binds = own.iter().filter(|mount| mount.r#type == "bind");
    let anonymous = own.iter().filter(|own| mount(own).is_some_and(|mount| mount.data == Data::Anonymous));

    let system =
        binds.clone().filter(|bind| bind.is_writable && !holds_data(&bind.source) && !is_copy(&bind.source));
    let system = system.map(|bind| bind.source.clone()).filter(|path| may_have_records(Path::new(path)));
    let sockets = processes.sockets(inspected.id.as_str());

    Some(Container {
        id: inspected.id.as_str().to_owned(),
        name: inspected.name().to_owned(),
        project: label("com.docker.compose.project")?.to_owned(),
        service: label("com.docker.compose.service")?.to_owned(),
        revision: label(REVISION_LABEL).map_or(Revision::Adopted, |word| word.to_owned().into()),
        image: label(IMAGE_LABEL).or(config.image.as_deref())?.to_owned(),
        image_id: inspected.image_id.clone()?,
        state: serde_json::from_value(state.status.as_str().into()).unwrap_or(State::Exited),
        exit_code: state.exit_code,
        health: health(inspected),
        awaits_docker: state
            .health
            .as_ref()
            .is_some_and(|health| health.status.as_deref() == Some("starting")),
        health_output: last_check.map_or_default(|check| check.output.clone()),
        restarts: inspected.restart_count,
        uptime_ms: uptime.map_or(0, |uptime| uptime.as_millis().try_into().unwrap_or(u64::MAX)),
        mounts: own.iter().copied().filter_map(mount).collect(),
        binds: binds.map(|mount| (mount.destination.clone(), mount.source.clone())).collect(),
        system_directories: system.collect(),
        anonymous_volumes: anonymous.map(|mount| (mount.destination.clone(), mount.name.clone())).collect(),
        borrows_data: borrowed.into_iter().filter_map(mount).any(|mount| mount.is_writable),
        directory: label("com.docker.compose.project.working_dir").unwrap_or_default().to_owned(),
        host_ports: host_ports(host_config),
        traffic: traffic(inspected, config, &sockets),
        listening: sockets.tcp_ports,
        exposed: exposed.filter_map(|(port, _)| port.strip_suffix("/tcp")?.parse().ok()).collect(),
        joins: modes.filter_map(|mode| mode.strip_prefix("container:")).map(str::to_owned).collect(),
        has_dynamic_address: inspected.has_dynamic_address(NETWORK),
        is_disconnected: is_disconnected(inspected, host_config),
    })
}

fn health(inspected: &InspectedContainer) -> Health {
    let status = inspected.state.health.as_ref().and_then(|health| health.status.as_deref());
    match serde_json::from_value(status.into()).unwrap_or_default() {
        Health::Starting if early_checks::has_passed(inspected) => Health::Healthy,
        health => health,
    }
}

fn traffic(inspected: &InspectedContainer, config: &Config, sockets: &Sockets) -> Traffic {
    let networks = inspected.endpoints().into_iter().flatten();
    let aliases = |endpoint: &inspect::Endpoint| endpoint.list("Aliases").map(str::to_owned).collect();

    // A client's UDP socket looks like a server's, except for its port.
    let is_served = |port: &u16| {
        let is_exposed =
            config.exposed_ports.iter().any(|exposed| exposed.contains_key(&format!("{port}/udp")));
        is_exposed || *port < FIRST_EPHEMERAL_PORT
    };

    let grace_period_s = config.stop_timeout.and_then(|seconds| u64::try_from(seconds).ok());
    let mut traefik_labels = config.labels.clone().unwrap_or_default();
    traefik_labels.retain(|key, _| key.starts_with("traefik."));

    Traffic {
        networks: networks.map(|(name, endpoint)| (name.clone(), aliases(endpoint))).collect(),
        addresses: inspected.endpoint(NETWORK).into_iter().flat_map(inspect::Endpoint::addresses).collect(),
        connections: sockets.connections,
        serves_udp: sockets.udp_ports.iter().any(is_served),
        grace_period: grace_period_s.map_or(DEFAULT_GRACE_PERIOD, Duration::from_secs),
        traefik_labels,
    }
}

/// Returns whether a member of logical networks lacks the network `weft`. A service with `network_mode` never
/// joins it.
fn is_disconnected(inspected: &InspectedContainer, host_config: &HostConfig) -> bool {
    let mode = host_config.network_mode.as_deref().unwrap_or_default();
    if mode.starts_with("container:") || ["bridge", "default", "host", "none"].contains(&mode) {
        return false;
    }

    inspected.label(NETWORKS).is_some() && inspected.endpoint(NETWORK).is_none()
}

/// Returns whether a container has a mount only through `volumes_from`.
fn is_borrowed(mount: &inspect::Mount, config: &Config, host_config: &HostConfig) -> bool {
    if host_config.volumes_from.as_ref().is_none_or(Vec::is_empty) {
        return false;
    }

    let is_target = |target: &str| Path::new(target) == Path::new(&mount.destination);
    let binds = host_config.binds.iter().flatten().filter_map(|bind| bind.split(':').nth(1));
    let mounts = host_config.mounts.iter().flatten().map(|own| own.target.as_str());
    let is_images =
        is_anonymous(&mount.name) && config.volumes.iter().flatten().any(|(target, _)| is_target(target));
    !binds.chain(mounts).any(is_target) && !is_images
}

/// Docker gives an anonymous volume a name that looks like a container's ID.
fn is_anonymous(volume: &str) -> bool {
    FullId::try_from(volume.to_owned()).is_ok()
}

/// Returns whether a system path may have something that its owner would miss, such as a log. The files in
/// `/etc` only describe the host.
fn may_have_records(path: &Path) -> bool {
    !path.starts_with(ingress::DIRECTORY) && (path.is_dir() || path.is_file() && !path.starts_with("/etc"))
}

fn can_hold_data(path: &str) -> bool {
    let is_special =
        Path::new(path).metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
    is_copy(path) || holds_data(path) && !is_special
}

/// Returns the mount if it can hold data. A survey finds out whether it does.
fn mount(mount: &inspect::Mount) -> Option<Mount> {
    let data = match mount.r#type.as_str() {
        "volume" if is_anonymous(&mount.name) => Data::Anonymous,
        "volume" => Data::Volume(mount.name.clone()),
        "bind" if can_hold_data(&mount.source) => Data::Path(mount.source.clone()),
        _ => return None,
    };
    Some(Mount { target: mount.destination.clone(), data, is_writable: mount.is_writable })
}

fn host_ports(host_config: &HostConfig) -> BTreeSet<String> {
    let mut ports = BTreeSet::new();
    for (port, bindings) in host_config.port_bindings.iter().flatten() {
        let protocol = port.rsplit('/').next().unwrap_or_default();
        let fixed = bindings.iter().flatten().filter(|binding| !binding.host_port.is_empty());
        ports.extend(fixed.map(|binding| format!("{}/{protocol}", binding.host_port)));
    }
    ports
}
