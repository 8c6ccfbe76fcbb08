//! Finds the services that a `weft.allow` label shuts out, although they share a network with its service.
//! This module performs no I/O.
//!
//! The label that isolation generates admits all of those. The proxy of `cli ingress` needs no check, because
//! [`super::domains`] adds it to the label.

use std::collections::BTreeSet;

use cli_common::section::english_list;
use overlay_api::containers::{
    ALLOW, NETWORKS,
    allow::{self, ClientSelector},
};

use super::view::{Project, Service};

/// The services in one network namespace. They have one address, so their labels and identities add up.
struct Namespace<'a> {
    project: &'a str,
    members: Vec<(&'a String, &'a Service)>,
}

/// Returns a warning about the label of the service `name`, if that needs one.
pub(super) fn note(project: &str, view: &Project, name: &str) -> Option<String> {
    let label = view.services[name].labels.get(ALLOW)?;
    if let Err(why) = allow::parse(&label.clone().into()) {
        return Some(format!("the label {ALLOW} of {name} admits no client, because it is invalid: {why}"));
    }

    let server = Namespace::of(project, view, name);
    let is_shut_out = |other: &&String| {
        let client = Namespace::of(project, view, other);
        view.namespace_owner(other) != view.namespace_owner(name)
            && !client.networks().is_disjoint(&server.networks())
            && !server.admits(&client)
    };
    let shut_out: Vec<&String> = view.services.keys().filter(is_shut_out).collect();

    let first = shut_out.first()?;
    Some(format!(
        "{} cannot connect to {name}, because its label {ALLOW} replaces the default. Unless you want that, \
         add {project} or {first}.{project} to the label",
        english_list(&shut_out)
    ))
}

impl<'a> Namespace<'a> {
    fn of(project: &'a str, view: &'a Project, name: &str) -> Self {
        let owner = view.namespace_owner(name);
        let members = view.services.iter().filter(|(other, _)| view.namespace_owner(other) == owner);
        Self { project, members: members.collect() }
    }

    fn labels(&self, key: &str) -> impl Iterator<Item = &'a String> {
        self.members.iter().filter_map(move |(_, service)| service.labels.get(key))
    }

    fn full_name(&self, network: &str) -> String {
        if network.starts_with('_') { format!("{}{network}", self.project) } else { network.to_owned() }
    }

    fn networks(&self) -> BTreeSet<String> {
        let lists =
            self.labels(NETWORKS).filter_map(|label| allow::parse_networks(&label.clone().into()).ok());
        lists.flatten().map(|network| self.full_name(network.as_str())).collect()
    }

    /// Returns whether a name in a label means at least one replica in this namespace.
    fn has_name(&self, name: &str) -> bool {
        let project = self.project;
        let without_number = name.trim_matches(|letter: char| letter.is_ascii_digit());

        name == project
            || self.members.iter().any(|(service, settings)| {
                let service = service.to_ascii_lowercase();
                let replicas = [format!(".{service}.{project}"), format!("{project}-{service}-")];
                name == format!("{service}.{project}")
                    || replicas.iter().any(|replica| replica == without_number)
                    || settings.container_name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name))
            })
    }

    /// Returns whether the client may connect to at least one port.
    fn admits(&self, client: &Self) -> bool {
        let lists = self.labels(ALLOW).filter_map(|label| allow::parse(&label.clone().into()).ok());
        lists.flatten().any(|(selector, _)| match selector {
            ClientSelector::Everybody => true,
            ClientSelector::Hosts => false,
            ClientSelector::Named(name) => client.has_name(name.as_str()),
            ClientSelector::Project(name) => name == client.project,
            ClientSelector::Network(name) => client.networks().contains(&self.full_name(name.as_str())),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_neighbours_that_no_entry_admits_are_named() {
        for (label, expected) in [
            ("shop", ""),
            ("*:5432", ""),
            ("@_back", ""),
            ("@shop_back", ""),
            ("web.shop:5432, shop-job-1", ""),
            ("vpn.shop, cron", ""),
            ("web.shop", "job cannot connect to db"),
            ("web, job, hosts, traefik.edge, @_front", "job, vpn and web cannot connect to db"),
            ("", "job, vpn and web cannot connect to db"),
            ("shop web", "the label weft.allow of db admits no client"),
        ] {
            let document = json!({"services": {
                "db": {"labels": {NETWORKS: "_back", ALLOW: label}},
                "exporter": {"network_mode": "service:db"},
                "job": {"labels": {NETWORKS: "_back"}, "container_name": "cron"},
                "vpn": {"labels": {NETWORKS: "_back"}},
                "web": {"network_mode": "service:vpn"},
                "far": {"labels": {NETWORKS: "_front"}},
            }});
            let said = note("shop", &Project::read(&document).unwrap(), "db").unwrap_or_default();
            assert_eq!(said.split(", because").next(), Some(expected), "{label}");
        }
    }
}
