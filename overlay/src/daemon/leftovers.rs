//! Removes the kernel state of a network that this host no longer serves. overlayd leaves that state in place
//! when it exits, so that containers stay connected.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use overlay_api::wire::env::Previous;
use overlay_types::{DeviceName, Family, Vni};
use tracing::warn;

use crate::backend::{DeviceError, remove_devices};
use crate::host::kernel::netlink::Netlink;
use crate::netfilter::{
    Firewall, FirewallConfig, RuleScope, direct_routes, source_check, unpublished, unused_addresses,
};
use crate::services::balancer;

/// Removes the devices, routes and firewall rules of one address family. `previous_env` is the text of the
/// `subnet.env` that names the network. For `prefer_nft`, see [`Firewall::find`].
///
/// # Errors
/// Fails if a netlink request fails.
pub(super) fn remove<'a>(
    netlink: &'a Netlink,
    family: Family,
    previous_env: &'a str,
    vni: Vni,
    prefer_nft: bool,
) -> LocalBoxFuture<'a, Result<(), DeviceError>> {
    Box::pin(async move {
        remove_source_check(family, vni);
        remove_direct_routing_rules(family, vni);
        open_unpublished_ports(family, vni);
        remove_unused_address_rules(family, vni);
        balancer::remove(family, vni).await;
        let Previous { network, subnet } = Previous::parse_family(family, previous_env);
        let Some((network, subnet)) = network.zip(subnet) else { return Ok(()) };
        let netlink = netlink.for_family(family);
        let devices = remove_devices(&netlink, vni, &[network], |_| false).await?;
        netlink.reconcile_service_routes(network, &BTreeSet::new()).await?;
        netlink.reconcile_routes(&[network], &BTreeSet::new(), |_| false).await?;
        let no_rules = FirewallConfig {
            network,
            subnet,
            vni,
            device: DeviceName::new(devices.first().map_or("", String::as_str)),
            uplink: None,
            scope: RuleScope::Network,
            ip_masq: false,
            random_ports: false,
            forward: false,
            docker: false,
            dns: false,
            is_divided: false,
        };
        if let Some(firewall) = Firewall::find(no_rules, Some(network), prefer_nft) {
            firewall.remove().await;
        }
        Ok(())
    })
}

pub(super) fn remove_source_check(family: Family, vni: Vni) {
    if let Err(error) = source_check::remove(family, vni) {
        warn!(
            "cannot remove the source check for {family}, which drops new hosts' packets until it expires: \
             {error}"
        );
    }
}

pub(super) fn remove_direct_routing_rules(family: Family, vni: Vni) {
    if let Err(error) = direct_routes::remove(family, vni) {
        warn!("cannot remove the rules of direct routing for {family}: {error}");
    }
}

pub(super) fn open_unpublished_ports(family: Family, vni: Vni) {
    if let Err(error) = unpublished::remove(family, vni) {
        warn!("cannot remove the rules of PublishedPortsOnly for {family}: {error}");
    }
}

pub(super) fn remove_unused_address_rules(family: Family, vni: Vni) {
    if let Err(error) = unused_addresses::remove(family, vni) {
        warn!("cannot remove the rules for unused {family} addresses: {error}");
    }
}
