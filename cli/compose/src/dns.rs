//! Decides how a service's DNS queries reach overlayd instead of Docker's embedded server, which would answer
//! with any project's container on its host. This module performs no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_api::containers::Name;
use overlay_api::dns::ZONE;

use super::view::{Project, Service, Spelling};

/// Returns whether overlayd can forward queries to the servers in the service's `dns` setting. It cannot
/// reach the container's loopback interface.
pub(super) fn can_forward(service: &Service) -> bool {
    let mut servers = service.dns.iter().filter_map(|server| server.parse::<IpAddr>().ok());
    servers.all(|server| !server.is_loopback() || server == IpAddr::from([127, 0, 0, 11]))
}

/// Returns the `external_links` that make Docker forward queries for the project's names. Docker resolves the
/// alias of a link only to the link's target, and this target does not exist.
pub(super) fn links(project: &Project, client: &Service) -> Vec<String> {
    let mut names = BTreeSet::new();
    for (key, service) in project.services.iter().filter(|entry| !entry.1.network_keys().is_empty()) {
        let aliases =
            service.networks.values().flat_map(|attachment| &attachment.aliases).filter_map(Spelling::text);
        let own = service.container_name.iter().chain(&service.hostname);
        let all = own.chain([key]).map(String::as_str).chain(aliases);
        // This omits names with variables, which could make a link empty or a duplicate.
        for name in all.filter(|name| name.parse::<Name>().is_ok()) {
            names.extend([name.to_owned(), name.to_ascii_lowercase()]);
        }
    }

    // The client's own links keep their aliases.
    for link in client.links.iter().chain(&client.external_links) {
        names.remove(link.rsplit(':').next().unwrap_or(link));
    }
    names.iter().map(|name| format!("{ZONE}:{name}")).collect()
}
