//! Decides whether a new network is encrypted although no flag asks for that. This module performs no I/O.

use cli_common::hosts::Host;
use cli_protocol::cluster::files;
use overlay_api::vpn::is_public;

use super::{
    change::NetworkOptions,
    layout::{Layout, Status},
    sites,
};

/// Returns the reason for encrypting a new network of these hosts by default, if there is one.
///
/// Only the address at which the others reach a host matters. A second, public interface carries no container
/// traffic.
pub(crate) fn default_reason(hosts: &[Host]) -> Option<String> {
    let host = hosts.iter().find(|host| host.site.is_none() && is_public(host.reached_at()))?;
    Some(format!("{} has the public address {}", host.name, host.reached_at()))
}

/// Returns the [`default_reason`], if the cluster has never had a network.
fn reason_for_new_network(layout: &Layout) -> Option<String> {
    // The hosts keep their config even if the store is down, or has been restored without one.
    let has_used_network = layout.targets.iter().any(|target| {
        [files::CONFIG_IN_USE, files::SUBNET_ENV].iter().any(|path| target.machine.file(path).is_some())
    });
    if has_used_network || layout.store.network.is_some() || layout.status == Status::Stopped {
        return None;
    }
    default_reason(&layout.roster.list())
}

/// Adds the options that follow from the hosts' addresses to the `requested` ones.
pub(crate) fn implied_options(layout: &Layout, requested: &NetworkOptions) -> NetworkOptions {
    let mut options = sites::implied_options(layout, requested);

    // Directly routed packets cannot be encrypted, so that flag declines the default too.
    let has_chosen = options.encrypt.is_some() || options.direct_routing == Some(true);
    if !has_chosen && reason_for_new_network(layout).is_some() {
        options.encrypt = Some(true);
    }
    options
}

/// Returns whether the default applies to this cluster, so that `--no-encrypt` can decline it.
pub(super) fn is_optional(layout: &Layout) -> bool {
    !layout.roster.has_sites() && reason_for_new_network(layout).is_some()
}

/// Returns the line of the plan that says why a new network is encrypted, if a public address is the reason.
pub(super) fn describe(layout: &Layout) -> Option<String> {
    let is_encrypted = layout.targets.iter().any(|target| target.machine.tunnel_ports.is_encrypted);
    if !is_encrypted || layout.roster.has_sites() {
        return None;
    }

    let reason = reason_for_new_network(layout)?;
    Some(format!("  encrypt container traffic, because {reason} (decline with --no-encrypt)\n"))
}
