//! Implements [`cli reach`](crate::reach) for containers: looks up both endpoints in the inventory, and
//! queries their hosts through the store.

use std::{
    collections::{
        BTreeMap, BTreeSet,
        btree_map::Entry::{Occupied, Vacant},
    },
    net::IpAddr,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_common::{connect::StoreArgs, network::Network, section::english_list};
use overlay_api::{
    containers::{ALLOW, INTERNAL, Label, List, allow::is_valid},
    wire::mesh::reach::{Port, ReachQuery, ReachRequest},
};
use overlay_types::Subnet;

use super::{
    inventory::{Entry, Host, Inventory},
    read_inventory,
};
use crate::{
    ping_mesh::query::StoreHosts,
    reach::source::{self, Connection, Endpoint, ReachSource, Replies},
};

/// The container inventory, with the store connection through which the hosts are queried.
pub(crate) struct Containers {
    network: Network,
    inventory: Inventory,
}

/// Connects to the store and reads the inventory. Returns `None` after printing a usage error.
pub(crate) async fn open(args: &StoreArgs, prefix: Option<&str>) -> Result<Option<Containers>> {
    let Some(network) = Network::open(args, prefix).await? else { return Ok(None) };
    Ok(Some(Containers { inventory: read_inventory(&network).await?, network }))
}

/// The result of resolving a name or an address for a client.
struct Destination {
    /// The addresses at which the client's connections arrive.
    servers: Vec<IpAddr>,
    /// The service addresses through which they get there, if any.
    service_addresses: Vec<IpAddr>,
}

impl Destination {
    fn describe(&self) -> String {
        let [service, servers] = [&self.service_addresses, &self.servers].map(|addresses| {
            let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            (!texts.is_empty()).then(|| english_list(texts.iter().map(String::as_str)))
        });
        match (service, servers) {
            (None, None) => "a service that currently has no address".to_owned(),
            (None, Some(servers)) => servers,
            (Some(service), None) => {
                format!("the service at {service}, which refuses connections because no replica is available")
            }
            (Some(service), Some(servers)) => format!("the service at {service}, which leads to {servers}"),
        }
    }
}

/// Returns the name by which a `weft.allow` label refers to a container: `service.project` for a Compose
/// service, or else the container's name.
pub(super) fn label_name(entry: &Entry<'_>) -> String {
    entry
        .container
        .compose
        .as_ref()
        .map_or_else(|| entry.name().to_owned(), |compose| format!("{}.{}", compose.service, compose.project))
}

/// Returns the entries of the `weft.allow` label of `server`, or else its project. Unparsable entries are
/// dropped, because they allow no client.
pub(super) fn admitted_clients(server: &Entry<'_>) -> Vec<String> {
    let project = server.container.compose.as_ref().map(|compose| compose.project.as_str());
    let current_label = server.container.allow.as_ref().map(Label::as_str).or(project).unwrap_or_default();
    let entries = current_label.split(',').map(|entry| entry.trim().to_owned());
    entries.filter(|entry| !entry.is_empty() && is_valid(&entry.clone().into())).collect()
}

/// Returns the `weft.allow` label of `server`, extended by the `added` entry.
fn extended_label(server: &Entry<'_>, added: String) -> String {
    format!("{ALLOW}=\"{}\"", [admitted_clients(server), vec![added]].concat().join(", "))
}

/// Maps each address to the container whose label should be changed. If several containers share an address,
/// this prefers one that already has a label, and a pod's member over podman's infra container.
pub(super) fn label_owners<'a, 'b>(
    containers: &'a [(Entry<'b>, Vec<IpAddr>)],
) -> BTreeMap<IpAddr, &'a Entry<'b>> {
    let mut containers = Vec::from_iter(containers);
    containers.sort_by_key(|(entry, _)| {
        (entry.container.allow.is_some(), !entry.name().ends_with("-infra"), entry.inside.is_some())
    });
    containers
        .into_iter()
        .flat_map(|(entry, addresses)| addresses.iter().map(move |address| (*address, entry)))
        .collect()
}

/// Returns the containers in the overlay with their addresses, including those that share another
/// container's network namespace.
pub(super) fn with_addresses(inventory: &Inventory) -> Vec<(Entry<'_>, Vec<IpAddr>)> {
    let entries = inventory.entries();
    let own_addresses: BTreeMap<_, _> =
        entries.iter().map(|entry| ((entry.host.subnet, &entry.container.id), entry.addresses())).collect();
    let guests = inventory.hosts.iter().flat_map(|host| {
        let guests = host.list().into_iter().flat_map(List::guests);
        guests.map(|(owner, guest)| ((host.subnet, &guest.id), (host.subnet, &owner.id)))
    });
    let owners: BTreeMap<_, _> = guests.collect();
    let with_addresses = entries.into_iter().filter_map(|entry| {
        let key = (entry.host.subnet, &entry.container.id);
        let addresses =
            own_addresses.get(owners.get(&key).unwrap_or(&key)).filter(|addresses| !addresses.is_empty())?;
        Some((entry, addresses.clone()))
    });
    with_addresses.collect()
}

impl Containers {
    fn endpoint(&self, address: IpAddr, holder: Option<&Entry<'_>>) -> Endpoint {
        let owns_address = |host: &&Host| {
            host.lease.ipv6().into_iter().chain([host.subnet]).any(|subnet| subnet.contains(address))
        };
        let host = self.inventory.hosts.iter().find(owns_address);
        let name = holder.map_or_else(|| address.to_string(), |entry| entry.name().to_owned());
        Endpoint {
            name,
            address,
            host: host.map(|host| host.name.clone()),
            subnet: host.map(|host| host.subnet),
        }
    }

