//! [`Netlink`], overlayd's rtnetlink client. This file opens the sockets, reads links, addresses, routes,
//! neighbours and FDB entries, and removes devices. Sibling modules add further methods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::{Stream, TryStreamExt};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage, Stats64};
use netlink_packet_route::route::RouteMessage;
use nix::errno::Errno;
use overlay_types::{Family, Subnet, VtepMac};
use rtnetlink::packet_core::Parseable;
use rtnetlink::{Handle, RouteMessageBuilder};
use tokio::task::spawn_blocking;
use tracing::debug;

use super::bulk::BulkSocket;
use super::decode::{interface, link_state, local_address, output_interface, route, stable_address};
use super::requests::DumpKind;
use super::state::{KindState, LinkState, Observed};
use super::{conntrack, responses, sysctl};
use crate::host::underlay::iface::Interface;

/// A netlink request that failed.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The kernel rejected the request that `what` describes.
    #[error("{what}: {}{}", errno.desc(), hint(*errno))]
    Kernel { what: String, errno: Errno },
    /// The kernel rejected some of the peers' entries. The others were applied.
    #[error("{device}: {}", describe_rejections(refused))]
    Entries {
        device: String,
        /// The description and errno of each rejected change.
        refused: Vec<(String, Errno)>,
    },
    /// Any other failure, such as a missing or malformed response.
    #[error("{what}: {why}")]
    Other { what: String, why: String },
    #[error("netlink socket: {0}")]
    Socket(#[from] std::io::Error),
}

/// Returns whether `address` is an IPv6 link-local address, which the kernel assigns to every device
/// automatically.
pub(super) fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

fn hint(errno: Errno) -> &'static str {
    match errno {
        Errno::EPERM => " (overlayd needs CAP_NET_ADMIN: run it as root)",
        Errno::EACCES => " (either the sysctl disable_ipv6 or a security module such as SELinux forbids it)",
        Errno::EOPNOTSUPP => " (the kernel may lack the module for that)",
        _ => "",
    }
}

/// Describes the first few rejected changes, and counts the rest.
fn describe_rejections(refused: &[(String, Errno)]) -> String {
    const NAMED: usize = 5;
    let named =
        refused.iter().take(NAMED).map(|(what, errno)| format!("{what}: {}{}", errno.desc(), hint(*errno)));
    let others = refused.len().checked_sub(NAMED + 1).map(|others| format!("and {} more", others + 1));
    named.chain(others).collect::<Vec<_>>().join("; ")
}

impl NetlinkError {
    pub(crate) fn errno(&self) -> Option<Errno> {
        match self {
            Self::Kernel { errno, .. } => Some(*errno),
            Self::Entries { .. } | Self::Other { .. } | Self::Socket(_) => None,
        }
    }
}

/// Returns a function for `map_err` that converts an rtnetlink error, with `what` describing the request.
pub(super) fn failed(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> NetlinkError {
    move |error| match error {
        rtnetlink::Error::NetlinkError(message) => {
            NetlinkError::Kernel { what: what.into(), errno: Errno::from_raw(-message.code) }
        }
        other => NetlinkError::Other { what: what.into(), why: other.to_string() },
    }
}

/// Collects a dump, and repeats it if a concurrent change may have made the kernel skip an entry.
async fn dump<T, S>(what: &str, start: impl Fn() -> S) -> Result<Vec<T>, NetlinkError>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    const ATTEMPTS: u32 = 50;
    for _ in 1..ATTEMPTS {
        match start().try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            listed => return listed.map_err(failed(what)),
        }
    }
    start().try_collect().await.map_err(failed(what))
}

/// An rtnetlink client for the network namespace in which it was opened. Its queries apply to one address
/// family, initially IPv4.
#[derive(Clone)]
pub struct Netlink {
    pub(super) family: Family,
    pub(super) handle: Handle,
    /// The socket for batches and dumps of the peers' entries, of which there may be thousands.
    pub(super) bulk: BulkSocket,
    /// The kernel's name for VXLAN devices; tests use another name, to simulate a kernel without them.
    vxlan: InfoKind,
}

