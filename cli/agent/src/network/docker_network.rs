//! Models the actual and the desired state of the Docker network `weft`, and builds the API requests that
//! create it and connect containers to it. This module performs no I/O; [`super::docker`] sends the requests.
//!
//! Only the settings that Weft chooses are compared. All others, such as those from dockerd's
//! `default-network-opts`, are copied when the network is replaced.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Result, bail};
use cli_protocol::cluster::settings::Layout;
use overlay_api::{
    containers::inspect::{Endpoint, InspectedContainer},
    dns::ZONE,
    runtimes::slices::{NAMED_BRIDGE, Slice},
};
use overlay_types::{Subnet, number};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::NAME;

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
const MASQUERADE_OPTION: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// The host address on which `-p` publishes ports. dockerd's `--ip` sets it for docker0.
const BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
/// The options that depend on Weft's request, and so are never copied to a new network.
const OWN_OPTIONS: [&str; 5] = [
    BRIDGE_OPTION,
    MTU_OPTION,
    MASQUERADE_OPTION,
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];
/// The fields of [`Endpoint::other`] that Docker assigns when it connects a container.
const ASSIGNED_FIELDS: [&str; 7] = [
    "EndpointID",
    "MacAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "DNSNames",
];
/// The label that records the [`BINDING_OPTION`] that Weft requested. If it is empty, that option is
/// Docker's.
const BINDING_LABEL: &str = "weft.host-binding";
/// The label of the host-local network that replaces the overlay network when the host leaves the overlay.
const OUTSIDE_LABEL: &str = "weft.outside-overlay";
/// The suffix that disables the alias of a link to overlayd while the host is outside the overlay.
const DISABLED_LINK: &str = ".weft-disabled";
/// Docker's MTU if [`MTU_OPTION`] is not set.
const DEFAULT_MTU: u32 = 1500;

/// A network, as `docker network inspect` prints it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Network {
    #[serde(default)]
    pub(super) id: String,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) driver: String,
    #[serde(default)]
    pub(crate) internal: bool,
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
    #[serde(default, rename = "IPRange")]
    dynamic_range: String,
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

    /// Returns whether Docker assigns only a part of the network's IPv4 addresses.
    fn has_narrow_range(&self) -> bool {
        let is_narrow = |pool: &Pool| pool.dynamic_range.contains('.') && pool.dynamic_range != pool.subnet;
        self.ipam.config.iter().flatten().any(is_narrow)
    }

    fn mtu(&self) -> u32 {
        self.option(MTU_OPTION).and_then(|mtu| mtu.parse().ok()).unwrap_or(DEFAULT_MTU)
    }

    /// Returns whether Weft created this network. A foreign network of the same name is never modified.
    pub(super) fn is_ours(&self) -> bool {
        self.option(BRIDGE_OPTION) == Some(NAMED_BRIDGE) || self.is_outside()
    }

    /// Returns the options that Weft has not chosen.
    fn foreign_options(&self) -> BTreeMap<&str, String> {
        let is_own =
            |name: &str| OWN_OPTIONS.contains(&name) || name == BINDING_OPTION && self.binding().is_some();
        let all = self.options.iter().flatten().map(|(name, value)| (name.as_str(), value.clone()));
        all.filter(|(name, _)| !is_own(name)).collect()
    }

    pub(super) fn is_outside(&self) -> bool {
        self.labels.as_ref().is_some_and(|labels| labels.contains_key(OUTSIDE_LABEL))
    }

    /// Returns a host-local replacement for this network, with its addresses translated into `spare`. Fixed
    /// addresses keep their host bits.
    pub(super) fn outside_overlay(&self, spare: Subnet) -> Option<DesiredNetwork> {
        let own = self.subnets().into_iter().find(|subnet| subnet.base().is_ipv4())?;
        let moved = Subnet::containing(with_host_bits(own.base(), spare), own.len().max(spare.len()))?;
        let slice = Slice::new(if self.is_outside() { own } else { moved })?;
        let slices = vec![if self.has_narrow_range() { slice } else { slice.widened() }];
        Some(DesiredNetwork { slices, mtu: self.mtu(), binding: self.binding(), is_outside: true })
    }

    /// Returns whether ports are published on one of the host's addresses, instead of on all.
    pub(crate) fn is_bound(&self) -> bool {
        let address = self.option(BINDING_OPTION).and_then(|text| text.parse::<IpAddr>().ok());
        address.is_some_and(|address| !address.is_unspecified())
    }

    /// Returns the host address for published ports, unless it comes from `default-network-opts`. docker0 and
    /// the networks of release 0.3.0 have no label.
    fn binding(&self) -> Option<IpAddr> {
        let label = self.labels.as_ref().and_then(|labels| labels.get(BINDING_LABEL));
        label
            .map(String::as_str)
            .or(self.option(BINDING_OPTION))?
            .parse()
            .ok()
            .filter(|address: &IpAddr| !address.is_unspecified())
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
    pub(super) is_outside: bool,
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
        // A network is never replaced just to narrow its range, because its containers might not fit.
        if self.slices.iter().any(|slice| slice.is_wide()) && actual.has_narrow_range() {
            return false;
        }

        actual.mtu() == self.mtu
            && actual.subnets() == self.subnets()
            && actual.binding() == self.binding
            && actual.is_outside() == self.is_outside
    }

    /// Returns the body of the request that creates the network, with the other options and labels of the
    /// network that it replaces.
    pub(super) fn create_request(&self, replaced: Option<&Network>) -> Value {
        let pool = |slice: &Slice| {
            let mut pool = json!({"Subnet": slice.subnet, "Gateway": slice.gateway()});
            if slice.is_wide() {
                pool["AuxiliaryAddresses"] = json!({"probe": slice.reserved()});
            } else {
                pool["IPRange"] = json!(slice.automatic);
            }
            pool
        };

        let mut labels = replaced.and_then(|network| network.labels.clone()).unwrap_or_default();
        labels.remove(OUTSIDE_LABEL);
        labels.extend(self.is_outside.then(|| (OUTSIDE_LABEL.to_owned(), String::new())));
        labels.insert(BINDING_LABEL.to_owned(), self.binding.map_or_default(|address| address.to_string()));
        let mut options = replaced.map_or_default(Network::foreign_options);
        options.insert(MTU_OPTION, self.mtu.to_string());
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
            "Labels": labels,
        })
    }

    pub(super) fn subnets(&self) -> Vec<Subnet> {
        self.slices.iter().map(|slice| slice.subnet).collect()
    }
}

