//! Frees the bridge of the CNI plugins from the address of an earlier subnet. The plugin `bridge` never does, and starts no container behind it.

use std::net::IpAddr;

use overlay_types::Subnet;

use super::netlink::{Netlink, NetlinkError, is_made_by_itself};

/// What an operator does about containers in an earlier subnet.
pub const STOP_CONTAINERS: &str =
    "stop the containers that are there, or move them to other hosts (in Kubernetes: kubectl drain)";

/// The address of a bridge in a subnet that the host no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlierAddress {
    pub address: IpAddr,
    pub has_containers: bool,
}

impl EarlierAddress {
    /// The plugin adds a second IPv6 address to a bridge, but no second IPv4 address.
    pub fn blocks_new_containers(self) -> bool {
        self.has_containers && self.address.is_ipv4()
    }
}

impl Netlink {
    /// An address of the bridge `name` that has the family of one of this host's `subnets`, and is not that subnet's gateway.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn earlier_address(
        &self,
        name: &str,
        subnets: &[Subnet],
    ) -> Result<Option<EarlierAddress>, NetlinkError> {
        for subnet in subnets {
            let Some(bridge) = self.of(subnet.family()).containers(name).await? else { break };
            let gateway = |subnet: &Subnet| format!("{}/{}", subnet.first_host(), subnet.len());
            if subnets.iter().any(|subnet| bridge.addresses.contains(&gateway(subnet))) {
                continue;
            }
            let mut addresses =
                bridge.addresses.iter().filter_map(|text| text.split('/').next()?.parse().ok());
            if let Some(address) = addresses.find(|address| !is_made_by_itself(*address)) {
                return Ok(Some(EarlierAddress { address, has_containers: bridge.containers_mtu.is_some() }));
            }
        }
        Ok(None)
    }

    /// The same, and removes such a bridge if it has no containers. The plugin makes it anew for the next one.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn free_bridge(
        &self,
        name: &str,
        subnets: &[Subnet],
    ) -> Result<Option<EarlierAddress>, NetlinkError> {
        let earlier = self.earlier_address(name, subnets).await?;
        if earlier.is_some_and(|earlier| !earlier.has_containers) {
            self.delete_link(name).await?;
        }
        Ok(earlier)
    }
}
