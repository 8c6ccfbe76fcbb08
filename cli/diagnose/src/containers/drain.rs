//! `cli drain`: withdraws one container, or all containers of a host, from DNS before they are stopped.
//!
//! The command records the drain in the store, and polls the host's container list until the host confirms
//! it. It then waits for the clients' DNS caches to expire, and for the other hosts' load balancers.

use std::{collections::BTreeSet, io::Write, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use cli_common::{
    connect::{self, StoreArgs},
    exit::Exit,
    network::Network,
    output::{OutputFormat, name, print_json, print_stderr},
    runtime::with_runtime,
    section::{count, english_list},
    shortfall::{AcceptArgs, Shortfall, Shortfalls},
};
use overlay_api::{
    containers::{Name, Text},
    dns::drain::Drain,
    published,
    services::Registry,
};
use store_client::Printable;
use tokio::time::{Instant, sleep};

use super::{
    inventory::{Entry, Host, Inventory},
    read_inventory,
};

/// How long to wait for the host to confirm the change.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum wait for a service with a stable address. Even a host that lags behind the store learns of the
/// drain from its next liveness check, or finds that the drained host does not respond.
const BALANCER_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Send new clients to other replicas before you stop a host or container
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli drain web2                  all its containers, even after a reboot
  cli drain web2/shop-web-1       one container, until it is replaced
  cli drain --undo web2

The containers keep running and keep their connections. A DNS name still resolves to them if it has no other \
    ready container.

Exit codes: 0 the host has confirmed, and the wait is over; 1 the host did not confirm, clients have no \
    other container, or there is no such host or container; 2 usage")]
pub struct DrainArgs {
    /// A host, a container's name or ID, or HOST/CONTAINER
    #[arg(value_name = "NAME")]
    name: String,
    /// End the drain and restore the DNS records. For a host, this includes all its containers
    #[arg(long)]
    undo: bool,
    /// How long to wait for the clients' DNS caches to expire. Java caches an address for 30s. With service
    /// addresses, the command waits at least 2s
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = connect::duration)]
    wait: Duration,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    accepted: AcceptArgs,
    #[command(flatten)]
    pub store: StoreArgs,
}

pub fn run(args: &DrainArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &DrainArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else {
        return Ok(Exit::Usage);
    };
    let inventory = read_inventory(&network).await?;
    let (host, id) = select_target(&inventory, &args.name)?;
    let hostname = host
        .published
        .as_ref()
        .filter(|published| published.list.is_some())
        .map(|published| published.hostname.clone());
    if hostname.is_none() && !args.undo {
        bail!("{} publishes no containers, so nothing is drained: see `cli containers`", host.name);
    }
    if args.undo && id.is_some() && host.is_drained() {
        bail!("the entire host {0} is drained: run `cli drain --undo {0}`", host.name);
    }
    let present: BTreeSet<&Text> =
        host.list().iter().flat_map(|list| &list.containers).map(|container| &container.id).collect();
    let change = |drain: &mut Drain| {
        drain.containers.retain(|old| present.contains(old));
        match (&id, args.undo) {
            (None, false) => drain.host.clone_from(&hostname),
            (None, true) => *drain = Drain::default(),
            (Some(id), false) => drop(drain.containers.insert(id.clone())),
            (Some(id), true) => drop(drain.containers.remove(id)),
        }
    };
    let changing = published::change_drain(&network.store, &network.prefix, &host.lease, change);
    network
        .with_timeout(changing)
        .await?
        .with_context(|| format!("cannot write under {}/names", network.prefix))?;

    let is_selected = |entry: &Entry<'_>| {
        entry.host.subnet == host.subnet
            && entry.inside.is_some()
            && id.as_ref().is_none_or(|id| *id == entry.container.id)
    };
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    let (containers, without_replica) = loop {
        let current = read_inventory(&network).await?;
        let (selected, others): (Vec<_>, Vec<_>) = current.entries().into_iter().partition(is_selected);
        let unconfirmed: Vec<&str> = selected
            .iter()
            .filter(|entry| entry.container.condition.is_withdrawn == args.undo)
            .map(Entry::name)
            .collect();
        if unconfirmed.is_empty() {
            let without_replica = if args.undo {
                BTreeSet::new()
            } else {
                names_without_replica(&selected, &others, &current.registry)
            };
            break (
                selected.iter().map(|entry| entry.name().to_owned()).collect::<Vec<_>>(),
                without_replica,
            );
        }
        if Instant::now() >= deadline {
            let why = if args.undo { "they may be stopping" } else { "its overlayd may be stopped" };
            bail!(
                "{} has not confirmed the change for {} within {CONFIRM_TIMEOUT:?}: {why}. See `cli health`",
                host.name,
                english_list(unconfirmed)
            );
        }
        sleep(POLL_INTERVAL).await;
    };
    let has_address = |entry: &Entry<'_>| {
        service_of(entry).is_some_and(|service| inventory.registry.get(service.as_str()).is_some())
    };
    let is_balanced =
        !args.undo && inventory.entries().iter().any(|entry| is_selected(entry) && has_address(entry));
    if is_balanced {
        warn_of_missing_hosts(&inventory);
        sleep(args.wait.max(BALANCER_DELAY)).await;
    } else if !args.undo {
        sleep(args.wait).await;
    }

    let shortfalls = Shortfalls::default();
    shortfalls.accept(&args.accepted);
    let note = (!without_replica.is_empty()).then(|| {
        let names = english_list(&without_replica);
        let text = format!("no other container is ready for {names}, so clients still go there");
        shortfalls.note(Shortfall::new("last-replica", text))
    });
    print_result(args, &host.name, &containers, &without_replica, note, out)?;
    Ok(if shortfalls.failure().is_none() { Exit::Success } else { Exit::Failure })
}

