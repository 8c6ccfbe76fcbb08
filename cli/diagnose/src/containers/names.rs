//! Reads the names of all containers and services by address, for [`cli flows`](crate::flows).

use anyhow::Result;
use cli_common::network::Network;
use overlay_api::dns::known::project_of;

use super::reach::{admitted_clients, label_name, label_owners, with_addresses};
use super::read_inventory;
use crate::flows::directory::{Names, Workload};

pub(crate) async fn read(network: &Network) -> Result<Names> {
    let mut names = Names::default();
    // The records of containers are v3 keys.
    if !network.with_timeout(network.store.apis()).await??.v3 {
        return Ok(names);
    }

    let inventory = read_inventory(network).await?;
    let containers = with_addresses(&inventory);
    let entries = inventory.entries();
    let private = entries.iter().flat_map(|entry| entry.container.addresses().map(move |ip| (ip, entry)));
    // For a shared address, the container with the label comes last, and so prevails.
    for (address, entry) in private.chain(label_owners(&containers)) {
        let compose = entry.container.compose.as_ref();
        let workload = Workload {
            name: entry.name().to_owned(),
            service: compose.map(|_| label_name(entry)),
            namespace: compose.map(|compose| compose.project.to_string()),
            admitted: admitted_clients(entry),
        };
        names.workloads.insert((entry.host.subnet, address), workload);
    }

    for (name, service) in inventory.registry.assigned() {
        let namespace = Some(project_of(name.as_str()).to_owned());
        let workload = Workload { name: name.to_string(), namespace, ..Workload::default() };
        names.services.extend(service.addresses.iter().map(|address| (*address, workload.clone())));
    }
    Ok(names)
}
