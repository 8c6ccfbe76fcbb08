//! Keeps container traffic from crossing the internet unencrypted, unless the operator has chosen that. This
//! module performs no I/O.

use cli_common::hosts::Host;
use cli_protocol::cluster::files;
use cli_ssh::finding::Finding;
use overlay_api::{protection::Protection, vpn::is_public};

use super::{
    change::NetworkOptions,
    layout::{Layout, Status},
    moves::Move,
    sites,
};

/// Returns the reason for encrypting a new network of these hosts by default, if there is one.
///
/// Only the address at which the others reach a host matters. A second, public interface carries no container
/// traffic.
pub(crate) fn default_reason(hosts: &[Host]) -> Option<String> {
    let host = hosts.iter().find(|host| has_public_address(host))?;
    Some(format!("{} has the public address {}", host.name, host.reached_at()))
}

fn has_public_address(host: &Host) -> bool {
    host.site.is_none() && is_public(host.reached_at())
}

/// Records the operator's choice in the roster. A choice counts only once a host has a public address.
pub(crate) fn record_choice(layout: &mut Layout, requested: Option<&NetworkOptions>) {
    let is_marked = layout.targets.iter().any(|target| target.machine.file(files::UNENCRYPTED).is_some());
    let earlier = layout.roster.choices.declines_encryption || layout.survey.roster.is_none() && is_marked;

    layout.roster.choices.declines_encryption = match requested.and_then(choice) {
        Some(true) => false,
        Some(false) => earlier || default_reason(&layout.roster.list()).is_some(),
        None => earlier,
    };
}

/// Returns whether the flags ask for encryption, if they decide that.
fn choice(options: &NetworkOptions) -> Option<bool> {
    // Directly routed packets cannot be encrypted, so that flag declines encryption too.
    options.encrypt.or((options.direct_routing == Some(true)).then_some(false))
}

/// Reports the hosts with a public address that would join an unencrypted network without a choice.
pub(crate) fn check(layout: &Layout) -> Vec<Finding> {
    if !lacks_choice(layout) || layout.status == Status::Stopped {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for (host, machine) in layout.machines() {
        let is_joining = !machine.runs("overlayd") && machine.facts.weft.file(files::OVERLAYD_ENV).is_empty();
        if is_joining && has_public_address(host) {
            let text = format!(
                "the others reach it at the public address {}, so container traffic could be read in \
                 transit. Add it with `cli cluster up` and either --encrypt or --no-encrypt, or accept that \
                 with --ignore address. To use a private network, write the host's private address into \
                 weft.hosts",
                host.reached_at()
            );
            findings.push(Finding::problem("address", &host.name, text));
        }
    }
    findings
}

/// Reports the hosts that would move from a private to a public address in an unencrypted network without a
/// choice.
pub(crate) fn check_moves(
    layout: &Layout,
    moves: &[Move],
    requested: Option<&NetworkOptions>,
) -> Vec<Finding> {
    if !lacks_choice(layout) || requested.and_then(choice).is_some() {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for Move { old, target, .. } in moves {
        if has_public_address(&target.host) && !has_public_address(old) {
            let text = format!(
                "its new address {} is public, so container traffic could be read in transit. Run the \
                 command again with either --encrypt or --no-encrypt",
                target.host.reached_at()
            );
            findings.push(Finding::problem("address", &old.name, text));
        }
    }
    findings
}

/// Returns whether the network is unencrypted although the operator has never declined encryption.
fn lacks_choice(layout: &Layout) -> bool {
    let is_unencrypted = match layout.planned_config() {
        Some(config) => !Protection::in_text(config).contains(&Protection::Encryption),
        None => layout.targets.iter().any(|target| !target.machine.tunnel_ports.is_encrypted),
    };
    is_unencrypted && !layout.roster.choices.declines_encryption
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

    let has_chosen = choice(&options).is_some() || layout.roster.choices.declines_encryption;
    if !has_chosen && reason_for_new_network(layout).is_some() {
        options.encrypt = Some(true);
    }
    options
}

/// Returns whether the default applies to this cluster, so that `--no-encrypt` can decline it.
pub(super) fn is_optional(layout: &Layout) -> bool {
    !layout.roster.has_sites() && reason_for_new_network(layout).is_some()
}

/// Returns the line of the plan that says whether a new network with a public address is encrypted.
pub(super) fn describe(layout: &Layout) -> Option<String> {
    let reason = reason_for_new_network(layout).filter(|_| !layout.roster.has_sites())?;
    Some(if layout.targets.iter().any(|target| target.machine.tunnel_ports.is_encrypted) {
        format!("  encrypt container traffic, because {reason} (decline with --no-encrypt)\n")
    } else {
        format!("  do not encrypt container traffic, as you have chosen, although {reason} (see --encrypt)\n")
    })
}
