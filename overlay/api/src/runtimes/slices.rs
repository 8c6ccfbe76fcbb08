//! Divides a host's subnet into slices for `docker0` and for the Docker and podman networks named `weft`, and
//! checks their bridges. This module performs no I/O.
//!
//! Docker refuses networks that overlap, so each bridge has a slice of its own. Other hosts know only the
//! whole subnet.
//!
//! | the host has | docker0 | Docker's `weft` | podman's `weft` |
//! |---|---|---|---|
//! | Docker | first half | second half | |
//! | both | first quarter | second half | second quarter |
//! | podman | | | second half |

use std::net::IpAddr;
use std::ops::RangeInclusive;

use overlay_types::{Subnet, number};

use super::Runtime;
use crate::wire::mesh::node_report::ContainerBridge;
use crate::wire::problem::Code;

/// The default bridge of dockerd.
pub const DOCKER_BRIDGE: &str = "docker0";
/// The bridge of Docker's `weft` network.
pub const NAMED_BRIDGE: &str = "weft0";
/// The bridge of podman's `weft` network. It exists only while containers run there.
pub const PODMAN_BRIDGE: &str = "weft1";
/// On a host without docker0, this bridge holds the subnet's first address, where overlayd answers DNS.
/// podman's own DNS server is on [`PODMAN_BRIDGE`].
pub const DNS_BRIDGE: &str = "weft-dns";
/// The bridges that have containers in a divided subnet.
pub const BRIDGES: [&str; 3] = [DOCKER_BRIDGE, NAMED_BRIDGE, PODMAN_BRIDGE];

/// The minimum number of host bits of a subnet that can be halved. Each half then has 8 addresses.
const MIN_HOST_BITS: u8 = 4;

/// Which runtimes share a subnet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Runtimes {
    pub docker: bool,
    pub podman: bool,
}

/// The slices of a host's subnet. The slices of an absent runtime are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Slices {
    pub docker0: Option<Subnet>,
    pub docker: Option<Slice>,
    pub podman: Option<Slice>,
}

impl Slices {
    /// Divides `subnet` among `runtimes`. Returns `None` if the subnet is too small.
    pub fn divide(subnet: Subnet, runtimes: Runtimes) -> Option<Self> {
        let [first, second] = halves(subnet)?;
        let second = Some(Slice::new(second)?);
        Some(match (runtimes.docker, runtimes.podman) {
            (false, false) => Self::default(),
            (true, false) => Self { docker0: Some(first), docker: second, podman: None },
            (false, true) => Self { podman: second, ..Self::default() },
            (true, true) => {
                let [docker0, podman] = halves(first)?;
                Self { docker0: Some(docker0), docker: second, podman: Some(Slice::new(podman)?) }
            }
        })
    }
}

/// The address range of a runtime's `weft` network. The runtime assigns addresses from the first half, which
/// leaves the second half for static addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slice {
    pub subnet: Subnet,
    pub automatic: Subnet,
    fixed: Subnet,
}

impl Slice {
    /// Splits `subnet` into its automatic and static halves. Returns `None` if the subnet is too small.
    pub fn new(subnet: Subnet) -> Option<Self> {
        let [automatic, fixed] = halves(subnet)?;
        Some(Self { subnet, automatic, fixed })
    }

    /// Lets the runtime assign the static half too. This suits Docker, which takes the lowest free address,
    /// and so reaches that half only when the first one is full.
    #[must_use]
    pub fn widened(self) -> Self {
        Self { automatic: self.subnet, ..self }
    }

    pub fn is_wide(self) -> bool {
        self.automatic == self.subnet
    }

    /// Returns the address before the broadcast address, which is reserved for the
    /// [probes](crate::wire::mesh::probe_address).
    pub fn reserved(self) -> IpAddr {
        self.subnet.family().address(number(self.subnet.last()) - 1)
    }

    pub fn gateway(self) -> IpAddr {
        self.subnet.first_host()
    }

