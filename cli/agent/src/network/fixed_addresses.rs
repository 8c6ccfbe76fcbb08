//! Gives a deployed container an address that [belongs to its service](super::address_owners).

use std::{fs, net::IpAddr, path::Path};

use anyhow::{Context as _, Result};
use cli_common::replace::write_durably;
use overlay_api::containers::{
    REVISION,
    inspect::{Endpoint, InspectedContainer},
};
use serde_json::json;

use super::{
    NAME,
    address_owners::Owners,
    docker::{MEMBERS_QUERY, disconnect, lock, network},
    docker_network::{Member, Network},
};
use crate::runtime_api::docker::Docker;

const OWNERS: &str = "/var/lib/weft/network/addresses.json";

/// Reconnects a container to the network `weft` with a fixed address in each family, if it has never run, or
/// if another container has taken its address since it stopped. If none is free, Docker assigns one as usual.
pub(crate) async fn assign(docker: &Docker<'_>, id: &str, service: &str) -> Result<()> {
    let _lock = lock().await?;
    let Some(container) = docker.container(&id.to_owned().try_into()?).await? else { return Ok(()) };
    let Some(member) = Member::from_container(&container) else { return Ok(()) };
    let Some(network) = network(docker, NAME).await?.filter(Network::is_ours) else { return Ok(()) };

    let mut others = docker.containers(MEMBERS_QUERY).await?;
    others.retain(|other| other.id != container.id);
    let mut taken: Vec<IpAddr> =
        others.iter().filter_map(|other| other.endpoint(NAME)).flat_map(Endpoint::addresses).collect();

    let is_new = container.state.status == "created" && container.has_dynamic_address(NAME);
    if !is_new && !fixed_addresses(&container).any(|address| taken.contains(&address)) {
        return Ok(());
    }

    // Docker does not reserve the fixed address of a stopped container.
    taken.extend(others.iter().flat_map(fixed_addresses));
    others.retain(|other| other.label(REVISION).is_none());
    let chosen_by_user: Vec<IpAddr> = others.iter().flat_map(fixed_addresses).collect();

    // Without the record, an address may change its service once, but is never assigned twice.
    let mut owners: Owners =
        serde_json::from_slice(&fs::read(OWNERS).unwrap_or_default()).unwrap_or_default();
    let subnets = network.subnets();
    owners.reserve(&subnets, &chosen_by_user);
    let addresses = owners.assign(service, &subnets, &taken).unwrap_or_default();
    write_durably(Path::new(OWNERS), 0o644, &serde_json::to_vec(&owners)?).context(OWNERS)?;

    let mut request = member.connect_request(&subnets);
    for (field, is_ipv4) in [("IPv4Address", true), ("IPv6Address", false)] {
        let address = addresses.iter().find(|address| address.is_ipv4() == is_ipv4);
        request["EndpointConfig"]["IPAMConfig"][field] = json!(address);
    }

    disconnect(docker, &member).await?;
    Ok(docker.post(&format!("networks/{NAME}/connect"), Some(&request)).await?)
}

fn fixed_addresses(container: &InspectedContainer) -> impl Iterator<Item = IpAddr> {
    container.endpoint(NAME).into_iter().flat_map(Endpoint::fixed_addresses)
}
