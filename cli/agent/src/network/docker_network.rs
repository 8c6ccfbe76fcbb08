//! Models the actual and the desired state of the Docker network `weft`, and builds the API requests that
//! create it and connect containers to it. This module performs no I/O; [`super::docker`] sends the requests.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Result, bail};
use cli_install::cluster::protocol::settings::Layout;
use overlay_api::runtimes::slices::{NAMED_BRIDGE, Slice};
use overlay_types::{Subnet, number};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::NAME;
use crate::runtime_api::docker::{Container, Endpoint};

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
const MASQUERADE_OPTION: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// The host address on which `-p` publishes ports. dockerd's `--ip` sets it for docker0.
const BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
/// The label of the host-local network that replaces the overlay network when the host leaves the overlay.
const OUTSIDE_LABEL: &str = "weft.outside-overlay";
/// Docker's MTU if [`MTU_OPTION`] is not set.
const DEFAULT_MTU: u32 = 1500;

/// A network, as `docker network inspect` prints it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    #[serde(default)]
    pub(super) id: String,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    pub(super) driver: String,
    labels: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ipam {
    config: Option<Vec<Pool>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pool {
    #[serde(default)]
    subnet: String,
}

impl Network {
    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name).map(String::as_str)
    }

    pub(super) fn subnets(&self) -> Vec<Subnet> {
        let mut all: Vec<Subnet> =
            self.ipam.config.iter().flatten().filter_map(|pool| pool.subnet.parse().ok()).collect();
        all.sort_unstable();
        all
    }

    fn mtu(&self) -> u32 {
        self.option(MTU_OPTION).and_then(|mtu| mtu.parse().ok()).unwrap_or(DEFAULT_MTU)
    }

    /// Returns whether Weft created this network. A foreign network of the same name is never modified.
    pub(super) fn is_ours(&self) -> bool {
        self.option(BRIDGE_OPTION) == Some(NAMED_BRIDGE) || self.is_outside()
    }

    fn is_outside(&self) -> bool {
        self.labels.as_ref().is_some_and(|labels| labels.contains_key(OUTSIDE_LABEL))
    }

    /// Returns a host-local replacement for this network, with its addresses translated into `spare`. Fixed
    /// addresses keep their host bits.
    pub(super) fn outside_overlay(&self, spare: Subnet) -> Option<DesiredNetwork> {
        let own = self.subnets().into_iter().find(|subnet| subnet.base().is_ipv4())?;
        let moved = Subnet::containing(with_host_bits(own.base(), spare), own.len().max(spare.len()))?;
        let slices = vec![Slice::new(if self.is_outside() { own } else { moved })?];
        Some(DesiredNetwork { slices, mtu: self.mtu(), binding: self.binding(), is_outside: true })
    }

    fn binding(&self) -> Option<IpAddr> {
        self.option(BINDING_OPTION)?.parse().ok().filter(|address: &IpAddr| !address.is_unspecified())
    }
}

/// The desired state of the `weft` network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredNetwork {
    pub(super) slices: Vec<Slice>,
    /// The MTU of the containers' interfaces.
    pub(super) mtu: u32,
    /// The default host address for published ports.
    binding: Option<IpAddr>,
    /// Whether this is the host-local replacement for a host that has left the overlay.
    is_outside: bool,
}

impl DesiredNetwork {
    /// Derives the desired state from Docker's `default` bridge network. That network changes only when
    /// Docker restarts, so running containers are never moved unexpectedly.
    pub(super) fn new(layout: &Layout, default: &Network) -> Result<Self> {
        let docker0_subnets = default.subnets();
        let docker0_has = |slice: Option<Subnet>| slice.is_some_and(|slice| docker0_subnets.contains(&slice));
        if let Some(slice) = layout.ipv4.slices.docker0.filter(|slice| !docker0_subnets.contains(slice)) {
            let docker0_subnets = docker0_subnets.first().map_or("no address".to_owned(), Subnet::to_string);
            bail!(
                "docker0 has {docker0_subnets} instead of {slice}: run `systemctl restart docker`, which \
                 also updates the network {NAME}"
            );
        }
        let families = layout.families().filter(|family| docker0_has(family.slices.docker0));
        Ok(Self {
            slices: families.filter_map(|family| family.slices.docker).collect(),
            mtu: default.mtu(),
            binding: default.binding(),
            is_outside: false,
        })
    }

    pub(super) fn matches(&self, actual: &Network) -> bool {
        actual.mtu() == self.mtu
            && actual.subnets().into_iter().eq(self.slices.iter().map(|slice| slice.subnet))
            && actual.binding() == self.binding
            && actual.is_outside() == self.is_outside
    }