    /// The first and the last address that the runtime assigns.
    pub fn automatic_range(self) -> [IpAddr; 2] {
        let [_, last_usable] = self.fixed_range();
        [self.subnet.family().address(number(self.gateway()) + 1), self.automatic.last().min(last_usable)]
    }

    /// Returns the first and the last static address.
    pub fn fixed_range(self) -> [IpAddr; 2] {
        [self.fixed.base(), self.subnet.family().address(number(self.reserved()) - 1)]
    }
}

fn halves(subnet: Subnet) -> Option<[Subnet; 2]> {
    if subnet.len() > subnet.family().bits() - MIN_HOST_BITS {
        return None;
    }

    let half = |address| Subnet::containing(address, subnet.len() + 1);
    Some([half(subnet.base())?, half(subnet.last())?])
}

/// Whether `network` is a half or a quarter of a subnet with the prefix length `len`.
pub(crate) fn has_size_of_slice(network: Subnet, len: u8) -> bool {
    matches!(network.len().checked_sub(len), Some(1 | 2))
}

/// Returns whether `name` is the bridge of Docker's or podman's `weft` network, and has an address in
/// `subnet`.
pub fn is_named_bridge(name: &str, addresses: &[IpAddr], subnet: Subnet) -> bool {
    [NAMED_BRIDGE, PODMAN_BRIDGE].contains(&name) && addresses.iter().any(|address| subnet.contains(*address))
}

/// Returns the addresses that containers can have in the `weft` network in the second half of `subnet`.
pub fn named_range(subnet: Subnet) -> Option<RangeInclusive<IpAddr>> {
    let [_, second] = halves(subnet)?;
    let [first, last] = Slice::new(second)?.widened().automatic_range();
    Some(first..=last)
}

/// The gateway of the slice that has the last addresses of `subnet`.
pub fn last_gateway(subnet: Subnet) -> Option<IpAddr> {
    halves(subnet).map(|[_, second]| second.first_host())
}

impl ContainerBridge {
    /// The bridge's network, if that is `subnet` or a slice of it.
    pub fn network_in(&self, subnet: Subnet) -> Option<Subnet> {
        let networks = self.addresses.iter().filter_map(|address| address.parse::<Subnet>().ok());
        let mut inside = networks.filter(|network| subnet.contains_subnet(*network));
        inside.find(|network| *network == subnet || has_size_of_slice(*network, subnet.len()))
    }
}

