//! Describes what happens to a host that leaves the cluster. This module performs no I/O.

use std::fmt::Write as _;

use cli_common::hosts::Entry;
use cli_protocol::cluster::wire::Docker;
use overlay_api::domains::INGRESS;

use super::{adoption::record, dns, docker, layout::Layout, target::Target};

/// Returns the state of a departing host's Docker if it is running, and so must be restarted.
fn running_docker(target: &Target) -> Option<&Docker> {
    target.machine.facts.docker.as_ref().filter(|docker| docker.is_running)
}

/// Whether containers are stopped when this host leaves.
pub(crate) fn has_containers(target: &Target) -> bool {
    running_docker(target).is_some_and(|docker| !docker.containers.is_empty())
        || !target.machine.facts.dns.podman_containers.is_empty()
}

/// Describes the changes to the firewall and container runtimes of a departing host. `is_final` says whether
/// it is removed or purged.
pub(crate) fn describe(name: &str, target: &Target, is_final: bool) -> String {
    let facts = &target.machine.facts;
    let mut text = String::new();

    // Labels are enforced only on hosts that serve DNS.
    if facts.dns.is_served {
        let _ = writeln!(
            text,
            "  {name}: stop isolating its containers. Those with weft.allow or weft.internal stay stopped, \
             and --isolate no longer protects the others"
        );
    }
    if facts.firewall.is_some() {
        let _ = writeln!(text, "  {name}: close the ports that --open-ports has opened");
    }

    let is_proxy = |name: &str| name.starts_with(&format!("{INGRESS}-proxy-"));
    let mut containers = running_docker(target).into_iter().flat_map(|docker| &docker.containers);
    if facts.is_entry_host && is_final {
        let _ = writeln!(
            text,
            "  {name}: stop serving all domains, remove Caddy, and delete its certificates and its copy of \
             the entry hosts' key. Take it out of DNS first"
        );
    } else if containers.any(|container| is_proxy(&container.name)) {
        let _ = writeln!(
            text,
            "  {name}: stop serving all domains, and keep Caddy and the entry hosts' key. To remove both, \
             first run `cli ingress up` with the other entry hosts, or `cli undeploy {INGRESS}`"
        );
    }
    if let Some(docker) = running_docker(target) {
        text += &docker::describe_teardown(name, docker);
    }
    text + &dns::describe_teardown(name, &target.machine)
}

/// Describes the removal of one host.
pub(super) fn describe_removal(layout: &Layout, entry: &Entry) -> String {
    let name = &entry.host.name;
    let reached = layout.departures.iter().find(|target| target.id == entry.id);
    let is_address_reused =
        layout.roster.hosts.iter().any(|other| other.host.reached_at() == entry.host.reached_at());

    let revokes = if layout.roster.hosts.is_empty() {
        ""
    } else if !layout.roster.can_revoke(entry) {
        ", although not all of its certificates are known"
    } else {
        ", and revoke its certificates"
    };

    let mut text = match reached {
        Some(_) => format!(
            "  {name}: remove it from the cluster{revokes}. Its services stop, and its files are moved \
             aside\n"
        ),
        None if is_address_reused => {
            format!("  {name}: remove its earlier installation from the cluster{revokes}\n")
        }
        None => format!(
            "  {name}: remove it from the cluster{revokes}. It can never rejoin as a member, even if it \
             comes back\n"
        ),
    };
    if let Some(target) = reached {
        let _ = writeln!(
            text,
            "  {name}: delete any credentials of volume backups, and the secrets of the projects that have \
             no containers there"
        );
        if let Some(path) = record::ca_key(&target.machine) {
            let _ = writeln!(text, "  {name}: delete any copy of the CA's key in {path}");
        }
        text += &describe(name, target, true);
    }
    text
}
