//! Cleans up a host on which overlayd has stopped for good. This implements `-clean-up`, and the same step of
//! `cli cluster down`.
//!
//! Each step removes only what it finds, so the clean-up can be repeated, and changes nothing on a host that
//! has never run overlayd.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{anyhow, ensure};
use futures_util::future::LocalBoxFuture;
use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::env::Previous;
use overlay_types::{Family, Subnet, Vni};

use super::leftovers;
use crate::backend::fast_path::restore_conntrack;
use crate::host::claim::claimed_vnis;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::state::Change;
use crate::host::kernel::topology::LinkInfo;
use crate::host::kernel::traffic_control::Slot;
use crate::host::system::file;
use crate::netfilter::rules::docker_table;
use crate::netfilter::{firewall, tunnel_filter};
use crate::services::balancer;

/// What happens to the network's devices, and to the routes and rules that carry the containers' packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Devices {
    /// They stay, so that flanneld can take over without cutting a connection.
    Keep,
    Remove,
}

/// Removes the kernel state of the network that `subnet_file` names.
///
/// # Errors
/// Fails if an overlayd serves that network, or the kernel refuses a change.
pub fn clean_up(subnet_file: &Path, devices: Devices) -> LocalBoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let outcome = remove_all(subnet_file, devices).await;
        outcome.map_err(|error| anyhow!("cannot clean up this host: {error}"))
    })
}

async fn remove_all(subnet_file: &Path, devices: Devices) -> anyhow::Result<()> {
    let subnet_env = match file::read(subnet_file, false) {
        // After a reboot, at most the filter of an encrypted network exists.
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| anyhow!("{}: {error}", subnet_file.display()))?,
    };
    let leases = Family::ALL.map(|family| Previous::parse_family(family, &subnet_env));
    let subnets: Vec<Subnet> = leases.iter().filter_map(|lease| lease.subnet).collect();

    let netlink = Netlink::open()?;
    let links = netlink.topology().await?;
    let tunnels: Vec<&LinkInfo> = links.iter().filter(|link| is_tunnel_of(link, &subnets)).collect();
    let vni = tunnels.iter().find_map(|tunnel| vni_of(&tunnel.name)).unwrap_or(Vni::DEFAULT);
    let served = claimed_vnis();
    ensure!(!served.contains(&vni), "overlayd is running: stop it first, and then its fallback server");

    let nftables = Nftables::start();

    // No packet may bypass conntrack once it has its own settings back.
    for link in &links {
        netlink.remove_filters(link, Slot::fast_path(vni)).await?;
    }
    for tunnel in &tunnels {
        netlink.remove_filters(tunnel, Slot::TUNNEL).await?;
    }

    for (family, lease) in Family::ALL.into_iter().zip(&leases) {
        match devices {
            Devices::Remove => {
                leftovers::remove(&netlink, &nftables, family, &subnet_env, vni, false).await?;
            }
            Devices::Keep => {
                balancer::remove(&nftables, family, vni).await;
                if let Some(network) = lease.network {
                    leave_to_flanneld(&netlink.for_family(family), network, &tunnels).await?;
                }
            }
        }
        // An encrypted network counts as VNI 1.
        if vni == Vni::DEFAULT {
            tunnel_filter::remove(&nftables, family, true).await?;
        }
    }
    remove_tables(&nftables, vni, devices)?;

    // All networks of a host share conntrack.
    if served.is_empty() {
        restore_conntrack(&nftables, subnet_file)
            .map_err(|error| anyhow!("conntrack's settings: {error}"))?;
    }
    Ok(())
}

fn is_tunnel_of(link: &LinkInfo, subnets: &[Subnet]) -> bool {
    is_overlay_device(&link.name) && subnets.iter().any(|subnet| link.addresses.contains(&subnet.base()))
}

/// Returns the VNI in a name such as `flannel.2`. Only the devices of the `vxlan` backend have one.
fn vni_of(device: &str) -> Option<Vni> {
    let number: u64 = device.rsplit_once('.')?.1.parse().ok()?;
    Vni::try_from(number).ok()
}

/// Removes the routes and the rules of `iptables` that flanneld does not have.
async fn leave_to_flanneld(netlink: &Netlink, network: Subnet, tunnels: &[&LinkInfo]) -> anyhow::Result<()> {
    netlink.keep_only_peer_routes(network).await?;
    for tunnel in tunnels {
        let routes = netlink.observe(&tunnel.name).await?.routes;
        let reserving = routes.iter().filter(|route| route.is_reserving());
        let changes: Vec<Change> = reserving.map(|route| Change::RemoveRoute(*route)).collect();
        netlink.apply_entries(&tunnel.name, tunnel.index, &changes).await?;
    }
    Ok(firewall::leave_to_flanneld(network).await?)
}

fn remove_tables(nftables: &Nftables, vni: Vni, devices: Devices) -> anyhow::Result<()> {
    // dockerd would drop the containers' packets, and flanneld has no rules against that.
    let kept = (devices == Devices::Keep).then(|| docker_table::name(vni));
    leftovers::remove_tables(nftables, vni, kept.as_deref()).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => anyhow!("{error}; stop overlayd-names.service, which may own it"),
        _ => error.into(),
    })
}
