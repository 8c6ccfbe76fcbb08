//! The overlay section of `cli health`: checks the network config and the subnet leases, whether they come
//! from the store or from Kubernetes.
//!
//! Hosts ignore invalid leases and the overlay keeps working, so only this report reveals them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    time::Duration,
};

use cli_common::{
    hosts::Host,
    output::short,
    section::{count, english_list, grouped},
};
use overlay_api::{
    leases::peers::PeerSelector,
    wire::{
        config_keys::unknown_keys,
        lease::{Lease, VXLAN},
    },
};
use overlay_types::Subnet;
use serde::Serialize;
use store_client::ClientError;

use super::member_hosts::MemberHost;
use crate::{
    network_state::{NetworkState, describe_missing_lease, hosts_without_lease},
    ping_mesh::requirements::Requirements,
    problem::{Code, Problems},
};

/// The part of the report about the overlay network.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct OverlayReport {
    /// The containers' address space; `None` if there is no valid config.
    pub(super) network: Option<Subnet>,
    /// Whether the hosts have observed encryption on all paths. The config and leases cannot show this, so
    /// the caller sets it.
    pub(super) encrypted: bool,
    /// The number of leases, including those that are ignored.
    leases: usize,
    /// The hosts that may run only the store, in a cluster without a list of hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) members_without_lease: Vec<MemberHost>,
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
    /// The leases of the hosts to query: those that other hosts use, and those of hosts that have lost their
    /// address.
    #[serde(skip)]
    pub(super) in_use: Vec<Lease>,
    #[serde(skip)]
    pub(super) needs: Requirements,
}

impl OverlayReport {
    /// Adds a problem for each host of the `roster` that has no lease, so that its outage does not seem to
    /// end when the lease expires. `reported` has the names that the lease holders have reported.
    pub(super) fn add_hosts_without_lease(&mut self, roster: &[Host], reported: &BTreeSet<String>) {
        let address = |lease: &Lease| lease.value.lost_address().unwrap_or(lease.value.public_ip);
        let leased: BTreeSet<_> = self.in_use.iter().map(address).collect();
        for host in hosts_without_lease(roster, &leased, reported) {
            self.problems.add(Code::NoLease, [&host.name], describe_missing_lease(host));
        }
    }
}

/// Returns the report for a network whose keys cannot be read. `error` is `None` if the read timed out.
pub(super) fn read_failed(prefix: &str, error: Option<ClientError>, timeout: Duration) -> OverlayReport {
    let why = error.map_or_else(|| format!("no answer within {timeout:?}"), super::member::reason);
    let mut report = OverlayReport::default();
    report.problems.add(Code::Unread, [prefix], format!("cannot read {prefix}: {}", short(&why)));
    report
}

/// Checks the config and the leases, and determines which hosts to query for reports.
pub(super) fn evaluate(state: &NetworkState) -> OverlayReport {
    let NetworkState { leases, config, .. } = state;
    let requirements = state.requirements();
    let mut problems = state.problems.clone();
    for unknown in unknown_keys(state.config_text.as_deref().unwrap_or_default()) {
        problems.add(Code::ConfigUnknownKey, ["the network config"], unknown.to_string());
    }
    let network = config.as_ref().map(|config| config.network);
    let (len, backend) = config
        .as_ref()
        .map_or((DEFAULT_SUBNET_LEN, VXLAN), |config| (config.range.len, config.backend.lease_type()));
    // Kubernetes chooses the prefix length itself, and has no reservations.
    let len = leases
        .iter()
        .map(|lease| lease.subnet.len())
        .min()
        .filter(|_| requirements.is_kubernetes)
        .unwrap_or(len);
    // A reservation has neither a backend type nor a TTL until its host claims it.
    let is_unclaimed = |lease: &&Lease| {
        !requirements.is_kubernetes && lease.ttl_s.is_none() && lease.value.backend_type.is_empty()
    };
    // Hosts with another backend still run with the previous config, and can reach each other.
    let has_old_backend =
        |lease: &&Lease| network.is_some() && !is_unclaimed(lease) && lease.value.backend_type != backend;
    add_other_backends(state, &leases.iter().filter(has_old_backend).collect::<Vec<_>>(), &mut problems);
    let candidates = leases.iter().filter(|lease| !is_unclaimed(lease) && !has_old_backend(lease));
    let selection =
        PeerSelector::select_as_observer(candidates, network.unwrap_or(Subnet::ANY), len, backend);
    for skipped in &selection.skipped {
        let Some(lease) = leases.iter().find(|lease| lease.subnet == skipped.subnet) else { continue };
        let name = state.lease_name(lease);
        let holder = state.holder(lease);
        problems.add(
            Code::LeaseIgnored,
            [&holder],
            format!("the lease {name} of {holder} is ignored: it {}", skipped.why),
        );
    }
    if let Some((network, range)) = config.as_ref().and_then(|config| config.ipv6) {
        let ipv6_leases: Vec<Lease> =
            leases.iter().filter(|lease| !has_old_backend(lease)).filter_map(Lease::ipv6_lease).collect();
        for skipped in PeerSelector::select_as_observer(&ipv6_leases, network, range.len, backend).skipped {
            let line = format!("the IPv6 subnet {} is ignored: it {}", skipped.subnet, skipped.why);
            problems.add(Code::LeaseIgnored, [skipped.subnet], line);
        }
        let without_ipv6 =
            leases.iter().filter(|lease| !is_unclaimed(lease) && lease.name().ipv6().is_none());
        let text = "no IPv6 subnet yet: restart overlayd there, and then its containers";
        problems.add_each(without_ipv6.map(|lease| (state.holder(lease), Code::NoIpv6, text.to_owned())));
    }
    add_shared_addresses(state, &mut problems);
    add_other_vnis(state, &mut problems);
    let is_held = |lease: &&Lease| {
        selection.peers.contains_key(&lease.subnet)
            || has_old_backend(lease)
            || lease.value.lost_address().is_some()
    };
    let in_use = leases.iter().filter(is_held).cloned().collect();
    OverlayReport {
        network,
        leases: leases.len(),
        problems,
        in_use,
        needs: requirements,
        ..OverlayReport::default()
    }
}

