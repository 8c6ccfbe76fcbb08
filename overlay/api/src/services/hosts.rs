//! The parts of a [host's DNS record](crate::dns::records) on which service addresses depend. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::pool::Obstacle;
use crate::containers::{ListVersion, Name, Runtime, Text};
use crate::dns::records::Records;
use crate::wire::lease::{Lease, LeaseName};

/// The maximum number of a host's own networks that are published and read.
pub const MAX_NETWORKS: usize = 64;

/// The hosts that have a record, by their first subnet.
pub type Hosts = BTreeMap<Subnet, Host>;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Host {
    /// The record's key, which is the name of the host's lease.
    #[serde(skip)]
    pub key: String,
    pub hostname: Text,
    pub has_list: bool,
    /// The version of the host's list.
    pub version: Option<ListVersion>,
    /// The number of container records in that version.
    pub containers: Option<usize>,
    #[serde(default)]
    unreachable: Vec<Runtime>,
    #[serde(default)]
    left_out: usize,
    /// The runtimes that have listed their containers.
    #[serde(default)]
    answered: BTreeSet<Runtime>,
    /// The services that the host's containers belong to or depend on, whether or not they run.
    #[serde(default)]
    pub services: BTreeSet<Name>,
    /// `None` in a saved record that predates service addresses.
    pub balancer: Option<BalancerFacts>,
}

/// The facts that a host with a load balancer publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerFacts {
    /// The host's own networks that overlap the overlay network.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<Subnet>,
    /// The TCP port of overlayd's metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_port: Option<u16>,
    /// Whether the store has refused to let this host change the registry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// Only the `cli` of release 0.7.0 reads this. Without it, it refuses to bind a port to an address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub binds_ports: bool,
}

impl BalancerFacts {
    /// Adds the facts to the record of the host with this lease.
    pub fn add_to(&self, records: &mut Records, lease: &LeaseName) {
        if let Some(record) = records.get_mut(&lease.to_string())
            && let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(record)
        {
            fields.insert("balancer".to_owned(), json!(self));
            *record = Value::Object(fields).to_string();
        }
    }
}

impl Host {
    /// Parses a host's record. Returns `None` for another kind of key or an invalid value.
    pub fn parse(key: &str, value: &str) -> Option<(Subnet, Self)> {
        let lease = LeaseName::parse(Some(key).filter(|key| !key.contains('/'))?)?;
        Some((lease.subnet, Self { key: key.to_owned(), ..serde_json::from_str(value).ok()? }))
    }

    /// Returns whether a container that the host does not list is known not to run.
    pub fn has_complete_list(&self) -> bool {
        self.has_list && self.unreachable.is_empty() && self.left_out == 0
    }

    /// Returns whether the list is complete, and the runtime itself has confirmed its part of it.
    pub fn lists_all_of(&self, runtime: Runtime) -> bool {
        self.has_complete_list() && self.answered.contains(&runtime)
    }

    pub fn networks(&self) -> impl Iterator<Item = Subnet> {
        self.balancer.iter().flat_map(|facts| &facts.networks).copied().take(MAX_NETWORKS)
    }
}

pub fn parse(records: &Records) -> Hosts {
    records.iter().filter_map(|(key, value)| Host::parse(key, value)).collect()
}

/// Returns the leased subnets and the hosts' own networks.
pub fn obstacles(leases: &[Lease], hosts: &Hosts) -> Vec<Obstacle> {
    let leased = leases.iter().flat_map(|lease| {
        let subnets = std::iter::once(lease.subnet).chain(lease.name().ipv6());
        subnets.map(|network| (network, format!("which the host {} has leased", lease.value.public_ip)))
    });
    let own = hosts.values().flat_map(|host| {
        host.networks().map(|network| (network, format!("a network of the host {}", host.hostname)))
    });
    leased.chain(own).map(|(network, description)| Obstacle { network, description }).collect()
}