/// Translates a fixed address from a previous network into one of `subnets`, keeping its host bits.
fn translate_address(fixed: &str, subnets: &[Subnet]) -> Option<IpAddr> {
    let fixed: IpAddr = fixed.parse().ok()?;
    Some(with_host_bits(fixed, *subnets.iter().find(|subnet| subnet.base().is_ipv4() == fixed.is_ipv4())?))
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
    /// The MAC address that the user has chosen, if Docker stores it with the endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fixed_mac: Option<String>,
}

/// Returns a message for each container that had a fixed MAC address `before` a move, and no longer has it.
pub(super) fn lost_macs(before: &[Member], after: &[Member]) -> Vec<String> {
    let has_lost = |old: &&Member| {
        old.fixed_mac.is_some() && after.iter().any(|new| new.id == old.id && new.fixed_mac != old.fixed_mac)
    };
    let describe = |member: &Member| {
        format!(
            "{} has lost its fixed MAC address, which this version of Docker cannot move to the new network \
             {NAME}: recreate the container",
            cli_common::output::name(&member.name)
        )
    };
    before.iter().filter(has_lost).map(describe).collect()
}

impl Member {
    pub(super) fn from_container(container: &InspectedContainer) -> Option<Self> {
        let endpoint = container.endpoint(NAME)?.clone();
        Some(Self {
            id: container.id.as_str().to_owned(),
            name: container.name().to_owned(),
            endpoint,
            fixed_mac: None,
        })
    }

    /// Returns whether the container refers to a network ID other than `id`, which prevents it from starting.
    pub(super) fn has_stale_network(&self, id: &str) -> bool {
        !self.endpoint.network.is_empty() && self.endpoint.network != id
    }

