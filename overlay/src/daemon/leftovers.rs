//! Removes the kernel state of a network that this host no longer serves. overlayd leaves that state in place
//! when it exits, so that containers stay connected.

use std::collections::BTreeSet;
use std::io;

use futures_util::future::LocalBoxFuture;
use overlay_api::wire::env::Previous;
use overlay_types::{DeviceName, Family, Vni};
use tracing::warn;

use crate::backend::{DeviceError, remove_devices};
use crate::host::handover;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::family_number;
use crate::host::kernel::nftables::owner::Nftables;
use crate::netfilter::{Firewall, FirewallConfig, RuleScope};
use crate::services::balancer;

/// Removes the devices, routes and firewall rules of one address family. `previous_env` is the text of the
/// `subnet.env` that names the network. For `prefer_nft`, see [`Firewall::find`].
///
/// # Errors
/// Fails if a netlink request fails.
pub(super) fn remove<'a>(
    netlink: &'a Netlink,
    nftables: &'a Nftables,
    family: Family,
    previous_env: &'a str,
    vni: Vni,
    prefer_nft: bool,
) -> LocalBoxFuture<'a, Result<(), DeviceError>> {
    Box::pin(async move {
        balancer::remove(nftables, family, vni).await;
        let is_leftover = |number, name: &str| number == family_number(family) && is_table_of(vni, name);
        if let Err(error) = nftables.remove_leftovers(is_leftover) {
            warn!("cannot remove the rules for {family}: {error}");
        }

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
        if let Some(firewall) = Firewall::find(nftables, no_rules, Some(network), prefer_nft) {
            firewall.remove().await;
        }
        Ok(())
    })
}

/// Removes the nftables tables of a network in all families, except for those with the name `kept`.
///
/// # Errors
/// Fails if the kernel refuses to delete a table.
pub(super) fn remove_tables(nftables: &Nftables, vni: Vni, kept: Option<&str>) -> io::Result<()> {
    // Usually no handover process runs. If one keeps the isolation tables, their removal reports the error.
    handover::dismiss(vni).ok();
    nftables.remove_leftovers(|_, name| is_table_of(vni, name) && kept != Some(name))
}

/// A table's name ends with its VNI. Those that trace IPv6 add a suffix.
fn is_table_of(vni: Vni, name: &str) -> bool {
    name.trim_end_matches("-ipv6").ends_with(&format!("-{vni}"))
}
