//! Computes the environment files with which the packaged units continue an adopted host's daemons.

use cli_common::{hosts::Host, output::shell_word};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore, KUBECONFIG, flags},
    files,
    store_wire::{Enforcement, Member, StoreState},
};
use weft_common::flags::parse_bool;

use super::{Candidate, identify};

/// Returns `store.env`.
pub(super) fn of_member(host: &Host, candidate: &Candidate, daemon: &Daemon, store: &StoreState) -> String {
    let entry = |member: &Member| format!("{}={}", member.name, member.peer_urls.concat());
    let mut members: Vec<String> = store.members.iter().map(entry).collect();
    members.sort();

    let mut chosen = vec![
        ("initial-advertise-peer-urls", files::peer_url(host.reached_at())),
        ("initial-cluster", members.join(",")),
        // A member that has lost its data must not bootstrap a second store.
        ("initial-cluster-state", "existing".to_owned()),
    ];

    // A member of 0.8.0 may admit all clients without this flag, because of its data directory.
    let member = identify::member(host, store);
    if member.is_some_and(|member| member.ignores_client_ca) {
        chosen.push(("allow-clients-without-cert", "true".to_owned()));
    }

    // The packaged unit requires certificates.
    if member.is_some_and(|member| member.enforces == Enforcement::Nothing) {
        chosen.push(("client-cert-auth", "false".to_owned()));
    } else if daemon.flag("client-cert-auth").is_some_and(|value| value != "true") {
        chosen.push(("client-cert-auth", "true".to_owned()));
    }
    render(candidate, daemon, chosen)
}

/// Returns `overlayd.env`.
pub(super) fn of_overlayd(
    host: &Host,
    candidate: &Candidate,
    daemon: &Daemon,
    all: &[Host],
    store: &ExistingStore,
) -> String {
    let mut chosen = vec![("etcd-endpoints", files::endpoints(all))];

    // The packaged unit masquerades by default.
    if daemon.flag("ip-masq").is_none() {
        chosen.push(("ip-masq", "false".to_owned()));
    }

    // `cli cluster up` would move the tunnel to the member's address.
    let chooses_address = ["iface", "iface-regex", "iface-can-reach", "public-ip"]
        .iter()
        .any(|flag| daemon.flag(flag).is_some());
    let leased = identify::lease_address(candidate, store);
    if let Some(address) = leased.filter(|address| !chooses_address && *address != host.address) {
        chosen.push(("iface", address.to_string()));
    }

    // `cli cluster up` would write a CNI config, which could take the place of the operator's own.
    if candidate.machine.facts.docker.is_none() && daemon.flag("cni-conf").is_none() {
        chosen.push(("cni-conf", String::new()));
    }

    // `cli cluster up` would turn on DNS, which excludes NetworkPolicies.
    if enforces_policies(daemon) {
        chosen.push(("dns", "false".to_owned()));
    }
    if daemon.kubeconfig_to_copy().is_some() {
        chosen.push(("kubeconfig-file", KUBECONFIG.to_owned()));
    }
    render(candidate, daemon, chosen)
}

pub(super) fn enforces_policies(daemon: &Daemon) -> bool {
    daemon.flag("network-policy").and_then(parse_bool) == Some(true)
}

/// Returns the daemon's environment file with its kept flags, and with the `chosen` ones.
fn render(candidate: &Candidate, daemon: &Daemon, chosen: Vec<(&str, String)>) -> String {
    let service = daemon.service;
    let mut values: Vec<(&str, String)> = Vec::new();
    let base = if let Some(unit) = &daemon.own_unit {
        let kept = daemon.flags.iter().filter(|(flag, _)| flags::is_kept(service, flag));
        values.extend(kept.map(|(flag, value)| (flag.as_str(), value.clone())));
        format!("# `cli cluster adopt` has taken these settings from {}.service.\n", unit.name)
    } else {
        // The file already has the kept flags, but may override the paths of the packaged unit.
        for (flag, value) in &daemon.flags {
            let packaged = flags::packaged_value(service, flag).filter(|packaged| packaged != value);
            values.extend(packaged.map(|packaged| (flag.as_str(), packaged.to_owned())));
        }
        candidate.machine.facts.weft.file(files::env_file(service)).to_owned()
    };
    values.extend(chosen);

    let names: Vec<String> = values.iter().map(|(flag, _)| flags::variable(service, flag)).collect();
    let quote = |value: &str| if value.is_empty() { String::new() } else { shell_word(value).into_owned() };
    let variables: Vec<(&str, String)> =
        names.iter().zip(&values).map(|(name, (_, value))| (name.as_str(), quote(value))).collect();
    files::with_variables(&base, "", &variables)
}
