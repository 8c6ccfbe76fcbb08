//! Inspects the containers of Compose projects.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::SystemTime,
};

use anyhow::{Context as _, Result};
use cli_common::json::{fields, items};
use cli_protocol::projects::{
    Container, IMAGE_LABEL, REVISION_LABEL, State, is_copy,
    mounts::holds_data,
    release::{ADOPTED, Data, Mount},
};
use overlay_api::containers::{Health, NETWORK, NETWORKS, Name, engine::FullId};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::sockets::Processes;
use crate::runtime_api::docker::Docker;

/// Lists the replicas of one project or of all, in any state.
pub(super) async fn list(docker: &Docker<'_>, project: Option<&Name>) -> Result<Vec<Container>> {
    // The filter is `{"label":["com.docker.compose.project=NAME"]}`.
    let name = project.map(|name| format!("%3D{name}")).unwrap_or_default();
    let query = format!(
        "containers/json?all=1&filters=%7B%22label%22%3A%5B%22com.docker.compose.project{name}%22%5D%7D"
    );
    let listed: Vec<Value> = docker.get(&query).await?;

    let processes = Processes::scan();
    let mut containers = Vec::new();
    for id in listed.iter().filter_map(|container| container["Id"].as_str()) {
        containers.extend(raw(docker, id).await?.and_then(|inspected| parse(&inspected, &processes)));
    }
    Ok(containers)
}

pub(super) async fn inspect(docker: &Docker<'_>, id: &str) -> Result<Option<Container>> {
    Ok(raw(docker, id).await?.and_then(|inspected| parse(&inspected, &Processes::scan())))
}

pub(super) async fn labels(docker: &Docker<'_>, id: &str) -> Result<BTreeMap<String, String>> {
    let mut inspected = raw(docker, id).await?.context("the container has been removed")?;
    Ok(serde_json::from_value(inspected["Config"]["Labels"].take())?)
}

async fn raw(docker: &Docker<'_>, id: &str) -> Result<Option<Value>> {
    let id = FullId::try_from(id.to_owned())?;
    docker.get_if_exists(&format!("containers/{}/json", id.as_str())).await
}

