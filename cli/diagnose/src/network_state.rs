//! A snapshot of an overlay network's config and subnet leases, read from the store or from Kubernetes.
//!
//! `cli health` and `cli ping-mesh` run the same checks on it, regardless of the source.

use std::{collections::BTreeSet, net::IpAddr};

use cli_common::{
    hosts::Host,
    output::{self, quoted, read_json},
    section::english_list,
};
use overlay_api::{
    config::network::NetworkConfig,
    keys::Keys,
    leases::events::{self, Listing},
    wire::{
        address_conflict::{self, AddressConflict, address_conflicts_dir},
        lease::{Lease, lease_key, leases_dir},
    },
};
use store_client::{ClientError, Node, Response};

use crate::{
    host_names::HostNames,
    kube::nodes::Membership,
    ping_mesh::requirements::Requirements,
    problem::{Code, Problems},
};

/// Returns the hosts of the `roster` that have no subnet lease. A host has one if its address is among the
/// `advertised` addresses of the leases, or if a lease holder has `reported` its name, because it may
/// advertise another address than the roster's.
pub(crate) fn hosts_without_lease<'a>(
    roster: &'a [Host],
    advertised: &BTreeSet<IpAddr>,
    reported: &BTreeSet<String>,
) -> impl Iterator<Item = &'a Host> {
    roster
        .iter()
        .filter(|host| !advertised.contains(&host.reached_at().into()) && !reported.contains(&host.name))
}

/// Describes a host that is in the cluster's host list, but has no subnet lease.
pub(crate) fn describe_missing_lease(host: &Host) -> String {
    let name = &host.name;
    let location = overlay_types::site::describe_location(host.reached_at().into());
    format!(
        "{name} {location} has no lease, so its containers are unreachable: run `cli cluster up`, which \
         starts overlayd there, or `cli cluster remove {name}` if the host was removed permanently. If it \
         has a new address, run `cli cluster up root@NEW`"
    )
}

/// The config and subnet leases of one overlay network.
#[derive(Debug, Default)]
pub(crate) struct NetworkState {
    /// The network's key prefix in the store, or `None` in Kubernetes.
    pub(crate) prefix: Option<String>,
    pub(crate) config_text: Option<String>,
    /// The parsed network config, or `None` if it is missing or invalid.
    pub(crate) config: Option<NetworkConfig>,
    /// All leases, including those that hosts ignore.
    pub(crate) leases: Vec<Lease>,
    /// The names of the lease holders, if the source provides them.
    pub(crate) names: HostNames,
    /// The problems that are specific to the source, such as a malformed key or a Node without a lease.
    pub(crate) problems: Problems,
}

impl NetworkState {
    /// Reads the network from the store with quorum reads. `with_times` is passed to [`Keys::list`].
    pub(crate) async fn read(keys: &Keys, prefix: &str, with_times: bool) -> Result<Self, ClientError> {
        let or_empty = |answer: Result<Response, ClientError>| match answer {
            Err(error) if error.is_key_not_found() => Ok(Response::default()),
            answer => answer,
        };
        let config = format!("{prefix}/config");
        let leases = leases_dir(prefix);
        let refusals = address_conflicts_dir(prefix);
        let (config, leases, refusals) =
            tokio::join!(keys.get(&config), keys.list(&leases, with_times), keys.list(&refusals, with_times));
        // The client's role may have permission to read only the leases.
        let config = or_empty(config).or_else(|error| {
            if error.is_permission_denied() && !with_times { Ok(Response::default()) } else { Err(error) }
        })?;
        let refusals = refusals.ok().and_then(|listing| listing.node).unwrap_or_default().nodes;
        Ok(Self::from_store(
            prefix,
            config.node.map(|node| node.value.unwrap_or_default()),
            events::listing(&or_empty(leases)?),
            &refusals,
        ))
    }

