//! `cli service`: adds, lists and removes stable service addresses.
//!
//! This file reads and writes the store. [`edit`] computes the changes, [`status`] joins the registry with
//! the containers, and [`findings`] has the checks that `cli health` also prints.

mod edit;
mod findings;
mod status;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::{io::Write, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    hosts,
    network::Network,
    output::{OutputFormat, print_json, text_table, wrong_usage},
    runtime::with_runtime,
};
use overlay_api::{
    config::network::NetworkConfig,
    containers::Name,
    dns::known::project_of,
    keys::Keys,
    published,
    services::{
        Registry,
        hosts::{Hosts, obstacles},
        pool::Pool,
        ports::{self, PortMapping},
        store,
    },
    wire::{
        lease::Lease,
        mesh::reach::{Port, Protocol},
    },
};
use overlay_types::{Family, Subnet};
use serde_json::json;
use store_client::{Printable, v3::Client};
use tokio::time::{Instant, sleep};

use super::inventory::Inventory;
use crate::problem::{self, Problems};

/// How long to repeat a change that conflicts with the changes of other writers.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONFLICT_DELAY_MS: u64 = 200;

/// Give services stable addresses that are load-balanced over their replicas
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli service add shop                        every service of the project, including future ones
  cli service add db.shop --single            only one instance receives traffic
  cli service add web.shop --publish 80:8080  port 80 of every host leads to the replicas
  cli service list
  cli service remove shop

See `cli help services`.

Exit codes: 0 success; 1 refused, or the store is unreachable; 2 usage")]
pub struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, global = true, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    pub store: StoreArgs,
}

#[derive(Debug, Subcommand)]
enum ServiceCommand {
    Add(AddArgs),
    /// List the services with their addresses and replicas
    #[command(alias = "ls")]
    List,
    /// Remove the stable address of a service, or of every service of a project
    #[command(alias = "rm")]
    Remove {
        /// A Compose project (shop), or a service (web.shop)
        name: Name,
    },
}

/// Give a service or a project stable addresses, or change a service's options
#[derive(Debug, Args)]
#[command(after_help = "The containers need not exist yet. Options that you omit keep their current values.")]
struct AddArgs {
    /// A Compose project (shop), or a service (web.shop)
    name: Name,
    /// Send all traffic to one instance. An instance that has been replaced never takes over again
    #[arg(long)]
    single: bool,
    /// Make this instance the one that receives the traffic: a host, a container, or HOST/CONTAINER. Implies
    /// --single
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Balance over all replicas, even if each has its own volume
    #[arg(long, conflicts_with_all = ["single", "instance"])]
    no_single: bool,
    /// Open a port on every host, such as 80:8080 or 514:5514/udp. ADDRESS limits it to one address, or to
    /// the hosts' addresses in a network such as 10.0.0.0/24. May be repeated
    #[arg(long, short, value_name = "[ADDRESS:]HOST_PORT:CONTAINER_PORT")]
    publish: Vec<PortMapping>,
    /// Close a published port, such as 80 or 514/udp. May be repeated
    #[arg(long, value_name = "HOST_PORT")]
    unpublish: Vec<Port>,
}

impl AddArgs {
    fn has_options(&self) -> bool {
        self.single
            || self.no_single
            || self.instance.is_some()
            || !self.publish.is_empty()
            || !self.unpublish.is_empty()
    }
}

fn is_project(name: &Name) -> bool {
    name.labels().count() == 1
}

/// Returns whether `name` is this service or its project.
fn selects(name: &Name, service: &Name) -> bool {
    name == service || name.as_str() == project_of(service.as_str())
}

/// The state of the cluster on which service addresses depend.
struct Cluster<'a> {
    inventory: &'a Inventory,
    pool: Pool,
    /// The address families of the overlay network.
    families: Vec<Family>,
    /// The ports that no service may publish, each with its purpose.
    reserved: Vec<(Port, &'static str)>,
}