/// Returns `None` for a container that is no replica, such as one of `compose run`.
fn parse(inspected: &Value, processes: &Processes) -> Option<Container> {
    let (state, config, host_config) = (&inspected["State"], &inspected["Config"], &inspected["HostConfig"]);
    let label = |name: &str| config["Labels"][name].as_str();
    label("com.docker.compose.container-number")?;
    if label("com.docker.compose.oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }

    let id = inspected["Id"].as_str()?;
    let time = |value: &Value| OffsetDateTime::parse(value.as_str()?, &Rfc3339).ok().map(SystemTime::from);
    let uptime = time(&state["StartedAt"]).and_then(|started| SystemTime::now().duration_since(started).ok());
    let last_check = items(&state["Health"]["Log"]).last().and_then(|check| check["Output"].as_str());
    let modes = ["NetworkMode", "IpcMode", "PidMode"].into_iter().filter_map(|key| host_config[key].as_str());
    let exposed =
        fields(&config["ExposedPorts"]).filter_map(|(port, _)| port.strip_suffix("/tcp")?.parse().ok());

    let (borrowed, own): (Vec<&Value>, Vec<&Value>) =
        items(&inspected["Mounts"]).partition(|mount| is_borrowed(mount, inspected));
    let by_target = |mount: &Value, field: &str| {
        Some((mount["Destination"].as_str()?.to_owned(), mount[field].as_str()?.to_owned()))
    };
    let binds = own.iter().filter(|mount| mount["Type"] == "bind");
    let anonymous = own.iter().filter(|own| mount(own).is_some_and(|mount| mount.data == Data::Anonymous));

    Some(Container {
        id: id.to_owned(),
        name: inspected["Name"].as_str()?.trim_start_matches('/').to_owned(),
        project: label("com.docker.compose.project")?.to_owned(),
        service: label("com.docker.compose.service")?.to_owned(),
        revision: label(REVISION_LABEL).unwrap_or(ADOPTED).to_owned(),
        image: label(IMAGE_LABEL).or(config["Image"].as_str())?.to_owned(),
        image_id: inspected["Image"].as_str()?.to_owned(),
        state: match state["Status"].as_str()? {
            "created" => State::Created,
            "running" => State::Running,
            "paused" => State::Paused,
            "restarting" => State::Restarting,
            _ => State::Exited,
        },
        exit_code: state["ExitCode"].as_i64().unwrap_or_default(),
        health: serde_json::from_value::<Health>(state["Health"]["Status"].clone()).unwrap_or_default(),
        health_output: last_check.unwrap_or_default().to_owned(),
        restarts: inspected["RestartCount"].as_u64().unwrap_or_default(),
        uptime_ms: uptime.map_or(0, |uptime| uptime.as_millis().try_into().unwrap_or(u64::MAX)),
        mounts: own.iter().copied().filter_map(mount).collect(),
        binds: binds.filter_map(|mount| by_target(mount, "Source")).collect(),
        anonymous_volumes: anonymous.filter_map(|mount| by_target(mount, "Name")).collect(),
        borrows_data: borrowed.into_iter().filter_map(mount).any(|mount| mount.is_writable),
        directory: label("com.docker.compose.project.working_dir").unwrap_or_default().to_owned(),
        host_ports: host_ports(&host_config["PortBindings"]),
        listening: processes.listening_ports(id),
        exposed: exposed.collect(),
        joins: modes.filter_map(|mode| mode.strip_prefix("container:")).map(str::to_owned).collect(),
        is_disconnected: is_disconnected(inspected),
    })
}

/// Returns whether a member of logical networks lacks the network `weft`. A service with `network_mode` never joins it.
fn is_disconnected(inspected: &Value) -> bool {
    let mode = inspected["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
    if mode.starts_with("container:") || ["bridge", "default", "host", "none"].contains(&mode) {
        return false;
    }

    inspected["Config"]["Labels"][NETWORKS].is_string()
        && inspected["NetworkSettings"]["Networks"][NETWORK].is_null()
}

/// Returns whether a container has a mount only through `volumes_from`.
fn is_borrowed(mount: &Value, inspected: &Value) -> bool {
    let host_config = &inspected["HostConfig"];
    if items(&host_config["VolumesFrom"]).next().is_none() {
        return false;
    }

    let is_target = |target: &str| Some(Path::new(target)) == mount["Destination"].as_str().map(Path::new);
    let binds = items(&host_config["Binds"]).filter_map(|bind| bind.as_str()?.split(':').nth(1));
    let mounts = items(&host_config["Mounts"]).filter_map(|own| own["Target"].as_str());
    let is_anonymous = mount["Name"].as_str().is_some_and(is_anonymous);
    let is_images =
        is_anonymous && fields(&inspected["Config"]["Volumes"]).any(|(target, _)| is_target(target));
    !binds.chain(mounts).any(is_target) && !is_images
}

/// Docker gives an anonymous volume a name that looks like a container's ID.
fn is_anonymous(volume: &str) -> bool {
    FullId::try_from(volume.to_owned()).is_ok()
}

fn can_hold_data(path: &str) -> bool {
    let is_special =
        Path::new(path).metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
    is_copy(path) || holds_data(path) && !is_special
}

/// Returns the mount if it can hold data. A survey finds out whether it does.
fn mount(mount: &Value) -> Option<Mount> {
    let data = match (mount["Type"].as_str()?, mount["Name"].as_str(), mount["Source"].as_str()) {
        ("volume", Some(name), _) if is_anonymous(name) => Data::Anonymous,
        ("volume", Some(name), _) => Data::Volume(name.to_owned()),
        ("bind", _, Some(path)) if can_hold_data(path) => Data::Path(path.to_owned()),
        _ => return None,
    };
    Some(Mount { target: mount["Destination"].as_str()?.to_owned(), data, is_writable: mount["RW"] == true })
}

fn host_ports(bindings: &Value) -> BTreeSet<String> {
    let mut ports = BTreeSet::new();
    for (port, published) in fields(bindings) {
        let protocol = port.rsplit('/').next().unwrap_or_default();
        let numbers = items(published).filter_map(|binding| binding["HostPort"].as_str());
        ports
            .extend(numbers.filter(|number| !number.is_empty()).map(|number| format!("{number}/{protocol}")));
    }
    ports
}
