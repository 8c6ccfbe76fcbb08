//! Installs the forwarding and masquerading rules for the saved subnet after a reboot, on a host that cannot
//! open its tunnel yet because it has no underlay address or no snapshot.

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::host_networks::{HostNetworks, ReachableNetwork, ReachedBy};
use overlay_api::wire::env::Previous;
use overlay_api::wire::saved_subnet::SavedSubnet;
use overlay_types::{DeviceName, Family, Routing};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::firewall::Firewall;
use super::rules::FirewallConfig;
use super::rules::scope::ScopeChoice;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::saved_config::read_config;

/// Maintains the firewall rules for the subnet from before the reboot, until `tasks` is dropped. Without
/// masquerading, containers could not reach external networks. No tunnel exists yet, so the rules are those
/// of a backend without a tunnel.
pub(crate) async fn maintain_rules(
    config: &Config,
    saved: &SavedSubnet,
    uplink: Option<&str>,
    netlink: &Netlink,
    nftables: &Nftables,
    tasks: &mut JoinSet<()>,
) {
    let saved_config = read_config(&config.persistent_file("config.json"));
    let Some(saved_config) = saved_config.filter(|_| config.subnet_file.exists()) else { return };
    let routing = saved_config.backend.routing();
    for family in Family::ALL {
        let previous = Previous::parse_family(family, &saved.subnet_env);
        let Some((network, subnet)) = previous.network.zip(previous.subnet) else { continue };
        let netlink = netlink.for_family(family);
        // If the overlay's address exists, the host did not reboot and only `subnet.env` was deleted. The
        // tunnel and its rules are still in place.
        if netlink.has_address(subnet.base()).await.unwrap_or(true) {
            continue;
        }
        let Ok(host) = netlink.host_state(None, Some(network)).await else { continue };
        let is_foreign =
            |r: &ReachableNetwork| !routing.uses_host_routes() || !matches!(r.by, ReachedBy::Route(_));
        let networks = HostNetworks::new(network, host.networks.into_iter().filter(is_foreign));
        let rule_set = ScopeChoice::for_host(&networks, subnet);
        let wanted = FirewallConfig {
            network,
            subnet,
            vni: saved_config.backend.vni(),
            device: DeviceName::new(uplink.unwrap_or("lo")),
            uplink: None,
            scope: rule_set.scope,
            is_divided: rule_set.is_divided,
            ip_masq: config.ip_masq,
            random_ports: config.random_ports,
            forward: config.forward_rules,
            // Without the tunnel, these rules would accept packets from the uplink that must arrive only
            // through the tunnel.
            docker: config.docker_forward_rules && routing != Routing::Tunnel && uplink.is_some(),
            dns: config.dns.is_some() && network == saved_config.network,
        };
        if let Some(firewall) = Firewall::find(nftables, wanted, None, saved_config.nftables) {
            let unmasqueraded = watch::channel(saved_config.unmasqueraded.clone()).1;
            let (rule_set, hosts) = (watch::channel(rule_set).1, watch::channel(None).1);
            tasks.spawn(firewall.maintain(config.iptables_resync, rule_set, unmasqueraded, hosts).boxed());
        }
    }
}
