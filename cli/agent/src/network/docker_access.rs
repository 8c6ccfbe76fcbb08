//! Locks the Docker network `weft`, reads it and its containers, and disconnects them.

use std::{
    fs::{self, File},
    os::unix::fs::OpenOptionsExt as _,
    time::Duration,
};

use anyhow::{Context as _, Result};
use nix::fcntl::{Flock, FlockArg};
use overlay_api::containers::inspect::InspectedContainer;
use serde_json::{Value, json};

use super::{
    NAME,
    docker_network::{Member, Network},
};
use crate::runtime_api::{ApiError, docker::Docker};

/// The lock file that serializes changes to the network between the reconciler and `cli cluster`.
const LOCK: &str = "/run/weft-network.lock";
/// The query for all containers in the network, including stopped ones. The filter is `{"network":["weft"]}`.
pub(super) const MEMBERS_QUERY: &str = "all=1&filters=%7B%22network%22%3A%5B%22weft%22%5D%7D";

pub(super) async fn lock() -> Result<Flock<File>> {
    let mut file = File::options().append(true).create(true).mode(0o600).open(LOCK).context(LOCK)?;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((unlocked, nix::Error::EWOULDBLOCK)) => file = unlocked,
            Err((_, error)) => return Err(error).context(LOCK),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(super) async fn network(docker: &Docker<'_>, name: &str) -> Result<Option<Network>> {
    Ok(docker.get::<Vec<Network>>("networks").await?.into_iter().find(|network| network.name == name))
}

pub(super) fn members(containers: &[InspectedContainer]) -> Vec<Member> {
    containers.iter().filter_map(Member::from_container).collect()
}

/// Disconnects a container from the network. A move can ignore errors, because its next request then fails
/// too.
pub(super) async fn disconnect(docker: &Docker<'_>, member: &Member) -> Result<(), ApiError> {
    let body = json!({"Container": member.id, "Force": true});
    docker.post(&format!("networks/{NAME}/disconnect"), Some(&body)).await
}

/// Returns the containers in the network, with their fixed MAC addresses. Only Docker's files distinguish
/// such an address from a generated one.
pub(super) async fn read_members(docker: &Docker<'_>) -> Result<Vec<Member>> {
    let mut members = members(&docker.containers(MEMBERS_QUERY).await?);
    let Ok(root) = docker.data_root().await else { return Ok(members) };
    for member in &mut members {
        let saved = fs::read(format!("{root}/containers/{}/config.v2.json", member.id)).unwrap_or_default();
        let saved: Value = serde_json::from_slice(&saved).unwrap_or_default();
        let mac = saved["NetworkSettings"]["Networks"][NAME]["DesiredMacAddress"].as_str();
        member.fixed_mac = mac.filter(|mac| !mac.is_empty()).map(str::to_owned);
    }
    Ok(members)
}
