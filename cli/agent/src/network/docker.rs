//! Looks at Docker's network `weft`, makes it, replaces it and removes it.

use std::{
    fs::{self, File},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    output::{name, say},
    replace::replace,
};
use cli_install::cluster::protocol::settings::Layout;
use nix::fcntl::{Flock, FlockArg};
use overlay_api::containers::RESOLV_CONF;
use overlay_types::Subnet;
use serde_json::json;

use super::{
    NAME, SEE,
    docker_network::{DesiredNetwork, Member, Network},
};
use crate::runtime_api::{
    ApiError,
    docker::{Container, Docker, SOCKET},
};

/// The containers that are taken out of the network while it is replaced. Whoever is interrupted meanwhile finds them here.
const MOVING: &str = "/var/lib/weft/network/moving.json";
/// Locked by whoever changes the network: the agent, or `cli cluster`.
const LOCK: &str = "/run/weft-network.lock";
/// `{"network":["weft"]}`, also the containers that do not run.
const MEMBERS: &str = "all=1&filters=%7B%22network%22%3A%5B%22weft%22%5D%7D";

/// The directory in /proc of the dockerd that runs in the host's own network, unlike one in a container or of a user. Asking its socket
/// would start one that has been stopped.
pub(crate) fn process() -> Option<PathBuf> {
    let network = fs::read_link("/proc/self/ns/net").ok()?;
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    processes.find(|process| {
        is_dockerd(process) && fs::read_link(process.join("ns/net")).is_ok_and(|its| its == network)
    })
}

pub(super) fn is_dockerd(process: &Path) -> bool {
    fs::read_to_string(process.join("comm")).is_ok_and(|name| name == "dockerd\n")
}

/// Whether the error only says that Docker does not run, or not yet.
pub(crate) fn is_stopped(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ApiError::Stopped))
}

