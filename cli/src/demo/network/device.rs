//! Devices, addresses and routes of a [`DemoNamespace`], set through route-netlink; the `ip` program is not
//! needed.
//!
//! Every error names the namespace, the device and the action that failed.

use std::net::Ipv4Addr;
use std::os::fd::RawFd;

use anyhow::{Context, Result, bail};
use futures_util::TryStreamExt;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{Handle, LinkBridge, LinkUnspec, RouteMessageBuilder};

use super::namespace::DemoNamespace;

/// An address with its network's prefix length, such as `192.168.31.63/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cidr {
    /// The address, host bits included.
    pub(crate) address: Ipv4Addr,
    /// Prefix length in bits.
    pub(crate) prefix_len: u8,
}

impl std::fmt::Display for Cidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_len)
    }
}

impl std::str::FromStr for Cidr {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (address, len) = text
            .split_once('/')
            .with_context(|| format!("`{text}` is not an address with a prefix length (192.168.31.63/24)"))?;
        let address =
            address.parse().with_context(|| format!("`{text}` does not begin with an IPv4 address"))?;
        let prefix_len = len.parse().with_context(|| format!("`{text}` does not end in a prefix length"))?;
        if prefix_len > 32 {
            bail!("`{text}`: an IPv4 prefix length is at most 32");
        }
        Ok(Self { address, prefix_len })
    }
}

impl DemoNamespace {
    /// Creates a bridge and brings it up; with `mtu` 0 it keeps the kernel's default.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub(crate) fn add_bridge(&self, device: &str, mtu: u32) -> Result<()> {
        self.netlink(async |handle| {
            let mut bridge = LinkBridge::new(device).up();
            if mtu != 0 {
                bridge = bridge.mtu(mtu);
            }
            Ok(handle.link().add(bridge.build()).execute().await?)
        })
        .with_context(|| format!("{}: cannot add bridge {device}", self.name()))
    }

    /// Connects this namespace's `bridge` to the namespace `other` with a veth pair, and brings both ends up.
    /// `port_name` names the end at the bridge, and `peer_name` the end in `other`.
    ///
    /// # Errors
    /// Fails if the bridge does not exist or the kernel refuses.
    pub(crate) fn add_veth(
        &self,
        bridge: &str,
        port_name: &str,
        other: &DemoNamespace,
        peer_name: &str,
        mtu: u32,
    ) -> Result<()> {
        let fd = other.raw_fd();
        self.netlink(async |handle| {
            let controller = index_of(&handle, bridge).await?;
            handle.link().add(veth(port_name, peer_name, fd, mtu)).execute().await?;
            let attach = LinkUnspec::new_with_name(port_name).controller(controller).up().build();
            Ok(handle.link().set(attach).execute().await?)
        })
        .with_context(|| {
            format!(
                "{}: cannot connect {bridge} to {} by the veth pair {port_name}",
                self.name(),
                other.name()
            )
        })?;
        other.set_up(peer_name)
    }

    /// Brings a device up.
    ///
    /// # Errors
    /// Fails if there is no such device.
    pub(crate) fn set_up(&self, device: &str) -> Result<()> {
        self.netlink(async |handle| {
            Ok(handle.link().set(LinkUnspec::new_with_name(device).up().build()).execute().await?)
        })
        .with_context(|| format!("{}: cannot bring up {device}", self.name()))
    }

    /// Adds an address to a device.
    ///
    /// # Errors
    /// Fails if there is no such device or it has the address already.
    pub(crate) fn add_address(&self, device: &str, cidr: Cidr) -> Result<()> {
        self.netlink(async |handle| {
            let index = index_of(&handle, device).await?;
            Ok(handle.address().add_ip(index, cidr.address.into(), cidr.prefix_len).execute().await?)
        })
        .with_context(|| format!("{}: cannot add the address {cidr} to {device}", self.name()))
    }

    /// Adds a default route through `gateway`.
    ///
    /// # Errors
    /// Fails if no device reaches the gateway, or there is a default route already.
    pub(crate) fn add_default_route(&self, gateway: Ipv4Addr) -> Result<()> {
        self.netlink(async |handle| {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(gateway).build();
            Ok(handle.route().add(route).execute().await?)
        })
        .with_context(|| format!("{}: cannot add a default route through {gateway}", self.name()))
    }
}

/// Builds the netlink request for a veth pair. The kernel creates the peer directly in the other namespace,
/// so its name cannot collide with a device in this one.
fn veth(port_name: &str, peer_name: &str, peer_namespace: RawFd, mtu: u32) -> LinkMessage {
    let end = |name: &str| {
        let builder = LinkUnspec::new_with_name(name);
        if mtu == 0 { builder } else { builder.mtu(mtu) }
    };
    let peer = end(peer_name).setns_by_fd(peer_namespace).build();
    let mut message = end(port_name).build();
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Veth),
        LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(peer)])),
    ]));
    message
}

async fn index_of(handle: &Handle, device: &str) -> Result<u32> {
    let mut links = handle.link().dump().match_name(device.to_owned()).execute();
    match links.try_next().await {
        Ok(Some(link)) => Ok(link.header.index),
        Ok(None) => bail!("there is no device {device}"),
        Err(err) => Err(err).with_context(|| format!("there is no device {device}")),
    }
}
