//! Reads and changes the store on behalf of `cli deploy`, with this host's own certificate.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_common::{connect::own_cluster::own_prefix, member::first_responder};
use cli_diagnose::containers::service::Snapshot;
use cli_protocol::{
    cluster::files,
    projects::{ClusterState, RegistryChange, release::Ports},
};
use overlay_api::{
    config::{EtcdApi, network::NetworkConfig},
    containers::Name,
    dns::known::project_of,
    keys::search,
    published,
    services::{Registry, deployment::Deployment, hosts::obstacles, pool::Pool, single::Instance, store},
};
use store_client::v3::Client;
use tokio::time::{Instant, sleep, timeout};

use crate::host::store::client_as;

/// How long overlayd may take to publish a change of a container. It includes the cooldown of a reused
/// address.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

fn client() -> Result<Client> {
    let settings = fs::read_to_string(files::OVERLAYD_ENV).context(files::OVERLAYD_ENV)?;
    let endpoints =
        files::variable(&settings, files::ENDPOINTS).context("overlayd's settings name no store")?;

    // A worker host has only overlayd's certificate, which may change the records of its own containers.
    let [admin, _] = files::certificate("admin");
    let identity = if fs::exists(admin)? { "admin" } else { "overlay" };
    client_as(identity, endpoints.split(',').map(str::to_owned).collect())
}

/// Returns a client for a member that has a quorum. A member that is down then causes no delay.
pub(super) async fn connect() -> Result<Client> {
    Ok(first_responder(&client()?, false).await.context("the store has no quorum")?.0)
}

pub(super) async fn with_timeout<T, E: Into<anyhow::Error>>(
    request: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    let response = timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
    response
        .map_err(|_| anyhow!("the store has not answered for {} s", REQUEST_TIMEOUT.as_secs()))?
        .map_err(Into::into)
}

pub(super) async fn read() -> Result<ClusterState> {
    let cluster = client()?;
    let (has_quorum, (member, roster)) = match first_responder(&cluster, false).await {
        Ok(answer) => (true, answer),
        Err(_) => (false, first_responder(&cluster, true).await?),
    };

    let roster = roster.kvs.first().map(|found| String::from_utf8_lossy(&found.value).into_owned());
    let registry = if has_quorum {
        with_timeout(store::read(&member, own_prefix())).await?
    } else {
        Registry::default()
    };
    Ok(ClusterState { roster, registry, has_quorum })
}

pub(super) fn read_saved() -> Result<Registry> {
    let json = fs::read(files::SAVED_SERVICES).context(files::SAVED_SERVICES)?;
    serde_json::from_slice(&json).context(files::SAVED_SERVICES)
}

pub(super) async fn change(change: RegistryChange) -> Result<()> {
    let client = connect().await?;
    match change {
        RegistryChange::AddAddresses { project, services, balanced } => {
            let pool = with_timeout(read_pool(&client)).await?;
            update(&client, |registry| add_addresses(registry, &pool, &project, &services, &balanced)).await
        }
        RegistryChange::Activate { service, container } => activate(&client, &service, &container).await,
        RegistryChange::Publish { closed, opened, is_dry_run } => {
            let network = with_timeout(search::find(&client, own_prefix(), EtcdApi::Auto)).await?;
            let snapshot = with_timeout(Snapshot::read(&client, &network.keys, own_prefix())).await?;
            let change = |registry: &mut Registry| publish(registry, &snapshot, &closed, &opened);
            if is_dry_run {
                return change(&mut with_timeout(store::read(&client, own_prefix())).await?);
            }
            update(&client, change).await
        }
        RegistryChange::Record { project, deployment, removed } => {
            let record = |registry: &mut Registry| {
                registry.check_claim(&project, &deployment.domains)?;
                record(registry, &project, &deployment, &removed);
                Ok(())
            };
            update(&client, record).await?;

            if removed.is_empty() {
                return Ok(());
            }
            let is_removed = |name: &Name| {
                removed.iter().any(|other| other == name || other.as_str() == project_of(name.as_str()))
            };
            with_timeout(published::forget(&client, own_prefix(), is_removed)).await
        }
    }
}