    /// Builds the state from the store's keys. `refusals` are the keys that record hosts that were denied a
    /// lease.
    pub(crate) fn from_store(
        prefix: &str,
        config_text: Option<String>,
        listing: Listing,
        refusals: &[Node],
    ) -> Self {
        let key = format!("{prefix}/config");
        let mut problems = Problems::default();
        let config = config_text.as_deref().map(NetworkConfig::parse);
        let line = match &config {
            Some(Ok(_)) => None,
            None if listing.leases.is_empty() && listing.invalid.is_empty() => None,
            Some(Err(error)) => Some(format!(
                "the network config is invalid: {}. Hosts keep using the last valid one; correct the key \
                 {key}",
                quoted(&error.to_string())
            )),
            None => Some(format!(
                "there is no network config, and overlayd waits for it when it starts: write it to the key \
                 {key}"
            )),
        };
        if let Some(line) = line {
            problems.add(Code::ConfigInvalid, [&key], line);
        }
        for invalid in &listing.invalid {
            let key = output::name(&invalid.key);
            let why = quoted(&invalid.why);
            problems.add(
                Code::LeaseIgnored,
                [&key],
                format!("the key {key} is ignored, because it is not a lease: {why}"),
            );
        }
        for (host, line) in refusals.iter().filter_map(|refusal| describe_refusal(&listing.leases, refusal)) {
            problems.add(Code::SameAddress, [host], line);
        }
        let prefix = Some(prefix.to_owned());
        let config = config.and_then(Result::ok);
        Self { prefix, config_text, config, leases: listing.leases, names: HostNames::new(), problems }
    }

    pub(crate) fn from_kubernetes(config: NetworkConfig, config_text: String, members: &Membership) -> Self {
        let leases = members.leases.clone();
        let names = members.names.clone();
        let problems = members.problems();
        Self { prefix: None, config_text: Some(config_text), config: Some(config), leases, names, problems }
    }

    /// Returns `true` if there is no overlay network.
    pub(crate) fn is_empty(&self) -> bool {
        self.config_text.is_none() && self.problems.is_empty()
    }

    pub(crate) fn requirements(&self) -> Requirements {
        let requirements = self.config.as_ref().map_or_default(Requirements::from_config);
        if self.prefix.is_none() { requirements.in_kubernetes() } else { requirements }
    }

    /// Returns the display name of a lease's holder: its name if known, or else its address.
    pub(crate) fn holder(&self, lease: &Lease) -> String {
        let address: IpAddr = lease.value.lost_address().unwrap_or(lease.value.public_ip);
        self.names
            .get(&lease.subnet)
            .map_or_else(|| address.to_string(), |name| output::name(name).into_owned())
    }

    /// Returns the identifier under which an operator finds the lease: its key in the store, or its subnet in
    /// Kubernetes.
    pub(crate) fn lease_name(&self, lease: &Lease) -> String {
        self.prefix
            .as_ref()
            .map_or_else(|| lease.subnet.to_string(), |prefix| lease_key(prefix, lease.name()))
    }
}

/// Returns the name of a host that was denied a lease, and a message that explains why. Returns `None` if the
/// record is unreadable, or if the host has since acquired a lease with another address.
fn describe_refusal(leases: &[Lease], node: &Node) -> Option<(String, String)> {
    let AddressConflict { hostname, public_ip, addresses, holder, neighbour } =
        read_json(node.value.as_deref()?, "").ok()?;
    let hostname = output::name(&hostname).into_owned();
    let is_later = |lease: &Lease| lease.modified_index > node.modified_index;
    if leases.iter().any(|lease| is_later(lease) && addresses.contains(&lease.value.public_ip)) {
        return None;
    }
    let ttl_left = node.ttl.and_then(|ttl| u64::try_from(ttl).ok()).unwrap_or_default();
    let other_addresses =
        if addresses.is_empty() { String::new() } else { format!(" (also {})", english_list(&addresses)) };
    let why = match neighbour {
        Some(mac) => format!(
            "another machine on its LAN, with the MAC address {}, has the same address {public_ip}; give \
             one of them a different address",
            output::name(&mac)
        ),
        None => format!(
            "it advertises {public_ip}, which belongs to {} with the lease {}; give it an address of its \
             own with overlayd's -iface or -public-ip",
            output::name(&holder.hostname),
            holder.subnet
        ),
    };
    let line = format!(
        "the host {hostname}{other_addresses} got no lease {} s ago: {why}",
        address_conflict::TTL_S.saturating_sub(ttl_left)
    );
    Some((hostname, line))
}
