//! Finds what is wrong with the overlay network's keys: the config, the leases, and hosts that got none. Pure, except for one read of
//! the store.
//!
//! Hosts ignore invalid keys, so the overlay works; only this report shows them.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::IpAddr,
    time::Duration,
};

use overlay::{
    api::{
        config::NetworkConfig,
        leases::{self, Judgement, Skipped},
        registry::Keys,
        wire::{
            config_keys::unknown_keys,
            lease::{Lease, VXLAN, lease_key, leases_dir},
            refusal::{self, Refusal, refusals_dir},
        },
    },
    types::{Subnet, VtepMac},
};
use serde::Serialize;
use store_client::{ClientError, Node, Response};

use crate::{
    common::output::{self, quoted, read_json, short},
    diagnose::{
        ping_mesh::cure::Needs,
        section::{count, print_section, several},
    },
};

/// The part of the report about the overlay network.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct OverlayReport {
    /// The containers' address space; `None` if there is no valid config.
    network: Option<Subnet>,
    /// Whether the hosts have seen that on all paths. The keys do not tell.
    pub(super) encrypted: bool,
    /// The number of leases, including those that are ignored.
    leases: usize,
    /// What is wrong, each with what to do.
    problems: Vec<String>,
    /// The leases of the hosts to ask: those that other hosts use, and those of hosts that have lost their address.
    #[serde(skip)]
    pub(super) in_use: Vec<Lease>,
    #[serde(skip)]
    pub(super) needs: Needs,
}

/// Reads everything below `prefix` through a quorum. `None` if there is no overlay network.
pub(super) async fn check(keys: &Keys, prefix: &str, limit: Duration) -> Option<OverlayReport> {
    let prefix = prefix.trim_end_matches('/');
    match tokio::time::timeout(limit, keys.list(prefix, true)).await {
        Ok(Ok(response)) => judge(prefix, &response),
        Ok(Err(error)) if error.is_key_not_found() => None,
        Ok(Err(error)) => Some(unread(prefix, Some(error), limit)),
        Err(_) => Some(unread(prefix, None, limit)),
    }
}

/// The report if there may be a network, but its keys cannot be read. Without `error` there was no answer.
pub(super) fn unread(prefix: &str, error: Option<ClientError>, limit: Duration) -> OverlayReport {
    let why = match error {
        Some(ClientError::Unavailable { attempts }) => {
            attempts.into_iter().map(|(_, why)| why).collect::<Vec<_>>().join("; ")
        }
        Some(error) => error.to_string(),
        None => format!("no answer within {limit:?}"),
    };
    let problems = vec![format!("cannot read {prefix}: {}", short(&why))];
    OverlayReport {
        network: None,
        encrypted: false,
        leases: 0,
        problems,
        in_use: vec![],
        needs: Needs::default(),
    }
}

/// Judges a recursive listing of `prefix`.
fn judge(prefix: &str, response: &Response) -> Option<OverlayReport> {
    let nodes = &response.node.as_ref()?.nodes;
    let find = |key: &str| nodes.iter().find(|node| node.key == key);
    let config_key = format!("{prefix}/config");
    let listing =
        leases::listing(&Response { node: find(&leases_dir(prefix)).cloned(), ..Response::default() });
    let refusals = find(&refusals_dir(prefix)).map_or(&[][..], |dir| &dir.nodes);
    let config =
        find(&config_key).map(|node| NetworkConfig::parse(node.value.as_deref().unwrap_or_default()));
    if config.is_none() && listing.leases.is_empty() && listing.invalid.is_empty() {
        return None;
    }
    let mut problems = Vec::new();
    let (mut ipv6, mut needs) = (None, Needs::default());
    let (network, len, backend) = match config {
        Some(Ok(config)) => {
            (ipv6, needs) = (config.ipv6, Needs::of(&config));
            (Some(config.network), config.range.len, config.backend.lease_type())
        }
        Some(Err(error)) => {
            problems.push(format!(
                "the network config is invalid: {}. Hosts keep using the last valid one; correct the key {config_key}",
                quoted(&error.to_string())
            ));
            (None, DEFAULT_LEN, VXLAN)
        }
        None => {
            problems.push(format!(
                "there is no network config, and overlayd waits for it when it starts: write it to the key {config_key}"
            ));
            (None, DEFAULT_LEN, VXLAN)
        }
    };
    let config_text = find(&config_key).and_then(|node| node.value.as_deref());
    problems.extend(unknown_keys(config_text.unwrap_or_default()).iter().map(ToString::to_string));
    for invalid in &listing.invalid {
        let (key, why) = (output::name(&invalid.key), quoted(&invalid.why));
        problems.push(format!("the key {key} is ignored, because it is not a lease: {why}"));
    }
    let leases = &listing.leases;
    // A reservation has neither a type nor an end until its host takes it.
    let waits = |lease: &&Lease| lease.ttl_s.is_none() && lease.value.backend_type.is_empty();
    // Their hosts run with the config of before, and reach each other.
    let is_behind =
        |lease: &&Lease| network.is_some() && !waits(lease) && lease.value.backend_type != backend;
    problems.extend(of_other_backends(&leases.iter().filter(is_behind).collect::<Vec<_>>(), &needs));
    let taken = leases.iter().filter(|lease| !waits(lease) && !is_behind(lease));
    let judged = Judgement::of_nobody(taken, network.unwrap_or(Subnet::ANY), len, backend);
    problems.extend(judged.skipped.iter().filter_map(|skipped| ignored(prefix, leases, skipped)));
    if let Some((network, range)) = ipv6 {
        let halves: Vec<Lease> =
            leases.iter().filter(|lease| !is_behind(lease)).filter_map(Lease::of_ipv6).collect();
        let judged = Judgement::of_nobody(&halves, network, range.len, backend);
        problems.extend(
            judged
                .skipped
                .iter()
                .map(|skipped| format!("the IPv6 subnet {} is ignored: it {}", skipped.subnet, skipped.why)),
        );
        let without = leases.iter().filter(|lease| !waits(lease) && lease.name().ipv6().is_none());
        problems.extend(without.map(|lease| {
            let host = lease.value.public_ip;
            format!("{host} has no IPv6 subnet yet: restart overlayd there, and then its containers")
        }));
    }
    problems.extend(shared_addresses(leases));
    problems.extend(refusals.iter().filter_map(|refusal| refused(leases, refusal)));
    let is_held = |lease: &&Lease| {
        judged.peers.contains_key(&lease.subnet) || is_behind(lease) || lease.value.lost_address().is_some()
    };
    let in_use = leases.iter().filter(is_held).cloned().collect();
    Some(OverlayReport { network, encrypted: false, leases: leases.len(), problems, in_use, needs })
}

