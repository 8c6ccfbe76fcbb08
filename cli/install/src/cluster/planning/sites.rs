//! Plans what hosts behind NAT need from the rest of the cluster, and describes that. This module performs no
//! I/O.

use cli_common::hosts::Host;
use cli_ssh::finding::Finding;
use overlay_api::config::network::{BackendConfig, NetworkConfig};

use super::{
    change::NetworkOptions,
    layout::{Layout, Status},
};

fn stored_backend(layout: &Layout) -> Option<BackendConfig> {
    Some(NetworkConfig::parse(layout.store.network.as_deref()?).ok()?.backend)
}

/// Adds encryption and keepalives to the `requested` options, if hosts behind NAT lack them. Only WireGuard
/// learns the address and the port that a router gives such a host.
pub(super) fn implied_options(layout: &Layout, requested: &NetworkOptions) -> NetworkOptions {
    let has_both =
        matches!(stored_backend(layout), Some(BackendConfig::WireGuard(config)) if config.keepalive_s > 0);
    if has_both || !layout.roster.has_sites() {
        return requested.clone();
    }
    NetworkOptions { encrypt: Some(true), needs_keepalives: true, ..requested.clone() }
}

/// Checks that the cluster can have hosts behind NAT. `requested` is `None` if the command cannot change the
/// network.
pub(crate) fn check(layout: &Layout, requested: Option<&NetworkOptions>) -> Vec<Finding> {
    let hosts = layout.roster.list();
    let Some(Host { name, .. }) = hosts.iter().find(|host| host.site.is_some()) else { return Vec::new() };
    let mut findings = Vec::new();
    if layout.status == Status::Missing && hosts.iter().all(|host| host.site.is_some()) {
        let text = "all hosts are behind NAT: add one that the others can reach, for the store";
        findings.push(Finding::fatal("address", "all hosts", text));
    }
    if requested.is_some_and(|options| options.encrypt == Some(false)) {
        findings.push(Finding::fatal(
            "network",
            name,
            "it is behind NAT, which needs encryption: leave out --no-encrypt",
        ));
    }

    let Some(joining) = layout.targets.iter().find(|target| target.machine.site.is_some()) else {
        return findings;
    };
    if layout.departing.is_some() && stored_backend(layout).is_some_and(|backend| !backend.is_encrypted()) {
        let text = "it is behind NAT, which needs encryption: add it with `cli cluster up`";
        findings.push(Finding::fatal("network", &joining.host.name, text));
    }
    findings
}

/// Returns the lines of the plan that say what follows from NAT, if a host joins.
pub(super) fn describe(layout: &Layout) -> String {
    let hosts = layout.roster.list();
    let mut sites = hosts.iter().filter_map(|host| host.site.as_ref());
    let Some(first_site) = sites.next() else { return String::new() };
    if layout.targets.iter().all(|target| target.machine.runs("overlayd")) {
        return String::new();
    }

    let names = |is_chosen: fn(&&Host) -> bool| -> Vec<&str> {
        hosts.iter().filter(is_chosen).map(|host| host.name.as_str()).collect()
    };
    let mut lines =
        vec!["  encrypt container traffic and send keepalives, which hosts behind NAT need\n".to_owned()];
    if let [only] = names(|host| host.is_store)[..] {
        lines.push(format!("  {only}: run the only store member, because hosts behind NAT get none\n"));
    }
    if sites.any(|site| site != first_site) {
        let relays = names(|host| host.site.is_none()).join(" or ");
        lines.push(format!("  relay the traffic between the sites through {relays}, which can read it\n"));
    }
    lines.concat()
}