impl<'a> Cluster<'a> {
    fn new(inventory: &'a Inventory, config: &NetworkConfig, leases: &[Lease]) -> Self {
        let hosts: &Hosts = &inventory.service_hosts;
        let mut cluster = Self {
            inventory,
            pool: Pool::new(config, obstacles(leases, hosts)),
            families: config.networks().map(Subnet::family).collect(),
            reserved: ports::reserved(config),
        };
        cluster.reserve(
            hosts.values().filter_map(|host| host.balancer.as_ref()?.metrics_port),
            "overlayd's metrics",
        );
        cluster
    }

    fn reserve(&mut self, tcp_ports: impl Iterator<Item = u16>, purpose: &'static str) {
        self.reserved.extend(tcp_ports.map(|number| (Port { protocol: Protocol::Tcp, number }, purpose)));
    }

    fn purpose_of(&self, port: Port) -> Option<&'static str> {
        self.reserved.iter().find(|reserved| reserved.0 == port).map(|reserved| reserved.1)
    }
}

/// The records of the store against which a change of the services is checked.
pub struct Snapshot {
    config: NetworkConfig,
    leases: Vec<Lease>,
    inventory: Inventory,
    ssh_ports: Vec<u16>,
    store_ports: Vec<u16>,
}

impl Snapshot {
    pub async fn read(store: &Client, keys: &Keys, prefix: &str) -> Result<Self> {
        let config = read_config(keys, prefix).await?;
        let leases = keys.leases(prefix).await;
        let leases = leases.with_context(|| format!("cannot read the leases under {prefix}/subnets"))?.leases;
        let published = published::read(store, prefix).await;
        let published = published.with_context(|| format!("cannot read the v3 keys under {prefix}/names"))?;
        let roster = hosts::read_cluster_hosts(store, prefix).await;

        Ok(Self {
            inventory: Inventory::new(&leases, published, &roster),
            config,
            leases,
            ssh_ports: roster.iter().filter_map(|host| port_of(&host.ssh)).collect(),
            store_ports: store.endpoints().iter().filter_map(|url| port_of(url)).collect(),
        })
    }

    fn cluster(&self) -> Cluster<'_> {
        let mut cluster = Cluster::new(&self.inventory, &self.config, &self.leases);
        cluster.reserve(self.ssh_ports.iter().copied(), "SSH");
        cluster.reserve(self.store_ports.iter().copied(), "the store");
        cluster
    }

    /// Publishes ports of a service, with the checks of `cli service add --publish`.
    pub fn publish(&self, registry: &mut Registry, name: &Name, ports: &[PortMapping]) -> Result<()> {
        let cluster = self.cluster();
        cluster.pool.add(registry, name);
        edit::publish(&cluster, registry, name, ports, &[])?;
        Ok(cluster.pool.allocate(registry)?)
    }
}

/// Returns the port of a URL such as `ssh://web1:2222`.
fn port_of(url: &str) -> Option<u16> {
    url.split_once("://")?.1.trim_end_matches('/').rsplit_once(':')?.1.parse().ok()
}

async fn read_config(keys: &Keys, prefix: &str) -> Result<NetworkConfig> {
    let key = format!("{prefix}/config");
    let (text, _) = keys.value(&key).await.with_context(|| format!("cannot read {key}"))?;
    let text = text.with_context(|| format!("there is no network config at {key}: correct --prefix"))?;
    NetworkConfig::parse(&text).context("the network config is invalid: correct it with `cli overlay config`")
}

/// Runs the checks of `cli health`, which itself reports a network config that cannot be read.
pub(super) async fn check(inventory: &Inventory, keys: &Keys, prefix: &str, leases: &[Lease]) -> Problems {
    if inventory.registry.version() == 0 {
        return Problems::default();
    }
    let Ok(config) = read_config(keys, prefix).await else { return Problems::default() };
    findings::check(&Cluster::new(inventory, &config, leases), &inventory.registry)
}

