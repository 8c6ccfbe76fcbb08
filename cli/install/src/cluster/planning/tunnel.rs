//! Plans the settings that bind overlayd's tunnel to the address chosen for a host, and checks whether a
//! running tunnel uses that address. Without these settings, overlayd uses the interface of the default
//! route, which may be a public one.
//!
//! This module also defines the tunnel's ports. It performs no I/O.

use std::net::Ipv4Addr;

use cli_common::hosts::Host;
use cli_protocol::cluster::{
    files,
    ports::OVERLAY,
    wire::{Facts, Port, Tunnel},
};
use overlay_api::wire::env::SubnetFile;

/// The ports that the network config gives the tunnel.
#[derive(Debug, Clone)]
pub(crate) struct TunnelPorts {
    pub(crate) ports: Vec<Port>,
    /// Whether the host's running overlayd is about to use a port that it does not use yet.
    pub(crate) is_new: bool,
    pub(crate) is_encrypted: bool,
}

impl Default for TunnelPorts {
    fn default() -> Self {
        Self { ports: vec![OVERLAY], is_new: false, is_encrypted: false }
    }
}

const IFACE: &str = "FLANNELD_IFACE";
pub(super) const PUBLIC_IP: &str = "FLANNELD_PUBLIC_IP";
const SITE: &str = "FLANNELD_SITE";

/// Whether the operator controls overlayd's address: the settings choose another one, or the network has IPv6
/// and the host's interface does not.
pub(crate) fn is_operator_managed(host: &Host, facts: &Facts) -> bool {
    let value =
        |name| files::variable(facts.weft.file(files::OVERLAYD_ENV), name).filter(|value| !value.is_empty());
    let is_other = |name, own: Ipv4Addr| value(name).is_some_and(|value| value.parse() != Ok(own));
    is_other(IFACE, host.address)
        || is_other(PUBLIC_IP, host.reached_at())
        || value("FLANNELD_IFACE_REGEX").or(value("FLANNELD_IFACE_CAN_REACH")).is_some()
        || SubnetFile::parse(facts.weft.file(files::SUBNET_ENV)).has_ipv6() && lacks_ipv6(host, facts)
}

fn interface<'a>(host: &Host, facts: &'a Facts) -> Option<&'a String> {
    facts.addresses.iter().find(|address| address.ip == host.address).map(|address| &address.interface)
}

/// Returns whether the interface with the host's address has no IPv6 address.
pub(crate) fn lacks_ipv6(host: &Host, facts: &Facts) -> bool {
    interface(host, facts).is_some_and(|name| !facts.ipv6_interfaces.contains(name))
}

/// Returns the overlayd variables that select the host's address, unless the operator manages that address.
pub(crate) fn settings(host: &Host, facts: &Facts) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    let is_managed = !is_operator_managed(host, facts);
    if is_managed {
        settings.push((IFACE, host.address.to_string()));
    }
    if is_managed || host.site.is_some() {
        settings.extend(host.public.map(|public| (PUBLIC_IP, public.to_string())));
    }
    settings.extend(host.site.clone().map(|site| (SITE, site)));
    settings
}

/// Replaces the host's old addresses with its new ones in overlayd's settings.
pub(crate) fn with_address(settings: &str, old: &Host, new: &Host) -> String {
    let changes = [
        (IFACE, old.address, new.address),
        (files::HEALTH_IP, old.address, new.address),
        (PUBLIC_IP, old.reached_at(), new.reached_at()),
    ];
    let changes = changes
        .into_iter()
        .filter(|(name, old, _)| files::variable(settings, name) == Some(&old.to_string()));
    files::with_variables(
        settings,
        "",
        &changes.map(|(name, _, new)| (name, new.to_string())).collect::<Vec<_>>(),
    )
}

/// Returns the address that the tunnel uses, if it differs from the host's recorded address.
pub(crate) fn mismatched_address(host: &Host, tunnel: Tunnel) -> Option<Ipv4Addr> {
    let source = tunnel.source.filter(|source| *source != host.address);
    source.or(tunnel.advertised.filter(|advertised| *advertised != host.reached_at()))
}

fn is_overlayd_running(facts: &Facts) -> bool {
    facts.weft.running.iter().any(|service| service == "overlayd")
}

