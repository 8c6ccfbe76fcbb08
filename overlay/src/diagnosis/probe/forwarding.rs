//! What on this host keeps containers' packets from being forwarded, besides packet filters.

use std::fs::read_to_string;
use std::net::IpAddr;

use tracing::debug;

use super::{Identity, ProbeContext};
use crate::diagnosis::explain::interface::OtherInterface;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::sysctl;
use crate::host::runtimes::is_runtime_bridge;
use crate::host::underlay::networks::ReachedBy;
use crate::problem::Code;
use crate::types::{Family, Routing, Subnet};
use crate::wire::mesh::{Fault, UNTIL_BOOT};

/// What there is to say where the kernel forwards nothing.
pub(super) fn not_forwarding(family: Family) -> Fault {
    let parameter = sysctl::forwarding(family);
    Fault {
        code: Code::IpForward,
        what: format!("it forwards no packets of containers: {parameter} is 0"),
        cure: format!("{UNTIL_BOOT}run: sysctl -w {parameter}=1"),
        ..Fault::default()
    }
}

/// Devices on the way of this host's containers that are down or from which nothing is forwarded. `net.ipv4.ip_forward`, which is
/// for all, is told apart from these.
pub(crate) async fn shut_devices(netlink: &Netlink, me: &Identity) -> Vec<Fault> {
    let bridges = netlink.bridges().await.unwrap_or_default();
    let bridge = Bridge::of_containers(&bridges, me.subnet).map_or(me.bridge.as_str(), |bridge| &bridge.name);
    let mut faults = Vec::new();
    if netlink.link(bridge).await.is_ok_and(|link| link.is_some_and(|link| !link.up)) {
        faults.push(Fault {
            code: Code::IpForward,
            what: format!("{bridge} is down, so containers cannot reach other hosts"),
            // Whoever makes the bridge at the next boot brings it up.
            cure: if is_runtime_bridge(bridge) {
                format!("run: ip link set {bridge} up")
            } else {
                "bring it up there".to_owned()
            },
            ..Fault::default()
        });
    }
    if me.subnet.family() == Family::V4 && sysctl::forwards(Family::V4) == Some(true) {
        let tunnel = me.device;
        let shut = [bridge, tunnel.as_str()]
            .into_iter()
            .filter(|device| sysctl::forwards_from(device) == Some(false));
        faults.extend(shut.map(|device| Fault {
            code: Code::IpForward,
            what: format!(
                "nothing that comes from {device} is forwarded, so containers cannot reach other hosts"
            ),
            cure: if device == tunnel.as_str() || is_runtime_bridge(device) {
                // sysctl takes a slash for the dot in a name.
                format!("{UNTIL_BOOT}run: sysctl -w net.ipv4.conf.{}.forwarding=1", device.replace('.', "/"))
            } else {
                "turn on its forwarding there".to_owned()
            },
            ..Fault::default()
        }));
    }
    faults
}

/// Whether the kernel's way to another host leads elsewhere than through the interface that overlayd uses.
pub(super) async fn other_interface(netlink: &Netlink, peer: IpAddr, own: &ProbeContext) -> Option<Fault> {
    let netlink = netlink.of(Family::of(peer));
    let index = netlink.interface_towards(peer).await.ok()??;
    let host = netlink.host_state(None, None).await.ok()?;
    let name = &host.interfaces.iter().find(|it| it.index == index && it.name != own.uplink)?.name;
    let network_of = |interface: &str| {
        let mut networks = host.networks.iter().filter(|it| matches!(it.by, ReachedBy::Address { .. }));
        networks.find(|it| it.interface == interface && it.network.contains(peer)).map(|it| it.network)
    };
    let is_bridge = netlink.bridges().await.ok()?.iter().any(|bridge| bridge.index == index);
    let is_neighbour = netlink.neighbours(name).await.ok()?.iter().any(|(_, ip)| *ip == peer);
    let found = OtherInterface {
        peer,
        name,
        network: network_of(name),
        is_bridge_without_peer: is_bridge && !is_neighbour,
        uplink: &own.uplink,
        address: own.address,
        is_in_uplinks_network: network_of(&own.uplink).is_some(),
        is_strict: peer.is_ipv4() && has_strict_rp_filter(&own.uplink),
    };
    Some(found.fault())
}

/// Whether the kernel drops what arrives at `device` if the answer would leave elsewhere. The higher of two values counts.
fn has_strict_rp_filter(device: &str) -> bool {
    let read = |name| read_to_string(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter")).unwrap_or_default();
    read("all").max(read(device)).trim() == "1"
}

/// Whether the kernel sends packets to another host's `subnet` elsewhere than overlayd's routes do. Rules and tables of other programs
/// go before these.
pub(super) async fn detour(netlink: &Netlink, context: &ProbeContext, subnet: Subnet) -> Option<Fault> {
    let wanted = &context.wanted;
    let tunnel = wanted.device;
    let is_right =
        |name: &str| [Some(tunnel), wanted.uplink].into_iter().flatten().any(|it| it.as_str() == name);
    let found = async {
        let towards = netlink.interface_towards(subnet.base()).await?;
        let interfaces = netlink.interfaces().await?;
        Ok::<_, NetlinkError>(
            towards.and_then(|index| interfaces.into_iter().find(|interface| interface.index == index)),
        )
    }
    .await;
    let way = match found {
        Ok(Some(interface)) if is_right(&interface.name) => return None,
        Ok(Some(interface)) => format!("through {}", interface.name),
        Ok(None) => "nowhere".to_owned(),
        Err(error) => {
            debug!("looking for the way to {subnet}: {error}");
            return None;
        }
    };
    Some(Fault {
        code: Code::Routes,
        what: format!("packets to {subnet} go {way} and not through {tunnel}"),
        cure: if context.routing == Routing::Cloud {
            format!("add a route to {} through the gateway of {tunnel}", wanted.network)
        } else {
            format!(
                "take away what another program (a VPN, for example) has added there: `ip rule` and `ip route get {}` show it",
                subnet.base()
            )
        },
        ..Fault::default()
    })
}
