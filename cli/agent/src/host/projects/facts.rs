//! Describes a host to `cli deploy`: its cluster, and whether it can run a project's containers.

use std::{fs, path::Path};

use anyhow::Result;
use cli_common::{hosts, output::with_causes};
use cli_protocol::{
    cluster::files,
    projects::{DockerFacts, Facts, Peer},
};
use overlay_api::containers::{NETWORK, UNIT, engine::ApiVersion};
use weft_common::host::hostname;

use super::compose::Compose;
use crate::{
    host::system,
    network::docker_network::Network,
    runtime_api::docker::{Docker, SOCKET, Version},
};

/// Docker 25 is the first that accepts a MAC address among the settings of a container's network.
const MAC_PER_NETWORK: ApiVersion = ApiVersion(1, 44);

pub(super) async fn describe(docker: &Result<Docker<'_>>, compose: &Result<Compose>) -> Facts {
    let [server, _] = files::certificate("server");
    let certificates = [files::CA, &server].map(|path| fs::read_to_string(path).unwrap_or_default());

    let docker = match docker {
        Ok(docker) => Some(docker_facts(docker, compose).await.map_err(|error| with_causes(&error))),
        Err(error) if is_docker_installed() => Some(Err(with_causes(error))),
        Err(_) => None,
    };
    Facts {
        agent: Peer::own(),
        restic_problem: cli_restic::require_installed().err().as_ref().map(with_causes),
        program: std::env::current_exe().unwrap_or_default().to_string_lossy().into_owned(),
        hostname: hostname(),
        addresses: system::addresses(),
        keys: certificates.iter().flat_map(|pem| hosts::keys_in(pem)).collect(),
        docker,
    }
}

fn is_docker_installed() -> bool {
    Path::new(SOCKET).exists() || which::which("dockerd").is_ok()
}

async fn docker_facts(docker: &Docker<'_>, compose: &Result<Compose>) -> Result<DockerFacts> {
    let networks: Vec<Network> = docker.get("networks").await?;

    let needed = ["overlayd.service", UNIT];
    let active = system::active(&needed).await;
    let overlay_problem =
        if let Some(unit) = needed.iter().find(|unit| !active.iter().any(|name| name == *unit)) {
            Some(format!("{unit} is not running: start it, or run `cli cluster up`"))
        } else if networks.iter().all(|network| network.name != NETWORK) {
            Some(format!("Docker has no network {NETWORK}: run `cli cluster up`"))
        } else {
            None
        };

    let is_special =
        |network: &Network| network.internal || !["bridge", "overlay"].contains(&network.driver.as_str());
    Ok(DockerFacts {
        architecture: docker.get::<Version>("version").await?.arch,
        data_root: docker.data_root().await?,
        has_default_binding: networks.iter().any(|network| network.name == NETWORK && network.is_bound()),
        special_networks: networks.into_iter().filter(is_special).map(|network| network.name).collect(),
        compose_problem: compose.as_ref().err().map(with_causes),
        overlay_problem,
        ignores_mac_address: docker.version() < MAC_PER_NETWORK
            && compose.as_ref().is_ok_and(|compose| compose.has_new_mac_address),
    })
}
