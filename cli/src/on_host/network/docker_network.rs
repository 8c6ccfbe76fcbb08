//! What Docker says about its networks and containers, and the command lines that make the network `weft` and put containers there. Pure.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Result, bail};
use overlay::{
    api::runtimes::{NAMED_BRIDGE, Slice},
    types::{Subnet, number},
};
use serde::{Deserialize, Serialize};

use super::{NAME, settings::Layout};

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
const MASQUERADE_OPTION: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// Where `-p` publishes ports, which dockerd's `--ip` sets for docker0.
const BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
/// What Docker takes without [`MTU_OPTION`].
const DEFAULT_MTU: u32 = 1500;

/// A network, as `docker network inspect` prints it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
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

    /// Whether we have made it. Another one of the same name is never touched.
    pub(super) fn is_ours(&self) -> bool {
        self.option(BRIDGE_OPTION) == Some(NAMED_BRIDGE)
    }
}

/// The network `weft` as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredNetwork {
    pub(super) slices: Vec<Slice>,
    pub(super) mtu: u32,
    binding: Option<IpAddr>,
}

impl DesiredNetwork {
    /// It follows Docker's `default` network. That changes only with a restart of Docker, so running containers are never moved unasked.
    pub(super) fn new(layout: &Layout, default: &Network) -> Result<Self> {
        let found = default.subnets();
        let has = |slice: Option<Subnet>| slice.is_some_and(|slice| found.contains(&slice));
        if let Some(slice) = layout.ipv4.slices.docker0.filter(|slice| !found.contains(slice)) {
            let found = found.first().map_or("no address".to_owned(), Subnet::to_string);
            bail!(
                "docker0 has {found} instead of {slice}: run `systemctl restart docker`, and the network {NAME} follows"
            );
        }
        let families = layout.families().filter(|family| has(family.slices.docker0));
        let binding = default.option(BINDING_OPTION).and_then(|address| address.parse::<IpAddr>().ok());
        Ok(Self {
            slices: families.filter_map(|family| family.slices.docker).collect(),
            mtu: default.mtu(),
            binding: binding.filter(|address| !address.is_unspecified()),
        })
    }

    pub(super) fn is(&self, found: &Network) -> bool {
        found.mtu() == self.mtu
            && found.subnets().into_iter().eq(self.slices.iter().map(|slice| slice.subnet))
            && found.option(BINDING_OPTION).and_then(|address| address.parse().ok()) == self.binding
    }

    /// The arguments of `docker` that make it. overlayd masquerades.
    pub(super) fn create(&self) -> Vec<String> {
        let mut words = vec!["network".to_owned(), "create".to_owned(), NAME.to_owned()];
        for slice in &self.slices {
            words.extend(slice.gateway().is_ipv6().then(|| "--ipv6".to_owned()));
            words.push(format!("--subnet={}", slice.subnet));
            words.push(format!("--ip-range={}", slice.automatic));
            words.push(format!("--gateway={}", slice.gateway()));
        }
        words.push(format!("--opt={BRIDGE_OPTION}={NAMED_BRIDGE}"));
        words.push(format!("--opt={MTU_OPTION}={}", self.mtu));
        words.push(format!("--opt={MASQUERADE_OPTION}=false"));
        words.extend(self.binding.map(|address| format!("--opt={BINDING_OPTION}={address}")));
        words
    }

    /// The address that has the same place in this network as `fixed` had in an earlier one.
    fn same_place(&self, fixed: IpAddr) -> Option<IpAddr> {
        let subnet = self.slices.iter().find(|slice| slice.gateway().is_ipv4() == fixed.is_ipv4())?.subnet;
        let host_bits = number(subnet.last()) - number(subnet.base());
        Some(subnet.family().address(number(subnet.base()) | (number(fixed) & host_bits)))
    }
}

/// Makes `docker inspect` print a [`Member`].
pub(super) const MEMBER_FORMAT: &str = r#"--format={"id":{{json .Id}},"name":{{json .Name}},"endpoint":{{json (index .NetworkSettings.Networks "weft")}}}"#;

/// A container in the network, running or not.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) name: String,
    endpoint: Endpoint,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Endpoint {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "Aliases")]
    aliases: Option<Vec<String>>,
    #[serde(rename = "IPAMConfig")]
    fixed: Option<Fixed>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Fixed {
    #[serde(rename = "IPv4Address", default)]
    ipv4: String,
    #[serde(rename = "IPv6Address", default)]
    ipv6: String,
}

impl Member {
    /// Whether it is bound to another network than the one with this ID, so that it cannot start.
    pub(super) fn is_left_behind(&self, id: &str) -> bool {
        !self.endpoint.network.is_empty() && self.endpoint.network != id
    }

    /// The arguments of `docker` that connect it, with its aliases and fixed addresses.
    pub(super) fn connect(&self, wanted: &DesiredNetwork) -> Vec<String> {
        let mut words = vec!["network".to_owned(), "connect".to_owned()];
        words.extend(self.endpoint.aliases.iter().flatten().map(|alias| format!("--alias={alias}")));
        for (option, address) in
            self.endpoint.fixed.iter().flat_map(|it| [("ip", &it.ipv4), ("ip6", &it.ipv6)])
        {
            let address = address.parse().ok().and_then(|address| wanted.same_place(address));
            words.extend(address.map(|address| format!("--{option}={address}")));
        }
        words.extend([NAME.to_owned(), self.id.clone()]);
        words
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::on_host::network::settings::tests::layout;

    fn network(subnet: &str, mtu: &str) -> Network {
        let printed = json!({"IPAM": {"Config": [{"Subnet": subnet}]}, "Options": {MTU_OPTION: mtu}});
        serde_json::from_value(printed).unwrap()
    }

    fn wanted(default: &Network) -> Result<DesiredNetwork> {
        DesiredNetwork::new(
            &layout("WEFT_NETWORK=docker", "FLANNEL_SUBNET=10.1.9.1/24\nFLANNEL_IPV6_SUBNET=fd00::1/64"),
            default,
        )
    }

    #[test]
    fn the_network_changes_only_when_docker0_has() {
        let beside = wanted(&network("10.1.9.1/25", "1400")).unwrap();
        assert!(beside.is(&network("10.1.9.128/25", "1400")), "without IPv6, and with Docker's own MTU");
        assert!(
            !beside.is(&network("10.1.9.128/25", "1450")) && !beside.is(&network("10.1.8.128/25", "1400"))
        );
        for outdated in ["10.1.9.0/24", "10.1.8.0/25"] {
            assert!(wanted(&network(outdated, "1450")).unwrap_err().to_string().contains("restart docker"));
        }
    }

    #[test]
    fn a_container_keeps_its_aliases_and_its_place() {
        let endpoint =
            json!({"NetworkID": "old", "Aliases": ["--db"], "IPAMConfig": {"IPv4Address": "10.1.8.200"}});
        let member: Member =
            serde_json::from_value(json!({"id": "1f", "name": "/db", "endpoint": endpoint})).unwrap();
        let words = member.connect(&wanted(&network("10.1.9.0/25", "1450")).unwrap());
        assert_eq!(words.join(" "), "network connect --alias=--db --ip=10.1.9.200 weft 1f");
        assert!(member.is_left_behind("new") && !member.is_left_behind("old"));
    }
}
