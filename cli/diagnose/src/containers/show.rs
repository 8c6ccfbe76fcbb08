//! Formats the output of `cli containers`: the container inventory and its findings, as a table or as JSON.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::IpAddr;

use cli_common::{
    output::{print_json, text_table},
    section::english_list,
};
use overlay_api::containers::{Health, Name, Runtime, Text};
use overlay_types::Subnet;
use serde::Serialize;

use super::{
    findings::Findings,
    inventory::{Entry, Host, Inventory},
};
use crate::problem;

pub(super) fn print_text(out: &mut dyn Write, inventory: &Inventory) -> io::Result<()> {
    let entries = inventory.entries();
    if !entries.is_empty() {
        let heading = ["HOST", "CONTAINER", "ADDRESSES", "NAMES"].map(str::to_owned);
        let rows: Vec<_> = std::iter::once(heading).chain(entries.iter().map(row)).collect();
        text_table(&rows).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    }
    let down = inventory.services_down();
    if !down.is_empty() {
        writeln!(out, "names without an address, which `cli containers --forget NAME` removes permanently:")?;
    }
    for (service, hosts) in down {
        let has_address = inventory.registry.get(service.as_str()).is_some();
        let note = if has_address { "; its service address remains until `cli service remove`" } else { "" };
        writeln!(out, "  {service} has run on {}{note}", english_list(hosts))?;
    }
    if inventory.hosts.is_empty() {
        return writeln!(out, "no containers: no host has a lease under this --prefix");
    }
    Findings::from_inventory(inventory).print(out)
}

fn row(entry: &Entry<'_>) -> [String; 4] {
    let health = match entry.container.condition.health {
        _ if entry.host.is_drained() || entry.host.drain.containers.contains(&entry.container.id) => {
            " (drained)"
        }
        _ if entry.container.condition.is_withdrawn => " (stopping)",
        Health::Starting => " (starting)",
        Health::Unhealthy => " (unhealthy)",
        Health::Healthy | Health::Unchecked => "",
    };
    let addresses: Vec<String> = entry.addresses().iter().map(ToString::to_string).collect();
    let networks: Vec<&str> = entry.container.networks.iter().map(|network| network.name.as_str()).collect();
    let (addresses, names) = match entry.inside {
        Some(_) => (addresses.join(" "), entry.names().join(" ")),
        None if networks.is_empty() => ("-".to_owned(), "(no network of its own)".to_owned()),
        None => ("-".to_owned(), format!("(outside the overlay, in the network {})", networks.join(", "))),
    };
    [entry.host.name.clone(), format!("{}{health}", entry.name()), addresses, names]
}

#[derive(Serialize)]
struct InventoryJson<'a> {
    containers: Vec<ContainerJson<'a>>,
    hosts: Vec<HostJson<'a>>,
    services_without_address: Vec<ServiceJson<'a>>,
    problems: problem::Problems,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct ServiceJson<'a> {
    name: &'a Name,
    hosts: &'a BTreeSet<String>,
}

#[derive(Serialize)]
struct ContainerJson<'a> {
    host: &'a str,
    id: &'a Text,
    name: Option<&'a Text>,
    runtime: Runtime,
    health: Health,
    withdrawn: bool,
    project: Option<&'a Text>,
    service: Option<&'a Text>,
    networks: Vec<&'a Text>,
    in_overlay: bool,
    names: Vec<String>,
    addresses: Vec<IpAddr>,
    outside_addresses: Vec<IpAddr>,
}

#[derive(Serialize)]
struct HostJson<'a> {
    name: &'a str,
    address: IpAddr,
    subnet: Subnet,
    list: &'static str,
}

pub(super) fn json(out: &mut dyn Write, inventory: &Inventory) -> io::Result<()> {
    let Findings { problems, notes, .. } = Findings::from_inventory(inventory);
    let containers = inventory.entries().iter().map(container_json).collect();
    let hosts = inventory.hosts.iter().map(host_json).collect();
    let services_without_address =
        inventory.services_down().into_iter().map(|(name, hosts)| ServiceJson { name, hosts }).collect();
    print_json(out, &InventoryJson { containers, hosts, services_without_address, problems, notes })
}

fn container_json<'a>(entry: &Entry<'a>) -> ContainerJson<'a> {
    let container = entry.container;
    let addresses = entry.addresses();
    ContainerJson {
        host: &entry.host.name,
        id: &container.id,
        name: container.name.as_ref(),
        runtime: container.runtime,
        health: container.condition.published_health(),
        withdrawn: container.condition.is_withdrawn,
        project: container.compose.as_ref().map(|compose| &compose.project),
        service: container.compose.as_ref().map(|compose| &compose.service),
        networks: container.networks.iter().map(|network| &network.name).collect(),
        in_overlay: entry.inside.is_some(),
        names: entry.names(),
        outside_addresses: container.addresses().filter(|address| !addresses.contains(address)).collect(),
        addresses,
    }
}

fn host_json(host: &Host) -> HostJson<'_> {
    let list = match host.list() {
        Some(list) if list.unreachable.is_empty() && list.left_out == 0 => "complete",
        Some(_) => "incomplete",
        None => "missing",
    };
    HostJson { name: &host.name, address: host.address, subnet: host.subnet, list }
}