/// The prefix length of the hosts' subnets if there is no valid config.
const DEFAULT_SUBNET_LEN: u8 = 24;

/// Adds a problem for the hosts whose `leases` have a different backend than the network config.
fn add_other_backends(state: &NetworkState, leases: &[&Lease], problems: &mut Problems) {
    let names: Vec<String> =
        leases.iter().map(|lease| format!("{} ({})", state.holder(lease), lease.subnet)).collect();
    let requirements = state.requirements();
    let unencrypted_note = if requirements.is_encrypted { "they do not encrypt, and " } else { "" };
    let restart = restart_advice(&requirements);
    if !names.is_empty() {
        let line = format!(
            "hosts use a different backend than the network config, so {unencrypted_note}hosts with the \
             configured backend ignore their leases: {restart} on {}",
            english_list(&names)
        );
        problems.add(Code::BackendDiffers, &names, line);
    }
}

fn restart_advice(requirements: &Requirements) -> &'static str {
    if requirements.is_kubernetes { "delete overlayd's pod" } else { "restart overlayd or flanneld" }
}

/// Adds a problem for each host that announces a different VNI than the network config. Kubernetes Nodes and
/// newer releases of flanneld announce their VNI. With the store, overlayd reports the difference itself.
fn add_other_vnis(state: &NetworkState, problems: &mut Problems) {
    let Some(config) = state.config.as_ref().filter(|config| config.backend.lease_type() == VXLAN) else {
        return;
    };
    let wanted = u64::from(config.backend.vni().get());
    let restart = restart_advice(&state.requirements());
    problems.add_each(state.leases.iter().filter_map(|lease| {
        let vni = lease.value.backend_data.as_ref()?["VNI"].as_u64().filter(|vni| *vni != wanted)?;
        let text = format!(
            "the tunnel has the VNI {vni} and the network config has {wanted}, and hosts with different \
             VNIs cannot reach each other: {restart} there, or correct Backend.VNI"
        );
        Some((state.holder(lease), Code::ConfigDiffers, text))
    }));
}

/// Adds a problem for each public address that different hosts share. Leases with the same host ID are
/// treated as one, because a host may still have an old lease in the store.
fn add_shared_addresses(state: &NetworkState, problems: &mut Problems) {
    let leases = state.leases.iter().filter(|lease| !lease.value.has_no_address());
    let holders: BTreeMap<_, BTreeMap<_, &Lease>> = grouped(leases.filter_map(|lease| {
        let holder = (lease.value.host_id().ok()?, state.names.get(&lease.subnet));
        Some((lease.value.public_ip, (holder, lease)))
    }));
    for (ip, holders) in holders.into_iter().filter(|(_, holders)| holders.len() > 1) {
        let line = format!(
            "the leases {} have the same PublicIP {ip}: either all but one are old, or several hosts \
             advertise that address; give each host its own with overlayd's -iface or -public-ip",
            english_list(holders.values().map(|lease| lease.subnet))
        );
        problems.add(Code::SameAddress, holders.values().map(|lease| state.holder(lease)), line);
    }
}

/// Prints a line for the network, one for each problem, and one for the members without a lease.
pub(super) fn print_text(out: &mut dyn Write, overlay: &OverlayReport) -> io::Result<()> {
    let name = overlay.network.map_or_else(|| "overlay".to_owned(), |network| format!("overlay {network}"));
    overlay.problems.print_section(out, &format!("{name}: {}", count(overlay.leases, "lease")))?;

    if overlay.members_without_lease.is_empty() {
        return Ok(());
    }
    let hosts = overlay.members_without_lease.iter().map(|host| format!("{} ({})", host.address, host.name));
    writeln!(
        out,
        "  store members without a subnet lease: {}. If containers should run there, check that overlayd \
         has started",
        english_list(hosts)
    )
}

#[cfg(test)]
#[path = "overlay_tests.rs"]
mod tests;
