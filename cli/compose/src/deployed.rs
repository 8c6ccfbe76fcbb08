//! Generates the override file for `cli deploy`, which always isolates a project, and finds by itself the
//! networks that must stay local. This module performs no I/O.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::Value;

use super::Options;
use super::convert::{self, NothingJoins};
use super::view::{Attachment, Project, Service};

/// The key with which a network asks to stay local to each host.
const LOCAL_KEY: &str = "x-local";

/// Returns the override file for the output of `compose config`, unless the project needs none, and notes for
/// the user. `special_networks` are the hosts' Docker networks that are internal or not bridges.
pub fn isolate(
    document: &Value,
    special_networks: &BTreeSet<String>,
) -> Result<(Option<String>, Vec<String>)> {
    let project = Project::read(document)?;
    let used: BTreeSet<&str> = project.services.values().flat_map(Service::network_keys).collect();
    let local = used.into_iter().filter(|key| must_stay_local(&project, key, special_networks));
    let options = Options {
        isolate: true,
        is_deployed: true,
        local: local.map(str::to_owned).collect(),
        ..Options::default()
    };

    match convert::render(&project, &options) {
        Ok((text, notes)) => Ok((Some(text), notes)),
        Err(error) => Ok((None, error.downcast::<NothingJoins>()?.0)),
    }
}

fn must_stay_local(project: &Project, key: &str, special_networks: &BTreeSet<String>) -> bool {
    let network = project.network(key);
    let is_special = network.is_on("external")
        && network.value("name").is_some_and(|name| special_networks.contains(&name));
    let has_own_options = convert::essential_option(&network).is_some();

    let mut attachments = project.services.values().filter_map(|service| service.networks.get(key));
    network.is_on(LOCAL_KEY) || is_special || has_own_options || attachments.any(Attachment::has_fixed_ip)
}