    /// Disables or restores the links from `cli network compose` that pass a project's names to overlayd.
    /// Outside the overlay, Docker must resolve those names itself.
    pub(super) fn with_dns_links(mut self, is_in_overlay: bool) -> Self {
        let suffix = if is_in_overlay { "" } else { DISABLED_LINK };
        for link in self.endpoint.other.get_mut("Links").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some((ZONE, alias)) = link.as_str().and_then(|link| link.split_once(':')) {
                *link = format!("{ZONE}:{}{suffix}", alias.trim_end_matches(DISABLED_LINK)).into();
            }
        }
        self
    }

    /// Returns the body of the request that connects the container to a network with these `subnets`, with
    /// all of its settings.
    pub(super) fn connect_request(&self, subnets: &[Subnet]) -> Value {
        let mut config = self.endpoint.other.clone();
        config.retain(|name, _| !ASSIGNED_FIELDS.contains(&name.as_str()));
        config.extend(self.fixed_mac.as_ref().map(|mac| ("MacAddress".to_owned(), json!(mac))));
        if let Some(fixed) = &self.endpoint.fixed {
            let mut ipam = fixed.other.clone();
            for (name, old) in [("IPv4Address", &fixed.ipv4), ("IPv6Address", &fixed.ipv6)] {
                ipam.extend(translate_address(old, subnets).map(|new| (name.to_owned(), json!(new))));
            }
            config.insert("IPAMConfig".to_owned(), ipam.into());
        }
        json!({"Container": self.id, "EndpointConfig": config})
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_protocol::cluster::settings::Settings;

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
    fn links_to_overlayd_are_disabled_outside_the_overlay_and_restored_in_it() {
        let links = json!(["weft.internal:db", "shop-mq-1:queue"]);
        let member = json!({"id": "1", "name": "web", "endpoint": {"NetworkID": "", "Links": links}});
        let requested = |member: &Member| member.connect_request(&[])["EndpointConfig"]["Links"].clone();
        let outside = serde_json::from_value::<Member>(member).unwrap().with_dns_links(false);
        assert_eq!(requested(&outside), json!(["weft.internal:db.weft-disabled", "shop-mq-1:queue"]));
        assert_eq!(requested(&outside.with_dns_links(true)), links);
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

    /// Returns the network that Docker creates for `request`, given its `default-network-opts`.
    fn create(mut request: Value, defaults: &[(&str, &str)]) -> Network {
        for (name, value) in defaults {
            request["Options"].as_object_mut().unwrap().entry(*name).or_insert(json!(value));
        }
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn dockers_default_options_are_accepted_and_outlive_the_network() {
        let plain = desired_network(&network("10.1.9.1/25", "1400")).unwrap();
        let defaults = [(BINDING_OPTION, "127.0.0.1"), (MTU_OPTION, "9000"), ("unknown", "x")];
        let first = create(plain.create_request(None), &defaults);
        assert!(plain.matches(&first));
        assert_eq!(create(plain.create_request(Some(&first)), &[]).options, first.options);

        // The network follows dockerd's `ip` when it is set, and when it is removed.
        let bound = DesiredNetwork { binding: "192.0.2.1".parse().ok(), ..plain.clone() };
        let second = create(bound.create_request(Some(&first)), &defaults);
        assert!(!bound.matches(&first) && bound.matches(&second) && !plain.matches(&second));
        assert_eq!(second.option(BINDING_OPTION), Some("192.0.2.1"));
        assert_eq!(create(plain.create_request(Some(&second)), &[]).option(BINDING_OPTION), None);
    }

    #[test]
    fn moved_container_keeps_all_that_docker_has_not_assigned() {
        let expected =
            json!({"Links": ["db:database"], "New": 1, "IPAMConfig": {"LinkLocalIPs": ["fe80::7"]}});
        let mut endpoint = json!({"NetworkID": "old", "EndpointID": "e", "IPAddress": "10.1.8.130"});
        endpoint.as_object_mut().unwrap().extend(expected.as_object().unwrap().clone());
        let member: Member =
            serde_json::from_value(json!({"id": "1f", "name": "/db", "endpoint": endpoint})).unwrap();
        let from_journal: Member = serde_json::from_value(json!(member)).unwrap();
        assert_eq!(from_journal.connect_request(&[])["EndpointConfig"], expected);
    }

    #[test]
    fn only_a_fixed_mac_address_is_requested_again_and_reported_if_lost() {
        let endpoint = json!({"NetworkID": "old", "MacAddress": "02:00:00:00:00:01"});
        let generated: Member =
            serde_json::from_value(json!({"id": "1f", "name": "db", "endpoint": endpoint})).unwrap();
        let fixed = [Member { fixed_mac: Some("02:00:00:00:00:01".to_owned()), ..generated.clone() }];
        assert_eq!(generated.connect_request(&[])["EndpointConfig"], json!({}));
        assert_eq!(fixed[0].connect_request(&[])["EndpointConfig"]["MacAddress"], "02:00:00:00:00:01");
        assert!(lost_macs(&fixed, &fixed).is_empty() && lost_macs(&fixed, &[]).is_empty());
        assert!(lost_macs(&fixed, &[generated])[0].starts_with("db has lost"));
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
                member.connect_request(&network.subnets()),
                json!({"Container": "1f", "EndpointConfig": expected})
            );
        }
        assert!(member.has_stale_network("new") && !member.has_stale_network("old"));
    }
}