    /// Returns the body of the request that creates the network.
    pub(super) fn create_request(&self) -> Value {
        let pool =
            |it: &Slice| json!({"Subnet": it.subnet, "IPRange": it.automatic, "Gateway": it.gateway()});
        let mut options = BTreeMap::from([(MTU_OPTION, self.mtu.to_string())]);
        options.extend(self.binding.map(|address| (BINDING_OPTION, address.to_string())));
        if !self.is_outside {
            // Turn off Docker's masquerading, because overlayd does it.
            options
                .extend([(BRIDGE_OPTION, NAMED_BRIDGE.to_owned()), (MASQUERADE_OPTION, false.to_string())]);
        }
        json!({
            "Name": NAME,
            "CheckDuplicate": true,
            "Driver": "bridge",
            "EnableIPv6": self.slices.iter().any(|slice| slice.gateway().is_ipv6()),
            "IPAM": {"Driver": "default", "Config": self.slices.iter().map(pool).collect::<Vec<_>>()},
            "Options": options,
            "Labels": BTreeMap::from_iter(self.is_outside.then_some((OUTSIDE_LABEL, ""))),
        })
    }

    /// Translates a fixed address from a previous network into this one, keeping its host bits.
    fn translate_address(&self, fixed: &str) -> Option<IpAddr> {
        let fixed: IpAddr = fixed.parse().ok()?;
        Some(with_host_bits(
            fixed,
            self.slices.iter().find(|it| it.gateway().is_ipv4() == fixed.is_ipv4())?.subnet,
        ))
    }
}

/// Returns the address in `subnet` that has the same host bits as `address`.
fn with_host_bits(address: IpAddr, subnet: Subnet) -> IpAddr {
    let host_bits = number(subnet.last()) - number(subnet.base());
    subnet.family().address(number(subnet.base()) | (number(address) & host_bits))
}

/// A container in the network, running or not.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(crate) id: String,
    pub(crate) name: String,
    endpoint: Endpoint,
}

impl Member {
    pub(super) fn from_container(container: &Container) -> Option<Self> {
        let endpoint = container.endpoint(NAME)?.clone();
        Some(Self { id: container.id.as_str().to_owned(), name: container.name().to_owned(), endpoint })
    }

    /// Returns whether the container refers to a network ID other than `id`, which prevents it from starting.
    pub(super) fn has_stale_network(&self, id: &str) -> bool {
        !self.endpoint.network.is_empty() && self.endpoint.network != id
    }

    /// Returns the body of the request that connects the container, with its aliases and fixed addresses.
    pub(super) fn connect_request(&self, desired: &DesiredNetwork) -> Value {
        let fixed =
            self.endpoint.fixed.iter().flat_map(|it| [("IPv4Address", &it.ipv4), ("IPv6Address", &it.ipv6)]);
        let fixed: BTreeMap<_, _> =
            fixed.filter_map(|(key, old)| Some((key, desired.translate_address(old)?))).collect();
        json!({"Container": self.id, "EndpointConfig": {"Aliases": self.endpoint.aliases, "IPAMConfig": fixed}})
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_install::cluster::protocol::settings::Settings;

    use super::*;

    fn network(subnet: &str, mtu: &str) -> Network {
        let printed = json!({"IPAM": {"Config": [{"Subnet": subnet}]}, "Options": {MTU_OPTION: mtu}});
        serde_json::from_value(printed).unwrap()
    }

    fn desired_network(default: &Network) -> Result<DesiredNetwork> {
        DesiredNetwork::new(
            &Layout::new(
                Settings::parse("WEFT_NETWORK=docker").unwrap(),
                "FLANNEL_SUBNET=10.1.9.1/24\nFLANNEL_IPV6_SUBNET=fd00::1/64\nFLANNEL_MTU=1450\n",
            )
            .unwrap(),
            default,
        )
    }

    #[test]
    fn desired_network_follows_docker0() {
        let desired = desired_network(&network("10.1.9.1/25", "1400")).unwrap();
        assert!(
            desired.matches(&network("10.1.9.128/25", "1400")),
            "the network must have docker0's MTU and no IPv6"
        );
        assert!(
            !desired.matches(&network("10.1.9.128/25", "1450"))
                && !desired.matches(&network("10.1.8.128/25", "1400"))
        );
        for outdated in ["10.1.9.0/24", "10.1.8.0/25"] {
            assert!(
                desired_network(&network(outdated, "1450"))
                    .unwrap_err()
                    .to_string()
                    .contains("restart docker")
            );
        }
    }

    #[test]
    fn moved_container_keeps_its_aliases_and_host_bits() {
        let endpoint =
            json!({"NetworkID": "old", "Aliases": ["--db"], "IPAMConfig": {"IPv4Address": "10.1.8.200"}});
        let member: Member =
            serde_json::from_value(json!({"id": "1f", "name": "/db", "endpoint": endpoint})).unwrap();
        let outside = network("10.1.8.128/25", "1450").outside_overlay("172.18.0.0/16".parse().unwrap());
        let networks = [desired_network(&network("10.1.9.0/25", "1450")).unwrap(), outside.unwrap()];
        for (network, address) in networks.iter().zip(["10.1.9.200", "172.18.8.200"]) {
            let expected = json!({"Aliases": ["--db"], "IPAMConfig": {"IPv4Address": address}});
            assert_eq!(
                member.connect_request(network),
                json!({"Container": "1f", "EndpointConfig": expected})
            );
        }
        assert!(member.has_stale_network("new") && !member.has_stale_network("old"));
    }
}
