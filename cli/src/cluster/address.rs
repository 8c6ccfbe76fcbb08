//! By which address the other hosts reach a host, and overlayd's settings for it. Pure.

use std::net::Ipv4Addr;

use super::{
    checks::{self, Finding, Seen},
    files,
    hosts::Host,
};

const IFACE: &str = "FLANNELD_IFACE";
const PUBLIC_IP: &str = "FLANNELD_PUBLIC_IP";

/// The address of each host that was reached, and its public one if it is behind NAT. One that is listed keeps its own.
pub(super) fn choose(listed: &[Host], seen: &[Seen]) -> Result<Vec<(Ipv4Addr, Option<Ipv4Addr>)>, Finding> {
    let mut seen = seen.to_vec();
    for seen in &mut seen {
        let Some(host) = listed.iter().find(|host| host.name == seen.facts.name) else { continue };
        if let Some(finding) = checks::has_address(host, seen) {
            return Err(finding);
        }
        seen.facts.addresses.retain(|address| address.ip == host.address);
    }
    Ok(checks::addresses(&seen)?.into_iter().map(|address| (address, None)).collect())
}

/// What overlayd is told, beside its `present` settings, so that the tunnel uses the host's address.
pub(super) fn overlayd_settings(host: &Host, present: &str) -> Vec<(&'static str, String)> {
    let wanted = [(IFACE, host.address)].into_iter().chain(host.public.map(|public| (PUBLIC_IP, public)));
    let missing = wanted.filter(|(name, _)| files::variable(present, name).is_none());
    missing.map(|(name, address)| (name, address.to_string())).collect()
}

/// Whether overlayd needs other settings and a restart, to use the host's address.
pub(super) fn is_to_change(host: &Host, seen: &Seen) -> bool {
    let present = seen.facts.weft.files.get(files::OVERLAYD_ENV).map_or("", String::as_str);
    host.public.is_some() && !overlayd_settings(host, present).is_empty()
}