async fn lock() -> Result<Flock<File>> {
    let mut file = File::options().append(true).create(true).mode(0o600).open(LOCK).context(LOCK)?;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((again, nix::Error::EWOULDBLOCK)) => file = again,
            Err((_, error)) => return Err(error).context(LOCK),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn network(docker: &Docker<'_>, name: &str) -> Result<Option<Network>> {
    Ok(docker.get::<Vec<Network>>("networks").await?.into_iter().find(|network| network.name == name))
}

/// What is wanted, and what there is.
async fn compare(docker: &Docker<'_>, layout: &Layout) -> Result<(DesiredNetwork, Option<Network>)> {
    let default = network(docker, "bridge").await?;
    let default = default.context("Docker has no default network: remove its setting \"bridge\"")?;
    let found = network(docker, NAME).await?;
    ensure!(
        found.as_ref().is_none_or(Network::is_ours),
        "somebody else has made a network {NAME}, which is outside the overlay: remove it with `docker network rm {NAME}`"
    );
    Ok((DesiredNetwork::new(layout, &default)?, found))
}

/// The network, if it is as it should be.
pub(super) async fn check(layout: &Layout) -> Result<DesiredNetwork> {
    ensure!(process().is_some(), "it does not run: see `systemctl status docker`");
    match compare(&Docker::connect(Path::new(SOCKET)).await?, layout).await? {
        (wanted, Some(found)) if wanted.is(&found) => {
            ensure!(
                wanted.mtu <= layout.mtu,
                "it has an MTU of {} and the overlay has {}: restart Docker, without an \"mtu\" of its own",
                wanted.mtu,
                layout.mtu
            );
            Ok(wanted)
        }
        (_, Some(_)) => bail!("the network {NAME} is out of date: {SEE}"),
        (_, None) => bail!("there is no network {NAME}: {SEE}"),
    }
}

fn members(containers: &[Container]) -> Vec<Member> {
    containers.iter().filter_map(Member::of).collect()
}

/// If it fails, the next request says so.
async fn disconnect(docker: &Docker<'_>, member: &Member) {
    let body = json!({"Container": member.id, "Force": true});
    let _ = docker.post(&format!("networks/{NAME}/disconnect"), Some(&body)).await;
}

/// Makes the network, or replaces it and takes its containers along.
pub(super) async fn apply(layout: &Layout, socket: &Path) -> Result<()> {
    let (docker, _lock) = (Docker::connect(socket).await?, lock().await?);
    let (wanted, found) = compare(&docker, layout).await?;
    make(&docker, &wanted, found.as_ref()).await
}

/// Stopped containers are moved too: Docker knows their network by its ID.
async fn make(docker: &Docker<'_>, wanted: &DesiredNetwork, found: Option<&Network>) -> Result<()> {
    let saved = fs::read(MOVING).ok().and_then(|json| serde_json::from_slice::<Vec<Member>>(&json).ok());
    let mut moving = saved.unwrap_or_default();
    let right = found.filter(|found| wanted.is(found)).map(|found| found.id.as_str());
    let mut leaving = members(&docker.containers(MEMBERS).await?);
    leaving.retain(|member| right.is_none_or(|id| member.is_left_behind(id)));
    if !leaving.is_empty() {
        moving.retain(|earlier| !leaving.iter().any(|member| member.id == earlier.id));
        moving.extend(leaving.iter().cloned());
        fs::create_dir_all(Path::new(MOVING).with_file_name(""))?;
        replace(Path::new(MOVING), &serde_json::to_string(&moving)?).context(MOVING)?;
    }
    if right.is_none() {
        if found.is_some() {
            for member in leaving.drain(..) {
                disconnect(docker, &member).await;
            }
            docker.delete(&format!("networks/{NAME}")).await?;
        }
        docker.post("networks/create", Some(&wanted.create())).await?;
        let subnets: Vec<String> = wanted.slices.iter().map(|slice| slice.subnet.to_string()).collect();
        say(format_args!(
            "Docker: made the network {NAME} with {}, MTU {}",
            subnets.join(" and "),
            wanted.mtu
        ));
    }
    for member in &leaving {
        disconnect(docker, member).await;
    }
    for member in &moving {
        let container = name(member.name.trim_start_matches('/'));
        match docker.post(&format!("networks/{NAME}/connect"), Some(&member.connect(wanted))).await {
            Ok(()) => say(format_args!("Docker: moved {container} to the new network {NAME}")),
            Err(error) if process().is_none() => return Err(error.into()),
            Err(error) => say(format_args!(
                "Docker: {container} was not moved to the new network {NAME}, so recreate it: {error}"
            )),
        }
    }
    if !moving.is_empty() {
        fs::remove_file(MOVING).context(MOVING)?;
    }
    Ok(())
}

/// Removes the network, if it is ours. Its containers stay: without it, or with `spare` addresses in an ordinary network of its name. Then
/// it returns whether one of them mounts our `resolv.conf`.
pub(super) async fn remove(spare: Option<Subnet>) -> Result<bool> {
    let (docker, _lock) = match Docker::connect(Path::new(SOCKET)).await {
        // It waits for a subnet that will not come.
        Err(error) if is_stopped(&error) && spare.is_some() => return Ok(Path::new(RESOLV_CONF).exists()),
        docker => (docker?, lock().await?),
    };
    let Some(found) = network(&docker, NAME).await?.filter(Network::is_ours) else { return Ok(false) };
    let containers = docker.containers(MEMBERS).await?;
    if let Some(wanted) = spare.filter(|_| !containers.is_empty()).and_then(|it| found.outside_overlay(it)) {
        make(&docker, &wanted, Some(&found)).await?;
        return Ok(containers.iter().any(|container| container.mounts(RESOLV_CONF)));
    }
    for member in members(&containers) {
        disconnect(&docker, &member).await;
    }
    docker.delete(&format!("networks/{NAME}")).await?;
    Ok(false)
}

/// The names of the networks whose containers cannot reach this host.
pub(crate) async fn networks_without_host() -> Result<Vec<String>> {
    let all: Vec<Network> = Docker::connect(Path::new(SOCKET)).await?.get("networks").await?;
    Ok(all
        .into_iter()
        .filter(|it| ["macvlan", "ipvlan"].contains(&it.driver.as_str()))
        .map(|it| it.name)
        .collect())
}

/// Whether Docker has other networks than the three that it makes itself.
pub(crate) async fn has_custom_networks() -> Result<bool> {
    let all: Vec<Network> = Docker::connect(Path::new(SOCKET)).await?.get("networks").await?;
    Ok(all.iter().any(|network| !["bridge", "host", "none"].contains(&network.name.as_str())))
}
