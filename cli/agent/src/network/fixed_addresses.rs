//! Gives a deployed container an address that [belongs to its service](super::address_owners).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::IpAddr,
    path::Path,
};

use anyhow::{Context as _, Result};
use cli_common::{
    output::{name, print_stderr},
    replace::write_durably,
};
use nix::fcntl::Flock;
use overlay_api::containers::{
    REVISION,
    inspect::{Endpoint, InspectedContainer},
};
use overlay_types::Subnet;
use serde_json::json;

use super::{
    NAME,
    address_owners::Owners,
    docker_access::{MEMBERS_QUERY, disconnect, lock, network, read_members},
    docker_network::{Member, Network},
};
use crate::runtime_api::docker::Docker;

const OWNERS: &str = "/var/lib/weft/network/addresses.json";

/// Docker's error if a container's fixed address is taken.
const ADDRESS_IN_USE: &str = "Address already in use";

/// The addresses of the network `weft`, locked against other assignments.
struct Pool {
    subnets: Vec<Subnet>,
    containers: Vec<InspectedContainer>,
    owners: Owners,
    _lock: Flock<File>,
}

impl Pool {
    async fn read(docker: &Docker<'_>) -> Result<Option<Self>> {
        let lock = lock().await?;
        let Some(network) = network(docker, NAME).await?.filter(Network::is_ours) else { return Ok(None) };
        Ok(Some(Self {
            subnets: network.subnets(),
            containers: docker.containers(MEMBERS_QUERY).await?,
            // Without the record, an address may change its service once, but is never assigned twice.
            owners: serde_json::from_slice(&fs::read(OWNERS).unwrap_or_default()).unwrap_or_default(),
            _lock: lock,
        }))
    }

    fn in_use(&self) -> Vec<IpAddr> {
        self.containers
            .iter()
            .filter_map(|other| other.endpoint(NAME))
            .flat_map(Endpoint::addresses)
            .collect()
    }

    /// Chooses an address in each family for a replica. Returns none if all are taken.
    fn take(&mut self, service: &str) -> Result<Vec<IpAddr>> {
        // Docker does not reserve the fixed address of a stopped container.
        let mut taken = self.in_use();
        taken.extend(self.containers.iter().flat_map(fixed_addresses));

        let foreign = self.containers.iter().filter(|other| other.label(REVISION).is_none());
        let chosen_by_user: Vec<IpAddr> = foreign.flat_map(fixed_addresses).collect();
        self.owners.reserve(&self.subnets, &chosen_by_user);

        let addresses = self.owners.assign(service, &self.subnets, &taken).unwrap_or_default();
        write_durably(Path::new(OWNERS), 0o644, &serde_json::to_vec(&self.owners)?).context(OWNERS)?;
        Ok(addresses)
    }
}

/// Chooses the addresses of a replica that does not exist yet.
pub(crate) async fn reserve(docker: &Docker<'_>, service: &str) -> Result<Vec<IpAddr>> {
    Pool::read(docker).await?.map_or(Ok(Vec::new()), |mut pool| pool.take(service))
}

/// Reconnects a stopped container to the network `weft` with a fixed address in each family, if it has none,
/// or if another container has taken its address. If none is free, Docker assigns one as usual.
pub(crate) async fn assign(docker: &Docker<'_>, id: &str, service: &str) -> Result<()> {
    let Some(mut pool) = Pool::read(docker).await? else { return Ok(()) };
    let Some(container) = docker.container(&id.to_owned().try_into()?).await? else { return Ok(()) };
    let Some(member) = Member::from_container(&container) else { return Ok(()) };
    pool.containers.retain(|other| other.id != container.id);

    let in_use = pool.in_use();
    let is_stopped = matches!(container.state.status.as_str(), "created" | "exited");
    let needs_address = is_stopped && container.has_dynamic_address(NAME);
    if !needs_address && !fixed_addresses(&container).any(|address| in_use.contains(&address)) {
        return Ok(());
    }

    let addresses = pool.take(service)?;
    let mut request = member.connect_request(&pool.subnets);
    for (field, is_ipv4) in [("IPv4Address", true), ("IPv6Address", false)] {
        let address = addresses.iter().find(|address| address.is_ipv4() == is_ipv4);
        request["EndpointConfig"]["IPAMConfig"][field] = json!(address);
    }

    disconnect(docker, &member).await?;
    Ok(docker.post(&format!("networks/{NAME}/connect"), Some(&request)).await?)
}

/// Starts the replicas that Docker has failed to start, because it had given their addresses to other
/// containers. Docker does not try again by itself.
pub(super) async fn start_displaced(docker: &Docker<'_>) -> Result<()> {
    let Some(pool) = Pool::read(docker).await? else { return Ok(()) };
    let displaced: BTreeMap<String, String> = pool
        .containers
        .iter()
        .filter_map(|container| {
            Some((container.id.as_str().to_owned(), displaced_service(container, &pool)?))
        })
        .collect();
    drop(pool);
    if displaced.is_empty() {
        return Ok(());
    }

    // Most versions of Docker lose a MAC address when they reconnect a container.
    for member in read_members(docker).await?.iter().filter(|member| member.fixed_mac.is_none()) {
        let Some(service) = displaced.get(&member.id) else { continue };
        let started = async {
            assign(docker, &member.id, service).await?;
            anyhow::Ok(docker.post(&format!("containers/{}/start", member.id), None).await?)
        };

        let replica = name(&member.name);
        match started.await {
            Ok(()) => print_stderr(format_args!("Docker: started {replica}, whose address was taken")),
            Err(error) => print_stderr(format_args!("Docker: cannot start {replica}: {error:#}")),
        }
    }
    Ok(())
}

/// Returns the service of a replica that should run, but has lost the address that Weft gave it.
fn displaced_service(container: &InspectedContainer, pool: &Pool) -> Option<String> {
    container.label(REVISION)?;
    let policy = container.host_config.as_ref()?.restart_policy["Name"].as_str()?;
    let has_failed = container.state.status == "exited" && container.state.error.contains(ADDRESS_IN_USE);
    if !has_failed || matches!(policy, "" | "no") {
        return None;
    }

    // An address from the Compose file has no owner, and must stay.
    let label = |key| container.label(&format!("com.docker.compose.{key}"));
    let service = format!("{}.{}", label("service")?, label("project")?);
    let is_assigned =
        fixed_addresses(container).any(|address| pool.owners.has(&service, &pool.subnets, address));
    is_assigned.then_some(service)
}

fn fixed_addresses(container: &InspectedContainer) -> impl Iterator<Item = IpAddr> {
    container.endpoint(NAME).into_iter().flat_map(Endpoint::fixed_addresses)
}