impl Netlink {
    /// Opens the socket. Must be called within a tokio runtime, which then serves it.
    ///
    /// # Errors
    /// Fails if the socket cannot be opened.
    pub fn open() -> Result<Self, NetlinkError> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        tokio::spawn(connection);
        Ok(Self { family: Family::V4, handle, bulk: BulkSocket::open()?, vxlan: InfoKind::Vxlan })
    }

    /// Returns a client that shares the sockets and queries the addresses, routes and neighbours of `family`.
    #[must_use]
    pub fn for_family(&self, family: Family) -> Self {
        Self { family, ..self.clone() }
    }

    /// Returns the address and prefix length in a message, if the address is in this client's family.
    pub(super) fn address(&self, message: &AddressMessage) -> Option<(IpAddr, u8)> {
        local_address(message).filter(|(ip, _)| Family::of(*ip) == self.family)
    }

    /// Simulates a kernel without VXLAN devices, for tests.
    #[must_use]
    pub fn without_vxlan(self) -> Self {
        Self { vxlan: InfoKind::Other("weft-none".to_owned()), ..self }
    }

    pub(super) async fn links(&self) -> Result<Vec<LinkMessage>, NetlinkError> {
        dump("list links", || self.handle.link().dump().execute()).await
    }

    /// Lists the addresses of all interfaces, in both families.
    pub(super) async fn addresses(&self) -> Result<Vec<AddressMessage>, NetlinkError> {
        dump("list addresses", || self.handle.address().dump().execute()).await
    }

    /// Lists the addresses of one interface, in both families.
    pub(super) async fn addresses_of(&self, interface: u32) -> Result<Vec<AddressMessage>, NetlinkError> {
        dump("list addresses", || self.handle.address().dump().match_ifindex(interface).execute()).await
    }

    /// Lists the assignments of this address to interfaces.
    pub(super) async fn assignments(&self, address: IpAddr) -> Result<Vec<AddressMessage>, NetlinkError> {
        let names = [AddressAttribute::Address(address), AddressAttribute::Local(address)];
        let mut all = self.addresses().await?;
        all.retain(|message| names.iter().any(|name| message.attributes.contains(name)));
        Ok(all)
    }

    /// Lists all interfaces with their addresses.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn interfaces(&self) -> Result<Vec<Interface>, NetlinkError> {
        let links = self.links().await?;
        let mut interfaces: Vec<Interface> = links.iter().map(interface).collect();
        let addresses = self.addresses().await?;
        for message in &addresses {
            if let (Some((ip, _)), Some(interface)) =
                (stable_address(message), interfaces.iter_mut().find(|i| i.index == message.header.index))
            {
                interface.addresses.push(ip);
            }
        }
        Ok(interfaces)
    }

    /// Returns the interface through which the kernel would send to `address`, or `None` if there is no route
    /// or the route rejects packets.
    ///
    /// # Errors
    /// Fails if the netlink request fails.
    pub async fn interface_towards(&self, address: IpAddr) -> Result<Option<u32>, NetlinkError> {
        Ok(self.lookup_route(address).await?.as_ref().and_then(output_interface))
    }

    /// Looks up the route to `address`, like `ip route get`.
    pub(super) async fn lookup_route(&self, address: IpAddr) -> Result<Option<RouteMessage>, NetlinkError> {
        let length = Subnet::host(address).len();
        let query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(address, length).build();
        let what = format!("route to {address}");
        let lookup = self.handle.route().lookup(query).map_err(failed(&what))?;
        match lookup.execute().try_next().await.map_err(failed(what)) {
            Ok(route) => Ok(route),
            Err(e) if e.errno().is_some() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Lists the resolved neighbours of the device `name`, with their MAC addresses.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn neighbours(&self, name: &str) -> Result<Vec<(VtepMac, IpAddr)>, NetlinkError> {
        let Some(link) = self.link(name).await? else { return Ok(Vec::new()) };
        let neighbour = move |body: &[u8]| responses::any_neighbour(body, link.index);
        Ok(self.bulk.list((DumpKind::Neighbours, self.family), neighbour).await?)
    }

    /// Reads the device `name` with its addresses, routes, neighbours, FDB entries and nexthop objects.
    ///
    /// # Errors
    /// Fails if a netlink request fails. A missing device is not an error.
    pub async fn observe(&self, name: &str) -> Result<Observed, NetlinkError> {
        let family = self.family;
        let has_next_hops = family == Family::V4 && sysctl::supports_next_hops();
        let Some(link) = self.link(name).await? else {
            return Ok(Observed { has_next_hops, ..Observed::default() });
        };
        let index = link.index;

        let addresses = self.addresses_of(index).await?;
        let neighbour = move |body: &[u8]| responses::neighbour(body, index);
        let neighbours = self.bulk.list((DumpKind::Neighbours, family), neighbour).await?;
        let fdb = match link.kind {
            KindState::Vxlan(_) => self.bulk.list((DumpKind::Fdb, family), neighbour).await?,
            _ => Vec::new(), // only VXLAN FDB entries have a remote address
        };
        let routes =
            self.bulk.list((DumpKind::Routes, family), move |body| responses::route(body, index)).await?;
        let next_hops = if has_next_hops {
            self.bulk.list((DumpKind::NextHops, family), move |body| responses::next_hop(body, index)).await?
        } else {
            Vec::new()
        };
        Ok(Observed {
            link: Some(link),
            addresses: addresses
                .iter()
                .filter_map(|message| self.address(message))
                .filter(|(ip, _)| !is_ipv6_link_local(*ip))
                .collect(),
            routes: routes.into_iter().collect(),
            neighbours: neighbours.into_iter().map(|(mac, ip)| (ip, mac)).collect(),
            fdb: fdb.into_iter().collect(),
            next_hops: next_hops.into_iter().collect(),
            has_next_hops,
        })
    }

    /// Whether an interface has this address.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn has_address(&self, address: IpAddr) -> Result<bool, NetlinkError> {
        Ok(!self.assignments(address).await?.is_empty())
    }

    /// Whether any table has a route to exactly this network.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn has_route(&self, to: Subnet) -> Result<bool, NetlinkError> {
        Ok(self.for_family(to.family()).routes().await?.iter().filter_map(route).any(|route| route.to == to))
    }

    /// Returns the device `name`, if it exists.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn link(&self, name: &str) -> Result<Option<LinkState>, NetlinkError> {
        Ok(self.find(name).await?.as_ref().map(link_state))
    }

    /// Returns the traffic counters of the device `name`, if it exists.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn counts(&self, name: &str) -> Result<Option<Stats64>, NetlinkError> {
        let link = self.find(name).await?;
        Ok(link.iter().flat_map(|link| &link.attributes).find_map(|attribute| match attribute {
            LinkAttribute::Stats64(counts) => Some(*counts),
            _ => None,
        }))
    }

    async fn find(&self, name: &str) -> Result<Option<LinkMessage>, NetlinkError> {
        let what = format!("look up {name}");
        let mut links = self.handle.link().dump().match_name(name).execute();
        match links.try_next().await.map_err(failed(what)) {
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(None),
            result => result,
        }
    }

    /// Whether there is a device of this index.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn has_link(&self, index: u32) -> Result<bool, NetlinkError> {
        let mut links = self.handle.link().dump().match_ifindex(index).execute();
        match links.try_next().await.map_err(failed(format!("look up interface {index}"))) {
            Ok(link) => Ok(link.is_some()),
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Deletes the device `name`, if it is there.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn delete_link(&self, name: &str) -> Result<(), NetlinkError> {
        let Some(link) = self.link(name).await? else { return Ok(()) };
        match self
            .handle
            .link()
            .del_ifindex(link.index)
            .execute()
            .await
            .map_err(failed(format!("delete {name}")))
        {
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(()),
            deleted => deleted,
        }
    }

    /// Keeps the connections that are masqueraded to the addresses of a device that is about to be replaced.
    pub(super) async fn keep_masqueraded(&self, index: u32) -> Result<(), NetlinkError> {
        for (address, _) in self.addresses_of(index).await?.iter().filter_map(local_address) {
            // The request fails on a kernel without conntrack, which has no such connections anyway.
            if let Ok(Err(error)) = spawn_blocking(move || conntrack::keep_masqueraded(address)).await {
                debug!("connections that are masqueraded to {address} cannot be kept: {error}");
            }
        }
        Ok(())
    }

    /// Whether the kernel has VXLAN devices. Loads the module if there is one.
    ///
    /// # Errors
    /// Fails if the netlink request fails, or this process lacks the permission to create devices.
    pub async fn has_vxlan(&self) -> Result<bool, NetlinkError> {
        self.has_kind(self.vxlan.clone()).await
    }

    /// Tests support for a kind of device, by trying to create one without its required options. A kernel
    /// that supports the kind rejects the options (`EINVAL` from `vxlan_validate`), and any other kernel
    /// rejects the kind. No device is created in either case.
    async fn has_kind(&self, kind: InfoKind) -> Result<bool, NetlinkError> {
        let what = format!("check support for {kind} devices");
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)]));
        match self.handle.link().add(message).execute().await.map_err(failed(what)) {
            Err(e) if e.errno() == Some(Errno::EINVAL) => Ok(true),
            Err(e) if e.errno() == Some(Errno::EOPNOTSUPP) => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Lists all routes except those through `interfaces`. This avoids parsing the overlay's own routes, of
    /// which there may be thousands.
    pub(super) async fn routes_except(
        &self,
        interfaces: BTreeSet<u32>,
    ) -> Result<Vec<RouteMessage>, NetlinkError> {
        let read = move |body: &[u8]| {
            let is_wanted = responses::interface(body).is_none_or(|index| !interfaces.contains(&index));
            is_wanted.then(|| RouteMessage::parse(body).ok()).flatten()
        };
        Ok(self.bulk.list((DumpKind::Routes, self.family), read).await?)
    }

    /// Returns the destinations of the routes through this interface.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn destinations(&self, interface: u32) -> Result<Vec<Subnet>, NetlinkError> {
        let read = move |body: &[u8]| {
            let is_wanted = responses::interface(body) == Some(interface);
            let message = is_wanted.then(|| RouteMessage::parse(body).ok()).flatten()?;
            route(&message).filter(|route| !route.is_reserving()).map(|route| route.to)
        };
        Ok(self.bulk.list((DumpKind::Routes, self.family), read).await?)
    }

    pub(super) async fn routes(&self) -> Result<Vec<RouteMessage>, NetlinkError> {
        let family = match self.family {
            Family::V4 => AddressFamily::Inet,
            Family::V6 => AddressFamily::Inet6,
        };
        dump("list routes", || self.handle.route().dump().match_family(family).execute()).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_denied_change_names_the_likely_cause() {
        let describe = |errno| describe_rejections(&[("add an address".to_owned(), errno)]);
        assert!(describe(Errno::EACCES).contains("disable_ipv6"));
        assert!(describe(Errno::EPERM).contains("CAP_NET_ADMIN"));
    }

    #[tokio::test]
    #[ignore = "needs root: tests/run"]
    async fn vxlan_support_is_detected_without_creating_a_device() {
        let netlink = Netlink::open().unwrap();
        let devices = async || {
            let all = netlink.interfaces().await.unwrap();
            all.iter().filter(|i| i.name.starts_with("vxlan")).count()
        };
        let before = devices().await;
        assert!(netlink.has_vxlan().await.unwrap(), "these tests need root and the vxlan module");
        assert!(!netlink.clone().without_vxlan().has_vxlan().await.unwrap());
        assert_eq!(devices().await, before, "the check created a device");
    }
}
