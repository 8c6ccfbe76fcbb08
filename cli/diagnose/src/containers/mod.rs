//! `cli containers`: lists the containers of all hosts, using the lists that each host's overlayd publishes
//! in the store.
//!
//! This file reads the store. The submodules do the rest:
//!
//! - [`inventory`] joins the container lists with the leases.
//! - [`findings`] reports problems and notes, which `cli health` also prints.
//! - [`replicas`] finds services that lack replicas, or have unintended ones.
//! - [`shadowed`] finds DNS names that resolve to the wrong container.
//! - [`discovery`] finds conflicts between the labels that proxies read.
//! - [`domains`] finds missing routes and certificates.
//! - [`backups`] checks the scheduled backups of the projects.
//! - [`ineffective`] finds labels and options that have no effect.
//! - [`forget`] selects the services that `--forget` removes.
//! - [`show`] prints the result.
//! - [`names`] provides the names for `cli flows`.
//! - [`service`] implements `cli service`.
//! - [`drain`] implements `cli drain`, and [`reach`] implements `cli reach` for containers.

pub(crate) mod backups;
mod capacity;
mod discovery;
mod domains;
pub mod drain;
pub(crate) mod findings;
#[cfg(test)]
mod findings_tests;
mod forget;
mod ineffective;
mod inventory;
pub(crate) mod names;
pub(crate) mod reach;
mod replicas;
pub mod service;
mod shadowed;
mod show;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, io::Write, time::Duration};

use anyhow::{Context as _, Result};
use clap::Args;
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    hosts,
    network::Network,
    output::{OutputFormat, print_json},
    runtime::with_runtime,
};
use overlay_api::{containers::Name, keys::Keys, published, wire::lease::Lease};
use overlay_types::Subnet;
use store_client::{Printable, v3::Client};
use time::OffsetDateTime;

use self::{findings::Findings, inventory::Inventory};
use crate::problem::Code;

/// List the containers of all hosts, with their DNS names and addresses
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli containers
  cli containers -o json | jq -r '.containers[] | select(.service == \"db\") | .addresses[]'
  cli containers --forget db.shop

The list is followed by the services that have no address, the containers outside the overlay and how to \
attach them, the names that several hosts use, and the hosts whose containers are not known.

Exit codes: 0 the store responded, even if some hosts' lists are missing; 1 the store did not respond, or \
    --forget matches no stopped service; 2 usage")]
pub struct ContainersArgs {
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Remove the DNS names of a stopped Compose service (db.shop), project (shop) or container. The names
    /// may then resolve to other containers or to internet hosts
    #[arg(long, value_name = "NAME")]
    forget: Option<Name>,
    #[command(flatten)]
    pub store: StoreArgs,
}

async fn read_inventory(network: &Network) -> Result<Inventory> {
    let Network { store, keys, prefix, .. } = network;
    let leases = network.with_timeout(keys.leases(prefix)).await?;
    let leases = leases.with_context(|| format!("cannot read the leases under {prefix}/subnets"))?.leases;
    let published = network.with_timeout(published::read(store, prefix)).await?;
    let published = published.with_context(|| format!("cannot read the v3 keys under {prefix}/names"))?;
    Ok(Inventory::new(&leases, published, &hosts::read_cluster_hosts(store, prefix).await))
}

pub fn run(args: &ContainersArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &ContainersArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else {
        return Ok(Exit::Usage);
    };
    let inventory = read_inventory(&network).await?;
    let Network { store, prefix, .. } = &network;
    let out = &mut Printable::lines(out);
    if let Some(name) = &args.forget {
        let services = forget::select_services(&inventory, name)?;
        let forgetting = published::forget(store, prefix, |service| services.contains(service));
        let done = network.with_timeout(forgetting).await?;
        done.with_context(|| format!("cannot change the v3 keys under {prefix}/names"))?;
        if args.store.output == OutputFormat::Json {
            print_json(out, &serde_json::json!({"forgotten": services}))?;
        } else {
            services.iter().try_for_each(|service| writeln!(out, "{service} is forgotten"))?;
        }
        return Ok(Exit::Success);
    }
    match args.store.output {
        OutputFormat::Json => show::json(out, &inventory)?,
        OutputFormat::Simple | OutputFormat::Extended => show::print_text(out, &inventory)?,
    }
    Ok(Exit::Success)
}

/// The hosts whose containers [`check`] examines.
pub(crate) struct Hosts<'a> {
    pub(crate) leases: &'a [Lease],
    pub(crate) roster: &'a [hosts::Host],
    /// The subnets of the hosts that need not publish a list of containers, unless they have done so before.
    pub(crate) exempt: BTreeSet<Subnet>,
}

/// Runs the container checks of `cli health`. Returns `None` if no host has DNS enabled, or if this client
/// may not read the container lists.
pub(crate) async fn check(
    store: &Client,
    keys: &Keys,
    prefix: &str,
    Hosts { leases, roster, exempt }: Hosts<'_>,
    timeout: Duration,
) -> Option<Findings> {
    let read = async {
        store.apis().await.ok().filter(|apis| apis.v3)?;
        published::read(store, prefix).await.ok()
    };
    let Ok(published) = tokio::time::timeout(timeout, read).await else {
        let dir = format!("{prefix}/names");
        let mut findings = Findings::default();
        findings.problems.add(
            Code::Unread,
            [&dir],
            format!("cannot read {dir}: no answer within {timeout:?}"),
        );
        return Some(findings);
    };
    let mut inventory = Inventory::new(leases, published?, roster);
    for host in &mut inventory.hosts {
        host.needs_list = !exempt.contains(&host.subnet);
    }
    let mut findings = inventory.has_dns().then(|| Findings::from_inventory(&inventory))?;
    match tokio::time::timeout(timeout, service::check(&inventory, keys, prefix, leases)).await {
        Ok(problems) => findings.problems.append(problems),
        Err(_) => findings.problems.add(
            Code::Unread,
            [prefix],
            format!("cannot check the service addresses: no answer within {timeout:?}"),
        ),
    }
    findings.backups = backups::evaluate(&inventory, OffsetDateTime::now_utc().unix_timestamp());
    Some(findings)
}
