//! Inspects, creates, replaces and removes the Docker network `weft` through Docker's API. When the network
//! is replaced, its containers are moved to the new one. [`super::docker_network`] computes the desired
//! state.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    output::{name, print_stderr},
    replace::replace,
};
use cli_protocol::cluster::settings::Layout;
use overlay::exports::host::Backoff;
use overlay_api::containers::{INTERNAL_MARKER, RESOLV_CONF, inspect::InspectedContainer};
use overlay_types::Subnet;

use super::{
    NAME, STATUS_HINT,
    docker_access::{MEMBERS_QUERY, disconnect, lock, members, network, read_members},
    docker_network::{DesiredNetwork, Member, Network, lost_macs},
    fixed_addresses,
};
use crate::runtime_api::{
    ApiError,
    docker::{Docker, SOCKET},
};

/// The record of the containers that are disconnected while the network is replaced. After an interruption,
/// the next run reads it to reconnect them.
const MOVE_JOURNAL: &str = "/var/lib/weft/network/moving.json";
const RETRY_HINT: &str =
    "Weft retries at increasing intervals, or at once after `systemctl restart weft-containers`";

/// Returns the /proc directory of the dockerd in the host's network namespace, ignoring rootless and
/// containerized ones. It scans /proc because connecting to the socket would start a stopped Docker.
pub(crate) fn dockerd_proc_dir() -> Option<PathBuf> {
    let own_netns = fs::read_link("/proc/self/ns/net").ok()?;
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    processes.find(|process| {
        is_dockerd(process) && fs::read_link(process.join("ns/net")).is_ok_and(|netns| netns == own_netns)
    })
}

pub(super) fn is_dockerd(process: &Path) -> bool {
    fs::read_to_string(process.join("comm")).is_ok_and(|name| name == "dockerd\n")
}

/// Returns whether the error only means that Docker is stopped or still starting.
pub(crate) fn is_stopped(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ApiError::Stopped))
}

/// Returns the desired `weft` network and the existing one, if any. Fails if Weft did not create the existing
/// one.
async fn desired_and_actual(
    docker: &Docker<'_>,
    layout: &Layout,
) -> Result<(DesiredNetwork, Option<Network>)> {
    let default = network(docker, "bridge").await?;
    let default = default.context("Docker has no default network: remove its setting \"bridge\"")?;
    let actual = network(docker, NAME).await?;
    ensure!(
        actual.as_ref().is_none_or(Network::is_ours),
        "a network named {NAME} exists that Weft did not create, and is outside the overlay: remove it with \
         `docker network rm {NAME}`"
    );
    Ok((DesiredNetwork::new(layout, &default)?, actual))
}

/// Verifies that the network is up to date and that its MTU fits the overlay, and returns its settings.
pub(super) async fn check(layout: &Layout) -> Result<DesiredNetwork> {
    ensure!(dockerd_proc_dir().is_some(), "it is not running: see `systemctl status docker`");
    ensure!(
        Path::new(SOCKET).exists(),
        "it does not listen on {SOCKET}: if daemon.json sets \"hosts\", add \"unix://{SOCKET}\" and restart \
         Docker"
    );
    match desired_and_actual(&Docker::connect(Path::new(SOCKET)).await?, layout).await? {
        (desired, Some(actual)) if desired.matches(&actual) => {
            ensure!(
                desired.mtu <= layout.mtu,
                "it has an MTU of {} and the overlay has {}: restart Docker, without an \"mtu\" of its own",
                desired.mtu,
                layout.mtu
            );
            Ok(desired)
        }
        (_, Some(_)) => bail!("the network {NAME} is out of date: {STATUS_HINT}"),
        (_, None) => bail!("there is no network {NAME}: {STATUS_HINT}"),
    }
}

/// The network is outdated, but it is too early to disconnect its containers again.
#[derive(Debug, thiserror::Error)]
#[error("the last attempt to replace the network {NAME} has failed")]
pub(super) struct Postponed;