    /// Returns the connection from an address that no known container has, as in a cluster without DNS.
    fn between_addresses(&self, client: IpAddr, to: &str, port: Port) -> Result<(String, Vec<Connection>)> {
        let from = self.endpoint(client, None);
        ensure!(from.subnet.is_some(), "{client} is in no host's subnet: give the address of a container");
        let server: IpAddr = to.parse().ok().with_context(|| {
            format!("no known container has the address {client}, so it cannot resolve {to}: give an address")
        })?;
        ensure!(
            client.is_ipv4() == server.is_ipv4(),
            "{client} and {server} are in different address families"
        );

        let fix =
            format!("run overlayd with -dns on the host of {client}, so that a {ALLOW} label can name it");
        let connection =
            Connection { from, to: self.endpoint(server, None), port, fixes: [fix.clone(), fix] };
        Ok((format!("no known container has the address {client}"), vec![connection]))
    }

    /// Resolves `name` on the client's host, as its DNS server and its load balancer would.
    async fn resolve(&self, client: &Entry<'_>, client_address: IpAddr, name: &str) -> Result<Destination> {
        let Ok(address) = name.parse() else { return self.ask_host(client, client_address, name).await };
        // An address outside the hosts' subnets may be a service's. If the host does not reply, the verdict
        // says so.
        if self.endpoint(address, None).subnet.is_none()
            && let Ok(destination) = self.ask_host(client, client_address, name).await
        {
            return Ok(destination);
        }
        Ok(Destination { servers: vec![address], service_addresses: Vec::new() })
    }

    async fn ask_host(&self, client: &Entry<'_>, client_address: IpAddr, name: &str) -> Result<Destination> {
        let host = client.host.subnet;
        let query = ReachQuery::Resolve { client: client_address, name: name.to_owned() };
        let reply = self.query(&ReachRequest::new(vec![host], query), &[host].into()).await?.remove(&host);
        let reply =
            reply.transpose().map_err(|why| anyhow!("{} cannot resolve {name}: {why}", client.host.name))?;
        let destination = reply.and_then(|reply| {
            Some(Destination { servers: reply.addresses?, service_addresses: reply.service_addresses })
        });
        destination.with_context(|| {
            format!(
                "for {}, {name} does not resolve to a container; `cli containers` lists the names. \
                Labels never restrict traffic to external addresses",
                client.name()
            )
        })
    }
}

impl ReachSource for Containers {
    async fn connections(&self, from: &str, to: &str, port: Port) -> Result<(String, Vec<Connection>)> {
        let is_client = |(entry, _): &&(Entry<'_>, _)| {
            let names = entry.inside.as_ref().unwrap_or(entry.container).names().into_keys();
            let identifiers = names
                .map(|name| name.to_string())
                .chain([entry.name().to_owned(), entry.container.id.to_string()]);
            identifiers
                .chain(entry.addresses().iter().map(IpAddr::to_string))
                .any(|identifier| identifier.eq_ignore_ascii_case(from))
        };
        let containers = with_addresses(&self.inventory);
        let holders = label_owners(&containers);
        let mut resolutions = BTreeSet::new();
        let mut connections = Vec::new();
        let mut resolved = BTreeMap::new();
        for (client, addresses) in containers.iter().filter(is_client) {
            // A host resolves a name identically for all replicas of a service, so one query is enough.
            let destination = match resolved.entry((client.host.subnet, label_name(client))) {
                Occupied(known) => known.into_mut(),
                Vacant(new) => new.insert(self.resolve(client, addresses[0], to).await?),
            };
            resolutions.insert(format!("for {}, {to} is {}", label_name(client), destination.describe()));
            for &server in &destination.servers {
                let Some(&address) = addresses.iter().find(|address| address.is_ipv4() == server.is_ipv4())
                else {
                    continue;
                };
                let holder = holders.get(&server).copied();
                let fix = holder.map(|entry| {
                    format!(
                        "recreate {} with the label {}",
                        label_name(entry),
                        extended_label(entry, format!("{}:{port}", label_name(client)))
                    )
                });
                let egress_fix = format!(
                    "give the server a {ALLOW} label that lists {}, or remove the client's label {INTERNAL}",
                    label_name(client)
                );
                connections.push(Connection {
                    from: self.endpoint(address, Some(client)),
                    to: self.endpoint(server, holder),
                    port,
                    fixes: [fix.unwrap_or_default(), egress_fix],
                });
            }
        }
        if resolutions.is_empty()
            && let Ok(client) = from.parse()
        {
            return self.between_addresses(client, to, port);
        }
        ensure!(
            !resolutions.is_empty(),
            "no container in the overlay is called {from}; `cli containers` lists them"
        );
        Ok((Vec::from_iter(resolutions).join("; "), connections))
    }

    async fn query(&self, request: &ReachRequest, hosts: &BTreeSet<Subnet>) -> Result<Replies> {
        let Network { keys, prefix, report_timeout, .. } = &self.network;
        let running = self
            .inventory
            .hosts
            .iter()
            .filter(|host| host.published.is_some())
            .map(|host| host.subnet)
            .collect();
        let store = StoreHosts { keys, prefix, running, report_timeout: *report_timeout };
        let fetched = store.exchange(serde_json::to_string(request)?, Duration::ZERO, hosts).await;
        Ok(source::parse_replies(
            hosts,
            fetched
                .with_context(|| format!("cannot query the hosts through the keys under {prefix}/mesh"))?,
        ))
    }
}