/// The prefix length of the hosts' subnets if there is no valid config.
const DEFAULT_LEN: u8 = 24;

/// The line about a lease that the hosts ignore.
fn ignored(prefix: &str, leases: &[Lease], skipped: &Skipped) -> Option<String> {
    let lease = leases.iter().find(|lease| lease.subnet == skipped.subnet)?;
    let key = lease_key(prefix, lease.name());
    let public_ip = lease.value.lost_address().unwrap_or(lease.value.public_ip);
    Some(format!("the lease {key} of {public_ip} is ignored: it {}", skipped.why))
}

/// The line about hosts whose leases are of another backend than the network config's.
fn of_other_backends(leases: &[&Lease], needs: &Needs) -> Option<String> {
    let name = |lease: &&Lease| format!("{} ({})", lease.value.public_ip, lease.subnet);
    let names: Vec<String> = leases.iter().map(name).collect();
    let readable = if needs.is_encrypted { "they do not encrypt, and " } else { "" };
    (!leases.is_empty()).then(|| {
        format!(
            "hosts use another backend than the network config's, so {readable}those with that one ignore their leases: run `systemctl \
             restart overlayd` on {}",
            several(names.iter().map(String::as_str))
        )
    })
}

/// The lines about leases with the same public address but different VTEPs.
fn shared_addresses(leases: &[Lease]) -> Vec<String> {
    let mut holders: BTreeMap<IpAddr, BTreeMap<VtepMac, Subnet>> = BTreeMap::new();
    for lease in leases {
        if let Some(mac) = lease.value.vtep_mac().ok().filter(|_| !lease.value.has_no_address()) {
            holders.entry(lease.value.public_ip).or_default().insert(mac, lease.subnet);
        }
    }
    let shared = holders.into_iter().filter(|(_, holders)| holders.len() > 1);
    shared
        .map(|(ip, holders)| {
            let subnets: Vec<String> = holders.values().map(ToString::to_string).collect();
            format!(
                "the leases {} have the same PublicIP {ip}: either all but one are old, or several hosts advertise that address; give \
                 each host its own with overlayd's -iface or -public-ip",
                subnets.join(" and ")
            )
        })
        .collect()
}

/// The line about a host that got no lease, unless it has got one since with another address.
fn refused(leases: &[Lease], node: &Node) -> Option<String> {
    let Refusal { hostname, public_ip, addresses, holder, neighbour } =
        read_json(node.value.as_deref()?, "").ok()?;
    let hostname = output::name(&hostname);
    let is_later = |lease: &Lease| lease.modified_index > node.modified_index;
    if leases.iter().any(|lease| is_later(lease) && addresses.contains(&lease.value.public_ip)) {
        return None;
    }
    let left = node.ttl.and_then(|ttl| u64::try_from(ttl).ok()).unwrap_or_default();
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let also = match several(addresses.iter().map(String::as_str)) {
        addresses if addresses.is_empty() => addresses,
        addresses => format!(" (also {addresses})"),
    };
    let ago = refusal::TTL_S.saturating_sub(left);
    if let Some(card) = neighbour {
        return Some(format!(
            "the host {hostname}{also} got no lease {ago} s ago: another machine in its LAN, with the MAC address {}, has the same \
             address {public_ip}; give one of the two another address",
            output::name(&card)
        ));
    }
    Some(format!(
        "the host {hostname}{also} got no lease {ago} s ago: it advertises {public_ip}, which belongs to {} with the lease {}; give it \
         an address of its own with overlayd's -iface or -public-ip",
        output::name(&holder.hostname),
        holder.subnet
    ))
}

/// Prints a line for the network, and one for each problem.
pub(super) fn print_text(out: &mut dyn Write, overlay: &OverlayReport) -> io::Result<()> {
    let name = overlay.network.map_or_else(|| "overlay".to_owned(), |network| format!("overlay {network}"));
    print_section(out, &format!("{name}: {}", count(overlay.leases, "lease")), &overlay.problems)
}

#[cfg(test)]
#[path = "overlay_tests.rs"]
mod tests;