/// Returns the problems of the `named` bridges, which are those of the `weft` networks (Docker's, then
/// podman's). Each message includes the fix. `primary` is the bridge that has, or should have, the subnet's
/// first address.
pub fn faults(
    subnet: Subnet,
    mtu: u16,
    primary: &ContainerBridge,
    named: &[Option<ContainerBridge>; 2],
) -> Vec<(Code, String)> {
    const SHOW_ADVICE: &str = "run `cli network show` there, which says why";
    // If `primary` has a different subnet, that is reported elsewhere, and the runtime must be restarted
    // anyway.
    let Some(primary_network) = primary.network_in(subnet) else { return Vec::new() };

    let mut found = Vec::new();
    if primary.name.is_none() && primary_network != subnet && named[0].is_none() {
        let text = format!(
            "docker0 has only {primary_network} of {subnet}, and Docker has no weft network: {SHOW_ADVICE}"
        );
        found.push((Code::BridgeAddress, text));
    }

    for (name, bridge) in [NAMED_BRIDGE, PODMAN_BRIDGE].into_iter().zip(named) {
        let Some(bridge) = bridge else { continue };
        let runtime = Runtime::from_bridge(name);
        if bridge.network_in(subnet).is_none() {
            let fix = if runtime == Runtime::Docker { SHOW_ADVICE } else { runtime.new_subnet_advice() };
            let text = format!(
                "{name} has no address in {subnet}, so other hosts cannot reach the containers in the weft \
                 network: {fix}"
            );
            found.push((Code::BridgeAddress, text));
        } else if let Some(container_mtu) = bridge.containers_mtu.filter(|found| *found > u32::from(mtu)) {
            let text = format!(
                "containers in the weft network have an MTU of {container_mtu} and the overlay has {mtu}, \
                 so large datagrams can be lost: {}",
                runtime.new_subnet_advice()
            );
            found.push((Code::ContainerMtu, text));
        }
    }
    found
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const BOTH: Runtimes = Runtimes { docker: true, podman: true };

    fn divided(subnet: &str, runtimes: Runtimes) -> Option<[String; 3]> {
        let Slices { docker0, docker, podman } = Slices::divide(subnet.parse().unwrap(), runtimes)?;
        let all = [docker0, docker.map(|slice| slice.subnet), podman.map(|slice| slice.subnet)];
        Some(all.map(|slice| slice.map_or_default(|slice| slice.to_string())))
    }

    #[test]
    fn each_runtime_has_slices_of_its_own() {
        let slices_for = |runtimes| divided("10.1.9.0/24", runtimes).unwrap();
        assert_eq!(slices_for(Runtimes { podman: false, ..BOTH }), ["10.1.9.0/25", "10.1.9.128/25", ""]);
        assert_eq!(slices_for(Runtimes { docker: false, ..BOTH }), ["", "", "10.1.9.128/25"]);
        assert_eq!(slices_for(BOTH), ["10.1.9.0/26", "10.1.9.128/25", "10.1.9.64/26"]);
        let ipv6 = divided("fd00:0:0:9::/64", BOTH).unwrap();
        assert_eq!(ipv6, ["fd00:0:0:9::/66", "fd00:0:0:9:8000::/65", "fd00:0:0:9:4000::/66"]);
    }

    #[test]
    fn fixed_and_automatic_ranges_do_not_overlap() {
        let subnet = "10.1.9.0/24".parse().unwrap();
        let slice = Slices::divide(subnet, BOTH).unwrap().docker.unwrap();
        assert_eq!(slice.automatic_range().map(|ip| ip.to_string()), ["10.1.9.130", "10.1.9.191"]);
        assert_eq!(slice.fixed_range().map(|ip| ip.to_string()), ["10.1.9.192", "10.1.9.253"]);
        assert_eq!(last_gateway(subnet), Some(slice.gateway()));
    }

    #[test]
    fn a_named_network_that_is_missing_or_outdated_is_a_fault() {
        let bridge = |address: &str, mtu| ContainerBridge {
            name: None,
            addresses: vec![address.to_owned()],
            containers_mtu: Some(mtu),
        };
        let fault_messages = |first, named| {
            let all = faults("10.1.9.0/24".parse().unwrap(), 1450, &bridge(first, 1450), &named);
            all.iter().map(|(code, text)| format!("{code}: {text}")).collect::<Vec<_>>().join("\n")
        };
        let valid_bridge = || Some(bridge("10.1.9.129/25", 1450));
        assert_eq!(fault_messages("10.1.9.1/24", [None, None]), "");
        assert_eq!(fault_messages("10.1.9.1/25", [valid_bridge(), None]), "");
        assert!(fault_messages("10.1.9.1/25", [None, None]).contains("Docker has no weft network"));
        let mtu_fault = fault_messages("10.1.9.1/25", [Some(bridge("10.1.9.129/25", 1500)), None]);
        assert!(
            mtu_fault.starts_with("container-mtu: ") && mtu_fault.ends_with("restart Docker"),
            "{mtu_fault}"
        );
        let moved = fault_messages("10.1.9.1/26", [valid_bridge(), Some(bridge("10.1.8.65/26", 1450))]);
        assert!(
            moved.starts_with("bridge-address: weft1 has no address")
                && moved.contains("podman's containers"),
            "{moved}"
        );
    }

    #[test]
    fn a_small_subnet_is_not_divided() {
        assert!(divided("10.1.9.0/26", BOTH).is_some());
        assert_eq!(divided("10.1.9.0/27", BOTH), None);
        assert_eq!(divided("10.1.9.0/28", Runtimes { podman: false, ..BOTH }), None);
    }
}