/// Whether overlayd needs the [`settings`] and a restart. If it already uses the right address without them,
/// it keeps running.
pub(crate) fn needs_update(host: &Host, facts: &Facts) -> bool {
    if is_overlayd_running(facts) {
        return mismatched_address(host, facts.tunnel).is_some() && !is_operator_managed(host, facts);
    }
    let present = facts.weft.file(files::OVERLAYD_ENV);
    settings(host, facts).iter().any(|(name, value)| files::variable(present, name) != Some(value))
}

/// Returns the host's line in the plan, if its address is set or changed.
pub(crate) fn describe(host: &Host, facts: &Facts) -> String {
    if !needs_update(host, facts) {
        return String::new();
    }
    let on = interface(host, facts).map_or(String::new(), |name| format!(" on {name}"));
    let nat = match (&host.site, host.public) {
        (Some(site), _) => format!(", behind NAT at the site {site}"),
        (None, Some(public)) => format!(", behind NAT as {public}"),
        (None, None) => String::new(),
    };
    let name = &host.name;
    let address = format!("{}{on}{nat}", host.address);
    match mismatched_address(host, facts.tunnel).filter(|_| is_overlayd_running(facts)) {
        Some(other) => format!(
            "  {name}: move the tunnel from {other} to {address}, which interrupts container traffic\n"
        ),
        None => format!("  {name}: address {address}\n"),
    }
}

/// Warns if containers' packets use an address that the operator may not expect.
pub(crate) fn warning(host: &Host, facts: &Facts) -> Option<String> {
    let address = host.reached_at();
    let other = mismatched_address(host, facts.tunnel).filter(|_| is_overlayd_running(facts))?;
    let fix = if is_operator_managed(host, facts) {
        "The settings in /etc/weft/overlayd.env control this"
    } else {
        "`cli cluster up` changes that"
    };
    Some(format!("containers' packets use its address {other}, not {address} of the list of hosts. {fix}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn host(line: &str) -> Host {
        cli_common::hosts::parse(line).unwrap().remove(0)
    }

    /// Builds the facts of a host whose overlayd runs with these settings and uses this address.
    fn running(settings: &str, address: &str) -> Facts {
        let mut facts = Facts::default();
        facts.weft.running.push("overlayd".to_owned());
        facts.weft.files.insert(files::OVERLAYD_ENV.to_owned(), settings.to_owned());
        facts.tunnel = Tunnel { source: address.parse().ok(), advertised: address.parse().ok() };
        facts
    }

    #[test]
    fn a_new_host_is_given_its_addresses() {
        let plain = host("a 10.0.0.7");
        let nat = host("a 10.0.0.7 public=198.51.100.7");
        let new = Facts::default();
        assert_eq!(settings(&plain, &new), [(IFACE, "10.0.0.7".to_owned())]);
        assert_eq!(settings(&nat, &new)[1], (PUBLIC_IP, "198.51.100.7".to_owned()));
        assert_eq!(describe(&nat, &new), "  a: address 10.0.0.7, behind NAT as 198.51.100.7\n");
        assert_eq!(warning(&plain, &new), None);
    }

    #[test]
    fn tunnel_is_moved_unless_the_operator_chose_its_address() {
        let host = host("a 10.0.0.7");
        let right = running("", "10.0.0.7");
        assert!(!needs_update(&host, &right) && warning(&host, &right).is_none());
        // In the second case, an earlier command was interrupted before the restart.
        for settings in ["", "FLANNELD_IFACE=10.0.0.7"] {
            let wrong = running(settings, "203.0.113.114");
            assert!(describe(&host, &wrong).contains("move the tunnel from 203.0.113.114 to 10.0.0.7"));
            assert!(warning(&host, &wrong).unwrap().ends_with("`cli cluster up` changes that"));
        }
        for chosen in ["FLANNELD_IFACE=eth2", "FLANNELD_IFACE_REGEX=^192", "FLANNELD_PUBLIC_IP=192.168.0.7"] {
            let own = running(chosen, "192.168.0.7");
            assert!(!needs_update(&host, &own) && settings(&host, &own).is_empty(), "{chosen}");
            assert!(warning(&host, &own).unwrap().contains("192.168.0.7, not 10.0.0.7"));
        }
    }
}