async fn read_pool(client: &Client) -> Result<Pool> {
    let network = search::find(client, own_prefix(), EtcdApi::Auto).await?;
    let (config, _) = network.keys.value(&format!("{}/config", network.prefix)).await?;
    let config = NetworkConfig::parse(&config.unwrap_or_default())
        .context("the network config is invalid: see `cli health`")?;
    let leases = network.keys.leases(own_prefix()).await?.leases;
    let published = published::read(client, own_prefix()).await?;
    Ok(Pool::new(&config, obstacles(&leases, &published.service_hosts)))
}

fn add_addresses(
    registry: &mut Registry,
    pool: &Pool,
    project: &Name,
    services: &[Name],
    balanced: &[Name],
) -> Result<()> {
    registry.projects.insert(project.clone());
    for name in services {
        // A service that `cli service remove` has excluded stays without an address.
        if registry.is_due(name.as_str()) {
            pool.add(registry, name);
        }
    }
    for name in balanced {
        if let Some(service) = registry.services.get_mut(name) {
            service.single = None;
        }
    }
    Ok(pool.allocate(registry)?)
}

fn publish(registry: &mut Registry, snapshot: &Snapshot, closed: &Ports, opened: &Ports) -> Result<()> {
    for (name, port) in closed {
        if let Some(service) = registry.services.get_mut(name) {
            service.published.remove(port);
        }
    }
    for (name, port) in opened {
        snapshot.publish(registry, name, &[*port]).with_context(|| format!("the x-publish of {name}"))?;
    }
    Ok(())
}

fn record(registry: &mut Registry, project: &Name, deployment: &Deployment, removed: &[Name]) {
    if deployment.services.is_empty() && deployment.ledger.data.is_empty() && deployment.domains.is_empty() {
        registry.deployments.remove(project);
    } else {
        registry.deployments.insert(project.clone(), deployment.clone());
    }

    // With the project's entry in place, a removal would exclude the service from getting an address when it
    // returns.
    let is_added = registry.projects.remove(project);
    let assigned: BTreeSet<Name> = registry.assigned().map(|(name, _)| name.clone()).collect();
    for name in removed.iter().filter(|name| *name == project || assigned.contains(*name)) {
        registry.remove(name);
    }
    if is_added && !removed.contains(project) {
        registry.projects.insert(project.clone());
    }
}

async fn activate(client: &Client, service: &Name, container: &str) -> Result<()> {
    let deadline = Instant::now() + PUBLISH_TIMEOUT;
    let instance = loop {
        let published = with_timeout(published::read(client, own_prefix())).await?;
        let found = published.hosts.iter().find_map(|host| {
            let record = host
                .list
                .as_ref()?
                .containers
                .iter()
                .find(|record| container.starts_with(record.id.as_str()))?;
            Some(Instance::new(host.subnet, &host.hostname, record))
        });
        if let Some(instance) = found {
            break instance;
        }

        ensure!(
            Instant::now() < deadline,
            "overlayd has not published the container of {service}: see `cli health`"
        );
        sleep(POLL_INTERVAL).await;
    };

    update(client, |registry| {
        if let Some(service) = registry.services.get_mut(service).filter(|service| service.is_assigned()) {
            service.single.get_or_insert_default().activate(instance.clone());
        }
        Ok(())
    })
    .await
}

/// Applies `change` to the registry, and repeats that after a concurrent write.
async fn update(client: &Client, change: impl Fn(&mut Registry) -> Result<()>) -> Result<()> {
    with_timeout(async {
        loop {
            let stored = store::read(client, own_prefix()).await?;
            let mut wanted = stored.clone();
            change(&mut wanted)?;
            if store::replace(client, own_prefix(), &stored, &wanted).await? {
                return anyhow::Ok(());
            }
        }
    })
    .await
}