pub fn run(args: &ServiceArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    if let ServiceCommand::Add(add) = &args.command
        && is_project(&add.name)
        && add.has_options()
    {
        let name = &add.name;
        return Ok(wrong_usage(format!(
            "these options apply to one service: write SERVICE.{name} instead of {name}"
        )));
    }
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &ServiceArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else {
        return Ok(Exit::Usage);
    };
    let Network { store, keys, prefix, .. } = &network;
    let snapshot = network.with_timeout(Snapshot::read(store, keys, prefix)).await??;
    let (cluster, inventory) = (snapshot.cluster(), &snapshot.inventory);

    let out = &mut Printable::lines(out);
    let is_json = args.store.output == OutputFormat::Json;
    match &args.command {
        ServiceCommand::List => print(out, &cluster, &inventory.registry, None, is_json)?,
        ServiceCommand::Add(add) => {
            let registry =
                update(&network, &inventory.registry, |registry| edit::add(&cluster, registry, add)).await?;
            print(out, &cluster, &registry, Some(&add.name), is_json)?;
        }
        ServiceCommand::Remove { name } => {
            let removed = edit::select_for_removal(&inventory.registry, name)?;
            let remove = |registry: &mut Registry| {
                registry.remove(name);
                Ok(())
            };
            update(&network, &inventory.registry, remove).await?;
            if is_json {
                print_json(out, &json!({"removed": removed}))?;
            } else {
                removed.iter().try_for_each(|name| writeln!(out, "{name} is removed"))?;
                writeln!(
                    out,
                    "DNS now answers with the replicas' addresses. Restart clients that resolve a name only \
                     once"
                )?;
            }
        }
    }
    Ok(Exit::Success)
}

/// Applies `change` to the registry, and repeats it after a concurrent write. Returns the new registry.
async fn update(
    network: &Network,
    stored: &Registry,
    change: impl Fn(&mut Registry) -> Result<()>,
) -> Result<Registry> {
    let Network { store, prefix, .. } = network;
    let failed =
        || format!("cannot change the v3 keys under {prefix}/names: `cli service list` shows their state");
    let deadline = Instant::now() + CONFLICT_TIMEOUT;
    let mut stored = stored.clone();
    while Instant::now() < deadline {
        let mut wanted = stored.clone();
        change(&mut wanted)?;
        if network
            .with_timeout(store::replace(store, prefix, &stored, &wanted))
            .await?
            .with_context(failed)?
        {
            return Ok(wanted);
        }
        sleep(Duration::from_millis(rand::random_range(0..MAX_CONFLICT_DELAY_MS))).await;
        stored = network.with_timeout(store::read(store, prefix)).await?.with_context(failed)?;
    }
    bail!("other clients keep changing the services: run the command again")
}

/// Prints the services that `name` selects, or all of them.
fn print(
    out: &mut dyn Write,
    cluster: &Cluster<'_>,
    registry: &Registry,
    name: Option<&Name>,
    is_json: bool,
) -> Result<()> {
    let is_selected = |other: &Name| name.is_none_or(|name| selects(name, other));
    let mut services = status::all(cluster.inventory, registry);
    services.retain(|service| is_selected(service.name));
    let projects: Vec<&Name> = registry.projects.iter().filter(|project| is_selected(project)).collect();
    let excluded =
        registry.services.iter().filter(|(name, service)| service.is_excluded() && is_selected(name));
    let excluded: Vec<&Name> = excluded.map(|(name, _)| name).collect();
    let problems = findings::check(cluster, registry);
    let mut notes = findings::notes(cluster, registry);
    if let Some(service) = name.and_then(|name| registry.get(name.as_str())) {
        notes.extend(findings::port_notes(cluster, service));
    }
    if is_json {
        let report = json!({
            "services": services, "projects": projects, "excluded": excluded,
            "problems": problems, "findings": problem::findings([&problems]), "notes": notes,
        });
        return Ok(print_json(out, &report)?);
    }
    if !services.is_empty() {
        let heading = status::HEADING.map(str::to_owned);
        let rows: Vec<_> = std::iter::once(heading).chain(services.iter().map(status::Status::row)).collect();
        text_table(&rows).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    } else if projects.is_empty() {
        writeln!(out, "no service has a stable address: add one with `cli service add PROJECT`")?;
    }
    for project in projects {
        writeln!(out, "each service of the project {project} gets an address as soon as a host reports it")?;
    }
    for service in excluded {
        writeln!(out, "{service} was removed, and has no address until you run `cli service add {service}`")?;
    }
    problems.print(out, "")?;
    Ok(notes.iter().try_for_each(|note| writeln!(out, "note: {note}"))?)
}
