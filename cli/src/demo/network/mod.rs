//! The virtual network of `cli demo`: a bridge that connects three hosts, each with one container behind its
//! `docker0`. Every host and container is a network namespace.
//!
//! | module | holds |
//! |---|---|
//! | [`hosts`] | the hosts' fixed names and addresses |
//! | [`namespace`] | creating network namespaces, and running code in them |
//! | [`device`] | bridges, veth pairs, addresses and routes of a namespace |
//! | [`probe`] | ping and TCP from one namespace to another |

pub(super) mod device;
pub(super) mod hosts;
pub(super) mod namespace;
pub(super) mod probe;
#[cfg(test)]
mod tests;

use anyhow::Result;

use self::hosts::{DOCKER_BRIDGE, DemoHost, DockerBridge, FABRIC_BRIDGE, GATEWAY, HOSTS, UPLINK};
use self::namespace::{DemoNamespace, NamespaceRef};

/// The MTU between the hosts, which is Ethernet's default.
const FABRIC_MTU: u32 = 1500;

/// All namespaces of the demo. The kernel deletes them once this is dropped and their processes have exited.
#[derive(Debug)]
pub(super) struct DemoNetwork {
    /// Holds the bridge that joins the hosts.
    fabric: DemoNamespace,
    /// The hosts, in the order of [`HOSTS`].
    pub(super) hosts: Vec<HostNetwork>,
}

#[derive(Debug)]
pub(super) struct HostNetwork {
    /// Names and address of the host.
    pub(super) host: DemoHost,
    /// The host's own namespace.
    pub(super) namespace: DemoNamespace,
    /// The namespace of its container.
    pub(super) container: DemoNamespace,
}

impl DemoNetwork {
    /// Creates the namespaces and connects the hosts. Containers have no network until
    /// [`HostNetwork::connect_container`].
    ///
    /// # Errors
    /// Fails if the kernel refuses a namespace, device, address or setting; the message says which.
    pub(super) fn build() -> Result<Self> {
        let fabric = DemoNamespace::new("fabric")?;
        fabric.add_bridge(FABRIC_BRIDGE, FABRIC_MTU)?;
        fabric.add_address(FABRIC_BRIDGE, GATEWAY)?;
        let hosts = HOSTS.iter().map(|host| HostNetwork::build(&fabric, *host)).collect::<Result<_>>()?;
        Ok(Self { fabric, hosts })
    }

    /// Returns references with which other processes can find the namespaces.
    ///
    /// # Errors
    /// Fails if a namespace's file cannot be read.
    pub(super) fn namespaces(&self) -> Result<Vec<NamespaceRef>> {
        let host_namespaces = self.hosts.iter().flat_map(|host| [&host.namespace, &host.container]);
        std::iter::once(&self.fabric).chain(host_namespaces).map(DemoNamespace::to_ref).collect()
    }
}

impl HostNetwork {
    fn build(fabric: &DemoNamespace, host: DemoHost) -> Result<Self> {
        let namespace = DemoNamespace::new(host.name)?;
        let container = DemoNamespace::new(host.container)?;
        fabric.add_veth(FABRIC_BRIDGE, host.name, &namespace, UPLINK, FABRIC_MTU)?;
        namespace.add_address(UPLINK, host.cidr())?;
        namespace.add_default_route(GATEWAY.address)?;
        // dockerd does this when it starts; without it the host forwards nothing to its containers.
        namespace.sysctl("net/ipv4/ip_forward", "1")?;
        Ok(Self { host, namespace, container })
    }

    /// Creates `docker0` and connects the container to it, as dockerd would.
    ///
    /// # Errors
    /// Fails if the kernel refuses a device, address or route.
    pub(super) fn connect_container(&self, bridge: &DockerBridge) -> Result<()> {
        self.namespace.add_bridge(DOCKER_BRIDGE, bridge.mtu)?;
        self.namespace.add_address(DOCKER_BRIDGE, bridge.address)?;
        self.namespace.add_veth(DOCKER_BRIDGE, self.host.container, &self.container, UPLINK, bridge.mtu)?;
        self.container.add_address(UPLINK, bridge.container())?;
        self.container.add_default_route(bridge.address.address)
    }
}
