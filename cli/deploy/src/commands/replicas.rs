//! Finds the replicas that a name such as `shop` or `web.shop` selects, for the commands that only look at them.

use std::collections::BTreeMap;

use cli_common::output::{print_stderr, with_causes};
use cli_protocol::projects::{Container, requests};
use futures_util::future::join_all;
use overlay_api::{containers::Name, dns::known::project_of};

use crate::cluster::{Cluster, Host};

pub(super) struct Found<'a> {
    pub(super) replicas: Vec<(&'a Host, Container)>,
    /// The hosts whose containers are not known, each with the reason.
    pub(super) down: BTreeMap<String, String>,
}

/// Returns whether `name` is this service or its project.
pub(super) fn selects(name: &Name, project: &str, service: &str) -> bool {
    name.as_str() == project || name.as_str().eq_ignore_ascii_case(&format!("{service}.{project}"))
}

pub(super) async fn find<'a>(cluster: &'a Cluster, name: Option<&Name>) -> Found<'a> {
    let project: Option<Name> = name.and_then(|name| project_of(name.as_str()).parse().ok());
    let list =
        async |host: &'a Host| (host, host.request(requests::Containers { project: project.clone() }).await);

    let mut found = Found { replicas: Vec::new(), down: cluster.down.clone() };
    for (host, listed) in join_all(cluster.docker_hosts().map(list)).await {
        match listed {
            Ok(containers) => {
                found.replicas.extend(containers.into_iter().map(|container| (host, container)));
            }
            Err(error) => drop(found.down.insert(host.name().to_owned(), with_causes(&error))),
        }
    }

    found.replicas.retain(|(_, container)| {
        name.is_none_or(|name| selects(name, &container.project, &container.service))
    });
    found.replicas.sort_by(|(one_host, one), (other_host, other)| {
        (one_host.name(), &one.name).cmp(&(other_host.name(), &other.name))
    });
    found
}

impl Found<'_> {
    pub(super) fn warn_of_down_hosts(&self) {
        for (host, why) in &self.down {
            print_stderr(format_args!("{host} does not respond, so its replicas are not known: {why}"));
        }
    }
}

/// Returns the error text for a name that selects nothing.
pub(super) fn unknown(name: &Name) -> String {
    format!("{name} has no replica. Name a project (shop) or a service (web.shop) that `cli ps` lists")
}
