//! Explains lost probes, and suggests a fix, when the kernel routes to a peer through an interface other than
//! overlayd's underlay interface (the uplink).

use std::net::IpAddr;

use overlay_api::wire::mesh::{Fault, Fix};
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;

/// The interface by which the kernel reaches `peer`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OtherInterface<'a> {
    pub(crate) peer: IpAddr,
    pub(crate) name: &'a str,
    /// The interface's connected network, if it contains the peer's address.
    pub(crate) network: Option<Subnet>,
    /// Whether the interface is a bridge on which the peer is not a neighbour, such as a bridge of
    /// `docker compose`.
    pub(crate) is_bridge_without_peer: bool,
    /// The interface that overlayd uses, and the address there.
    pub(crate) uplink: &'a str,
    pub(crate) address: IpAddr,
    pub(crate) is_in_uplinks_network: bool,
    /// Whether `rp_filter` is 1 for the uplink.
    pub(crate) is_strict: bool,
}

impl OtherInterface<'_> {
    pub(crate) fn fault(&self) -> Fault {
        let Self { peer, name, uplink, address, .. } = *self;
        match self.network {
            Some(network) if self.is_bridge_without_peer => Fault::new(
                Code::HostAddress,
                format!(
                    "the host's own network {network} at {name} hides {peer}: nothing is sent there through \
                     {uplink}"
                ),
                format!("give {name} another network, which contains no host"),
            ),
            // A loose `rp_filter` would let the peer's packets in, but ours would still take that route.
            None if self.is_in_uplinks_network => Fault::new(
                Code::HostAddress,
                format!("{peer} is on the LAN of {uplink}, but a route sends its packets through {name}"),
                format!("remove that route, or exclude the LAN from the VPN: `ip route get {peer}` shows it"),
            ),
            // The uplink is correct, but the route goes through a VPN or a second NIC.
            network if self.is_strict && (self.is_in_uplinks_network || network.is_none()) => {
                let what = format!(
                    "the kernel drops packets from {peer} on {uplink}, because its own route to that host \
                     goes through {name} (rp_filter)"
                );
                Fault::with_fix(Code::HostAddress, what, Fix::LoosenRpFilter(uplink.to_owned()))
            }
            network => {
                let mut what = format!(
                    "overlayd uses the address {address} of {uplink}, but this host reaches {peer} through \
                     {name}"
                );
                if self.is_strict {
                    what += ", and rp_filter drops packets that arrive on another interface";
                }
                let fix = format!(
                    "restart overlayd with -iface={name} (FLANNELD_IFACE={name}), or correct the route to \
                     {peer}"
                );
                let fault = Fault::with_fix(Code::HostAddress, what, Fix::RestartOverlayd);
                Fault { fix, is_guess: network.is_none(), ..fault }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fix_depends_on_the_interface_and_rp_filter() {
        let nic = OtherInterface {
            peer: [10, 77, 0, 12].into(),
            name: "eth1",
            network: "10.77.0.0/24".parse().ok(),
            is_bridge_without_peer: false,
            uplink: "eth0.7",
            address: [10, 8, 0, 6].into(),
            is_in_uplinks_network: false,
            is_strict: true,
        };
        for (interface, expected, is_guess) in [
            (nic, "-iface=eth1", false),
            (OtherInterface { is_bridge_without_peer: true, ..nic }, "give eth1 another network", false),
            (OtherInterface { is_in_uplinks_network: true, ..nic }, "eth0/7.rp_filter=2", false),
            (
                OtherInterface { network: None, is_in_uplinks_network: true, ..nic },
                "remove that route",
                false,
            ),
            (OtherInterface { network: None, ..nic }, "eth0/7.rp_filter=2", false),
            (OtherInterface { network: None, is_strict: false, ..nic }, "-iface=eth1", true),
        ] {
            let fault = interface.fault();
            assert!(fault.fix.contains(expected) && fault.is_guess == is_guess, "{interface:?}: {fault:?}");
        }
    }
}