/// Creates the network, or replaces an outdated one and moves its containers to the new one. `backoff` limits
/// the replacements until one succeeds.
#[expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]
pub(super) async fn apply(layout: &Layout, socket: &Path, backoff: &mut Backoff) -> Result<()> {
    let docker = Docker::connect(socket).await?;
    let lock = lock().await?;
    let (desired, actual) = desired_and_actual(&docker, layout).await?;
    let is_outdated = |actual: Option<&Network>| actual.is_some_and(|actual| !desired.matches(actual));
    // After an interrupted move, the containers are already disconnected and must not wait.
    let is_disruptive = is_outdated(actual.as_ref()) && !Path::new(MOVE_JOURNAL).exists();
    if is_disruptive && !backoff.try_start(Instant::now()) {
        return Err(Postponed.into());
    }
    reconcile(&docker, &desired, actual.as_ref()).await?;
    ensure!(
        !is_outdated(network(&docker, NAME).await?.as_ref()),
        "the new network {NAME} does not have the requested subnets and MTU: compare `docker network inspect \
         {NAME}` with \"default-network-opts\" in daemon.json. {RETRY_HINT}"
    );
    backoff.reset();

    drop(lock);
    fixed_addresses::start_displaced(&docker).await
}

/// The containers that are in the network before Docker restarts. The reconciler's process may be the one
/// that moves them, so `cli cluster` asks Docker for the result.
pub(crate) struct MemberSnapshot(Vec<Member>);

impl MemberSnapshot {
    /// Takes the snapshot, which is empty if Docker does not respond.
    pub(crate) async fn take() -> Self {
        Self(Self::read().await.unwrap_or_default())
    }

    /// Returns a message for each container that has lost its fixed MAC address since the snapshot.
    pub(crate) async fn lost_macs(&self) -> Vec<String> {
        lost_macs(&self.0, &Self::read().await.unwrap_or_default())
    }

    async fn read() -> Option<Vec<Member>> {
        dockerd_proc_dir()?;
        read_members(&Docker::connect(Path::new(SOCKET)).await.ok()?).await.ok()
    }
}

/// Makes the network match `desired`, and reconnects its containers. Stopped containers are moved too,
/// because Docker refers to their network by its ID.
async fn reconcile(docker: &Docker<'_>, desired: &DesiredNetwork, actual: Option<&Network>) -> Result<()> {
    let saved =
        fs::read(MOVE_JOURNAL).ok().and_then(|json| serde_json::from_slice::<Vec<Member>>(&json).ok());
    let mut moving = saved.unwrap_or_default();
    let current_id = actual.filter(|actual| desired.matches(actual)).map(|actual| actual.id.as_str());
    let mut leaving = read_members(docker).await?;
    leaving.retain(|member| current_id.is_none_or(|id| member.has_stale_network(id)));
    if !leaving.is_empty() {
        moving.retain(|earlier| !leaving.iter().any(|member| member.id == earlier.id));
        moving.extend(leaving.iter().cloned());
        fs::create_dir_all(Path::new(MOVE_JOURNAL).with_file_name(""))?;
        replace(Path::new(MOVE_JOURNAL), &serde_json::to_string(&moving)?).context(MOVE_JOURNAL)?;
    }
    if current_id.is_none() {
        if let Some(actual) = actual {
            for member in leaving.drain(..) {
                let _ = disconnect(docker, &member).await;
            }
            match docker.delete(&format!("networks/{NAME}")).await {
                Err(ApiError::Failed(why)) if network(docker, NAME).await?.is_some() => {
                    // An outdated network is better for the containers than none.
                    reconnect(docker, &moving, &actual.subnets(), actual.is_outside(), "old").await?;
                    bail!("the outdated network {NAME} cannot be deleted: {why}. {RETRY_HINT}");
                }
                deleted => deleted?,
            }
        }
        docker.post("networks/create", Some(&desired.create_request(actual))).await?;
        let subnets: Vec<String> = desired.slices.iter().map(|slice| slice.subnet.to_string()).collect();
        print_stderr(format_args!(
            "Docker: created the network {NAME} with {}, MTU {}",
            subnets.join(" and "),
            desired.mtu
        ));
    }
    for member in &leaving {
        let _ = disconnect(docker, member).await;
    }
    reconnect(docker, &moving, &desired.subnets(), desired.is_outside, "new").await
}

