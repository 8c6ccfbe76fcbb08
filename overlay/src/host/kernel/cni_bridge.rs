//! Detects and removes a CNI bridge that still has an address from one of the host's earlier subnets. The CNI
//! `bridge` plugin never removes such an address, and refuses to start containers on that bridge.

use std::net::IpAddr;

use overlay_types::Subnet;

use super::netlink::{Netlink, NetlinkError, is_ipv6_link_local};

/// The fix that is suggested to the operator when containers still use an earlier subnet.
pub const STOP_CONTAINERS: &str =
    "stop the containers that are there, or move them to other hosts (in Kubernetes: kubectl drain)";

/// The address of a bridge in a subnet that the host no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaleAddress {
    pub address: IpAddr,
    pub has_containers: bool,
}

impl StaleAddress {
    /// Returns whether the address prevents new containers from starting. The `bridge` plugin adds a second
    /// IPv6 address to a bridge, but not a second IPv4 address.
    pub fn blocks_new_containers(self) -> bool {
        self.has_containers && self.address.is_ipv4()
    }
}

impl Netlink {
    /// Returns a stale address of the bridge `name`, if it has one. For each address family in `subnets`, the
    /// bridge's addresses are stale unless they include the gateway address of a current subnet.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn stale_address(
        &self,
        name: &str,
        subnets: &[Subnet],
    ) -> Result<Option<StaleAddress>, NetlinkError> {
        for subnet in subnets {
            let Some(bridge) = self.for_family(subnet.family()).container_bridge(name).await? else { break };
            let gateway = |subnet: &Subnet| format!("{}/{}", subnet.first_host(), subnet.len());
            if subnets.iter().any(|subnet| bridge.addresses.contains(&gateway(subnet))) {
                continue;
            }
            let mut addresses =
                bridge.addresses.iter().filter_map(|text| text.split('/').next()?.parse().ok());
            if let Some(address) = addresses.find(|address| !is_ipv6_link_local(*address)) {
                return Ok(Some(StaleAddress { address, has_containers: bridge.containers_mtu.is_some() }));
            }
        }
        Ok(None)
    }

    /// Returns the bridge's stale address, if any, and in that case deletes the bridge unless it has
    /// containers. The plugin recreates it for the next container.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn remove_stale_bridge(
        &self,
        name: &str,
        subnets: &[Subnet],
    ) -> Result<Option<StaleAddress>, NetlinkError> {
        let stale = self.stale_address(name, subnets).await?;
        if stale.is_some_and(|stale| !stale.has_containers) {
            self.delete_link(name).await?;
        }
        Ok(stale)
    }
}
