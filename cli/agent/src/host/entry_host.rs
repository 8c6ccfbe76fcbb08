//! Removes Caddy from an entry host that leaves its cluster, after which no other command could.

use std::path::Path;

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::cluster::wire::PartialFailures;
use overlay_api::services::domains::INGRESS;

use crate::{
    ingress::Files,
    runtime_api::docker::{Docker, SOCKET, filter},
};

/// Removes the containers and the shared key. The key is deleted even if Docker does not respond.
pub(super) async fn retire() -> Result<PartialFailures> {
    let files = Files::of_host();
    if !files.exist() {
        return Ok(PartialFailures(Vec::new()));
    }

    let label = format!("com.docker.compose.project={INGRESS}");
    let mut failures = Vec::new();
    if let Err(error) = remove_containers(&label).await {
        failures.push(format!(
            "Caddy's containers remain ({}). Run there: docker rm -f $(docker ps -aqf label={label})",
            with_causes(&error)
        ));
    }

    files.retire().context("cannot delete the proxy's keys")?;
    Ok(PartialFailures(failures))
}

async fn remove_containers(label: &str) -> Result<()> {
    let docker = Docker::connect(Path::new(SOCKET)).await?;
    for container in docker.containers(&format!("all=1&{}", filter("label", label))).await? {
        docker.remove(container.id.as_str()).await?;
    }
    Ok(())
}
