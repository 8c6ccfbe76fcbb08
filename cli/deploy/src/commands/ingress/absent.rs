//! Finds the domains whose services have no container, as after the loss of a host. `cli ingress up` must not
//! fail for them, because `cli deploy` needs an entry host before it can bring them back.

use std::collections::BTreeSet;

use cli_protocol::projects::requests;
use overlay_api::{containers::Name, domains::Routes};

use crate::{cluster::all, session::Session};

/// Returns the routes that can work now, and prints a note for each of the others.
pub(super) async fn routes_to_check(session: &Session<'_>) -> Routes {
    let mut routes = session.registry.routes();
    if !session.cluster.has_all_hosts() {
        return routes;
    }

    let lists =
        session.cluster.docker_hosts().map(|host| host.request(requests::Containers { project: None }));
    let Ok(lists) = all(lists).await else { return routes };
    let names =
        lists.iter().flatten().map(|container| format!("{}.{}", container.service, container.project));
    let present: BTreeSet<Name> = names.filter_map(|name| name.parse().ok()).collect();

    let is_absent = |service: &Name| !present.contains(service) && !session.is_meant_to_be_down(service);
    let mut notes = Vec::new();
    routes.retain(|domain, targets| {
        if targets.is_empty() || !targets.iter().all(|target| is_absent(&target.service)) {
            return true;
        }
        let service = &targets[0].service;
        notes.push(format!("{domain} is not checked, because {service} has no replica until you deploy it"));
        false
    });
    session.print_notes(&notes);
    routes
}