/// Connects the containers to the network, which has these `subnets`, and deletes the journal. `which`
/// describes the network in the log.
async fn reconnect(
    docker: &Docker<'_>,
    moving: &[Member],
    subnets: &[Subnet],
    is_outside: bool,
    which: &str,
) -> Result<()> {
    for member in moving {
        let member = member.clone().with_dns_links(!is_outside);
        let container = name(member.name.trim_start_matches('/'));
        // Docker ignores the MAC address in this request before API version 1.54.
        let newest = if member.fixed_mac.is_some() { docker.with_newest_api().await.ok() } else { None };
        let docker = newest.as_ref().unwrap_or(docker);
        match docker.post(&format!("networks/{NAME}/connect"), Some(&member.connect_request(subnets))).await {
            Ok(()) => print_stderr(format_args!("Docker: moved {container} to the {which} network {NAME}")),
            Err(error) if dockerd_proc_dir().is_none() => return Err(error.into()),
            Err(error) => print_stderr(format_args!(
                "Docker: {container} was not moved to the {which} network {NAME}, so recreate it: {error}"
            )),
        }
    }
    if !moving.is_empty() {
        fs::remove_file(MOVE_JOURNAL).context(MOVE_JOURNAL)?;
        for line in lost_macs(moving, &read_members(docker).await.unwrap_or_default()) {
            print_stderr(format_args!("Docker: {line}"));
        }
    }
    Ok(())
}

/// Removes the network if Weft created it. Its containers are disconnected or, if a `spare` subnet is given,
/// moved to a host-local network of the same name.
pub(super) async fn remove(spare: Option<Subnet>) -> Result<()> {
    let (docker, _lock) = match Docker::connect(Path::new(SOCKET)).await {
        // Docker is still waiting for a subnet, which it will never get.
        Err(error) if is_stopped(&error) && spare.is_some() => return Ok(()),
        docker => (docker?, lock().await?),
    };
    let Some(actual) = network(&docker, NAME).await?.filter(Network::is_ours) else { return Ok(()) };
    let containers = docker.containers(MEMBERS_QUERY).await?;
    if let Some(desired) =
        spare.filter(|_| !containers.is_empty()).and_then(|spare| actual.outside_overlay(spare))
    {
        return reconcile(&docker, &desired, Some(&actual)).await;
    }
    for member in members(&containers) {
        let _ = disconnect(&docker, &member).await;
    }
    docker.delete(&format!("networks/{NAME}")).await?;
    Ok(())
}

/// Returns the host paths that containers mount, and without which they cannot start. Stopped containers
/// count too.
pub(crate) async fn mounted_paths() -> BTreeSet<PathBuf> {
    if dockerd_proc_dir().is_some()
        && let Ok(docker) = Docker::connect(Path::new(SOCKET)).await
        && let Ok(containers) = docker.containers("all=1").await
    {
        return containers.iter().flat_map(InspectedContainer::mount_sources).map(PathBuf::from).collect();
    }

    // A Docker that does not respond may still have containers, so assume the files that Weft tells them to
    // mount.
    let is_installed = ["/etc/docker", "/var/lib/docker"].iter().any(|dir| Path::new(dir).exists());
    let files = [RESOLV_CONF, INTERNAL_MARKER].map(PathBuf::from);
    files.into_iter().filter(|file| is_installed && file.is_file()).collect()
}

/// Returns the names of the macvlan and ipvlan networks, whose containers cannot reach this host.
pub(crate) async fn networks_without_host() -> Result<Vec<String>> {
    let all: Vec<Network> = Docker::connect(Path::new(SOCKET)).await?.get("networks").await?;
    Ok(all
        .into_iter()
        .filter(|network| ["macvlan", "ipvlan"].contains(&network.driver.as_str()))
        .map(|network| network.name)
        .collect())
}

/// Returns whether Docker has any networks besides its three built-in ones.
pub(crate) async fn has_custom_networks() -> Result<bool> {
    let all: Vec<Network> = Docker::connect(Path::new(SOCKET)).await?.get("networks").await?;
    Ok(all.iter().any(|network| !["bridge", "host", "none"].contains(&network.name.as_str())))
}
