//! What on this host keeps containers' packets from being forwarded, besides packet filters.

use std::net::IpAddr;

use tracing::debug;

use super::Identity;
use crate::masq::FirewallConfig;
use crate::mesh::{Fault, UNTIL_BOOT};
use crate::net::bridge::Bridge;
use crate::net::netlink::{Netlink, NetlinkError};
use crate::net::sysctl;
use crate::networks::{Reached, is_runtime_bridge};
use crate::types::{Family, Subnet};

/// What there is to say where the kernel forwards nothing.
pub(super) fn not_forwarding(family: Family) -> Fault {
    let parameter = sysctl::forwarding(family);
    Fault {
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

/// Whether the kernel sends the tunnel's packets to another host elsewhere than through `uplink`. It certainly should not where a network of
/// this host has that host's address, as `docker compose` may make one. Otherwise it may be meant to.
pub(super) async fn hidden(netlink: &Netlink, peer: IpAddr, uplink: &str) -> Option<Fault> {
    let index = netlink.interface_towards(peer).await.ok()??;
    let host = netlink.of(Family::of(peer)).host_state(None, None).await.ok()?;
    let interface = host.interfaces.iter().find(|interface| interface.index == index)?;
    let name = &interface.name;
    let covers = |reached: &&Reached| reached.interface == *name && reached.network.contains(peer);
    let network = host.networks.iter().find(covers);
    let (what, cure) = match network {
        Some(Reached { network, .. }) => (
            format!(
                "the host's own network {network} at {name} hides {peer}: nothing is sent there through {uplink}"
            ),
            format!("give {name} another network, which contains no host"),
        ),
        None => (
            format!("packets to the host {peer} go through {name} and not through {uplink}"),
            format!("see what `ip route get {peer}` shows"),
        ),
    };
    (name != uplink).then_some(Fault { what, cure, is_guess: network.is_none(), ..Fault::default() })
}

/// Whether the kernel sends packets to another host's `subnet` elsewhere than overlayd's routes do. Rules and tables of other programs
/// go before these.
pub(super) async fn detour(netlink: &Netlink, wanted: &FirewallConfig, subnet: Subnet) -> Option<Fault> {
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
        what: format!("packets to {subnet} go {way} and not through {tunnel}"),
        cure: format!(
            "take away what another program (a VPN, for example) has added there: `ip rule` and `ip route get {}` show it",
            subnet.base()
        ),
        ..Fault::default()
    })
}