/// Prints which containers have changed, and the names for which no other container is ready.
fn print_result(
    args: &DrainArgs,
    host: &str,
    containers: &[String],
    without_replica: &BTreeSet<Name>,
    note: Option<String>,
    out: &mut dyn Write,
) -> Result<()> {
    let out = &mut Printable::lines(out);
    if args.store.output == OutputFormat::Json {
        let report = serde_json::json!({
            "host": host,
            "drained": !args.undo,
            "containers": containers,
            "still_leading_there": without_replica,
        });
        print_json(out, &report)?;
        return Ok(());
    }
    if args.undo {
        writeln!(out, "{} is no longer drained", name(&args.name))?;
    } else {
        writeln!(out, "{host}: {} drained", count(containers.len(), "container"))?;
    }
    if let Some(note) = note {
        writeln!(out, "  {note}")?;
    }
    Ok(())
}

/// Warns of hosts whose kernel may keep balancing over the old replicas.
fn warn_of_missing_hosts(inventory: &Inventory) {
    for host in inventory.hosts.iter().filter(|host| host.has_ever_published && host.published.is_none()) {
        print_stderr(format_args!(
            "note: {} is not connected to the store. If it is up without overlayd, it still sends \
             connections for service addresses to the drained containers: start overlayd there",
            host.name
        ));
    }
}

fn service_of(entry: &Entry<'_>) -> Option<Name> {
    entry.container.compose.as_ref()?.service_name()
}

/// Returns whether the container belongs to a single-instance service, and is not its active instance.
fn is_inactive(entry: &Entry<'_>, registry: &Registry) -> bool {
    let single = service_of(entry).and_then(|service| registry.get(service.as_str())?.single.as_ref());
    let active = single.and_then(|single| single.active.as_ref()).zip(entry.host.published.as_ref());
    active.is_some_and(|(active, host)| !active.is(host.subnet, &host.hostname, entry.container))
}

/// Resolves the command's argument to a host, and to a container ID if the argument names a container.
pub(super) fn select_target<'a>(inventory: &'a Inventory, wanted: &str) -> Result<(&'a Host, Option<Text>)> {
    let is_host =
        |host: &Host, host_name: &str| host.name == host_name || host.address.to_string() == host_name;
    let (host_filter, container) =
        wanted.split_once('/').map_or((None, wanted), |(host, rest)| (Some(host), rest));
    let hosts = inventory.hosts.iter().filter(|host| host_filter.is_none() && is_host(host, wanted));
    // Each match consists of the host, the container ID, and an unambiguous name for the error message.
    let mut found: Vec<(&Host, Option<Text>, String)> =
        hosts.map(|host| (host, None, host.address.to_string())).collect();
    for entry in inventory
        .entries()
        .iter()
        .filter(|entry| host_filter.is_none_or(|host_name| is_host(entry.host, host_name)))
    {
        let id = &entry.container.id;
        if entry.inside.is_some() && (entry.name() == container || container.starts_with(id.as_str())) {
            found.push((entry.host, Some(id.clone()), format!("{}/{}", entry.host.name, entry.name())));
        }
    }
    if found.len() > 1 {
        bail!(
            "{} is ambiguous: specify one of {}",
            name(wanted),
            english_list(found.iter().map(|candidate| candidate.2.as_str()))
        );
    }
    let unknown = || {
        format!(
            "no host or container in the overlay is called {}: use a name from the first two columns of `cli \
             containers`",
            name(wanted)
        )
    };
    found.pop().map(|(host, id, _)| (host, id)).with_context(unknown)
}

/// Returns the names that no other ready container serves. Each drained container is represented by its
/// Compose service, or else its first alias, or else its own name.
pub(super) fn names_without_replica(
    drained: &[Entry<'_>],
    others: &[Entry<'_>],
    registry: &Registry,
) -> BTreeSet<Name> {
    let is_eligible = |entry: &&Entry<'_>| !is_inactive(entry, registry);
    let ready = others
        .iter()
        .filter(is_eligible)
        .filter_map(|entry| entry.inside.as_ref())
        .filter(|container| container.condition.is_ready());
    let served: BTreeSet<Name> = ready.flat_map(|container| container.names().into_keys()).collect();
    let primary_names = drained.iter().filter(is_eligible).filter_map(|entry| {
        let inside = entry.inside.as_ref()?;
        let service = inside.service_name();
        let aliases = inside.networks.iter().flat_map(|network| &network.aliases);
        service.or_else(|| aliases.min().cloned()).or_else(|| inside.own_name())
    });
    primary_names.filter(|name| !served.contains(name)).collect()
}
