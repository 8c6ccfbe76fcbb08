//! Gives a deployed container an address that [belongs to its service](super::address_owners).

use std::{fs, net::IpAddr, path::Path};

use anyhow::{Context as _, Result};
use cli_common::replace::write_durably;
use serde_json::json;

use super::{
    NAME,
    address_owners::Owners,
    docker::{MEMBERS_QUERY, disconnect, lock, network},
    docker_network::{Member, Network},
};
use crate::runtime_api::docker::Docker;

const OWNERS: &str = "/var/lib/weft/network/addresses.json";

/// Reconnects a container that has never run to the network `weft`, with a fixed address in each family.
/// If none is free, Docker assigns one as usual.
pub(crate) async fn assign(docker: &Docker<'_>, id: &str, service: &str) -> Result<()> {
    let _lock = lock().await?;
    let container = docker.container(&id.to_owned().try_into()?).await?;
    let container = container
        .filter(|container| container.state.status == "created" && container.has_dynamic_address(NAME));
    let Some(member) = container.as_ref().and_then(Member::from_container) else { return Ok(()) };
    let Some(network) = network(docker, NAME).await?.filter(Network::is_ours) else { return Ok(()) };

    // Docker does not reserve the fixed address of a stopped container.
    let others = docker.containers(MEMBERS_QUERY).await?;
    let endpoints = others.iter().filter_map(|other| other.endpoint(NAME));
    let taken: Vec<IpAddr> =
        endpoints.flat_map(|endpoint| endpoint.addresses().chain(endpoint.fixed_addresses())).collect();

    // Without the record, an address may change its service once, but is never assigned twice.
    let mut owners: Owners =
        serde_json::from_slice(&fs::read(OWNERS).unwrap_or_default()).unwrap_or_default();
    let subnets = network.subnets();
    let Some(addresses) = owners.assign(service, &subnets, &taken) else { return Ok(()) };
    write_durably(Path::new(OWNERS), 0o644, &serde_json::to_vec(&owners)?).context(OWNERS)?;

    let mut request = member.connect_request(&subnets);
    for address in addresses {
        let field = if address.is_ipv4() { "IPv4Address" } else { "IPv6Address" };
        request["EndpointConfig"]["IPAMConfig"][field] = json!(address);
    }

    disconnect(docker, &member).await;
    Ok(docker.post(&format!("networks/{NAME}/connect"), Some(&request)).await?)
}
