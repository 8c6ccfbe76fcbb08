//! Makes [`Change`]s to the overlay's device over rtnetlink: those to the device itself one by one, those to the entries of
//! peers all at once.
//!
//! The messages are those of flannel v0.10, with MTU and MAC given when the device is created, as newer flannels do:
//! systemd's policy for persistent MACs changes only those that were not given.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::address::AddressHeaderFlags;
use netlink_packet_route::link::{InfoVxlan, LinkMessage};
use nix::errno::Errno;
use overlay_api::host_networks::is_overlay_device;
use overlay_types::vxlan::LINUX_PORT;
use overlay_types::{Subnet, ipv4};
use rtnetlink::{LinkIpIp, LinkMessageBuilder, LinkUnspec, LinkVxlan, LinkWireguard};

use super::decode::{interface, link_state};
use super::netlink::{Netlink, NetlinkError, failed};
use super::requests::Requests;
use super::state::{Change, KindSpec, KindState, LinkSpec, LinkState, Route, VxlanSpec, VxlanState};

impl Netlink {
    /// Makes one change to the device of `spec`, whose interface index is `index` (unused by
    /// [`Change::CreateLink`]). Removing what is gone already succeeds.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn apply(&self, spec: &LinkSpec, index: u32, change: &Change) -> Result<(), NetlinkError> {
        let what = format!("{}: {change}", spec.name);
        let link = |message| self.handle.link().change(message).execute();
        let outcome = match change {
            Change::CreateLink => {
                return match &spec.kind {
                    KindSpec::Vxlan(options) => self.create(spec, options).await,
                    KindSpec::WireGuard => {
                        self.create_plain(
                            spec,
                            LinkWireguard::new(&spec.name).mtu(spec.mtu.get().into()).build(),
                        )
                        .await
                    }
                    KindSpec::IpIp(local) => {
                        let link = LinkIpIp::new(&spec.name).local(ipv4(*local)).mtu(spec.mtu.get().into());
                        self.create_plain(spec, link.build()).await
                    }
                    KindSpec::Tap | KindSpec::Tun => {
                        Err(NetlinkError::Other { what, why: "it is made at /dev/net/tun".to_owned() })
                    }
                };
            }
            Change::DeleteLink(_) => {
                self.keep_masqueraded(index).await?;
                self.handle.link().del(index).execute().await
            }
            Change::SetMac(mac) => {
                link(LinkUnspec::new_with_index(index).address(mac.octets().to_vec()).build()).await
            }
            Change::SetMtu(mtu) => {
                link(LinkUnspec::new_with_index(index).mtu(mtu.get().into()).build()).await
            }
            Change::SetQueueLength(length) => {
                link(LinkUnspec::new_with_index(index).txqueuelen(*length).build()).await
            }
            Change::SetUp => link(LinkUnspec::new_with_index(index).up().build()).await,
            Change::AddAddress(ip) => {
                // flannel sends no broadcast address; the library would, for anything but a /32.
                let mut request = self.handle.address().add(index, *ip, Subnet::host(*ip).len());
                // Nobody else can have it, and the kernel would take a second to make sure.
                request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
                request.execute().await
            }
            Change::RemoveAddress(ip, len) => {
                let message = self.handle.address().add(index, *ip, *len).message_mut().clone();
                self.handle.address().del(message).execute().await
            }
            _ => {
                return self.apply_entries(&spec.name, index, std::slice::from_ref(change)).await;
            }
        };
        match outcome.map_err(failed(what)) {
            Err(e) if e.errno().is_some_and(|errno| is_gone_already(change, errno)) => Ok(()),
            // Only then does the kernel open the port.
            Err(e) if *change == Change::SetUp && e.errno() == Some(Errno::EADDRINUSE) => {
                Err(self.holders(spec, |_| true).await.map_or(e, |holders| port_taken(spec, &holders)))
            }
            other => other,
        }
    }

    /// Whether the UDP port of a VXLAN device is free, or other devices share it. They do that only with the same options, such as `external`,
    /// which Cilium's and Open vSwitch's have.
    ///
    /// # Errors
    /// Who has it, or the kernel cannot be asked.
    pub async fn check_port(&self, spec: &LinkSpec) -> Result<(), NetlinkError> {
        let others = self.holders(spec, |state| state.external).await?;
        if let Some(other) = others.iter().find(|name| is_overlay_device(name)) {
            return Err(NetlinkError::Other {
                what: format!("{}: bring it up", spec.name),
                why: format!(
                    "UDP port {} is taken by {other}, which an earlier release has made: restart that network's overlayd too",
                    port(spec)
                ),
            });
        }
        if others.is_empty() { Ok(()) } else { Err(port_taken(spec, &others)) }
    }

    /// The names of other VXLAN devices that have this one's UDP port, and of which this is true.
    async fn holders(
        &self,
        spec: &LinkSpec,
        is_one: impl Fn(&VxlanState) -> bool,
    ) -> Result<Vec<String>, NetlinkError> {
        let links = self.links().await?;
        let holders = links.iter().filter(|link| {
            let LinkState { kind, up, .. } = link_state(link);
            up && matches!(kind, KindState::Vxlan(state) if state.port == port(spec) && is_one(&state))
        });
        Ok(holders.map(|link| interface(link).name).filter(|name| *name != spec.name).collect())
    }

    /// Makes changes to the entries of peers, in this order, on the device called `device` of index `index`. A refusal does
    /// not keep the others out. Removing what is gone already succeeds.
    ///
    /// # Errors
    /// [`NetlinkError::Entries`] names what the kernel refuses.
    pub async fn apply_entries(
        &self,
        device: &str,
        index: u32,
        changes: &[Change],
    ) -> Result<(), NetlinkError> {
        let numbered = || (0_u32..).zip(changes);
        let mut next_hops = Requests::default();
        for (number, change) in numbered() {
            match change {
                // First in a plan, so that the number is free.
                Change::RemoveNextHop(_) => next_hops.push(number, index, change),
                Change::SetRoute(Route { to, next_hop: Some(id), .. }) => {
                    next_hops.create_next_hop(number, index, *id, to.base());
                }
                _ => {}
            }
        }
        // A number that is taken may be another program's: such a route names its next hop itself.
        let taken: BTreeSet<u32> = self.bulk.send(next_hops).await?.into_iter().map(|(n, _)| n).collect();
        let mut requests = Requests::default();
        for (number, change) in numbered() {
            match change {
                Change::SetRoute(route) if taken.contains(&number) => {
                    requests.push(number, index, &Change::SetRoute(Route::to_peer(route.to)));
                }
                Change::RemoveNextHop(_) => {}
                change => requests.push(number, index, change),
            }
        }
        let (hidden, refused): (Vec<_>, Vec<_>) =
            self.bulk.send(requests).await?.into_iter().partition(|(number, errno)| {
                *errno == Errno::EINVAL && of(changes, *number).is_some_and(is_by_ipv6_gateway)
            });
        // Another route of the host's, to a larger network, leads to the gateway's address, which the kernel does not take for IPv6 then. One
        // to the address alone comes before that.
        let mut requests = Requests::default();
        for (number, change) in hidden.into_iter().filter_map(|(n, _)| Some((n, of(changes, n)?))) {
            if let Change::SetRoute(route) = change {
                requests.push(number, index, &Change::SetRoute(Route::to_gateway(route.to)));
                requests.push(number, index, change);
            }
        }
        let refused =
            refused.into_iter().chain(self.bulk.send(requests).await?).filter_map(|(number, errno)| {
                let change = of(changes, number)?;
                (!is_gone_already(change, errno)).then(|| (change.to_string(), errno))
            });
        let refused: Vec<(String, Errno)> = refused.collect();
        if refused.is_empty() {
            return Ok(());
        }
        Err(NetlinkError::Entries { device: device.to_owned(), refused })
    }

    async fn create_plain(&self, spec: &LinkSpec, link: LinkMessage) -> Result<(), NetlinkError> {
        self.handle.link().add(link).execute().await.map_err(failed(format!("create {}", spec.name)))
    }

    async fn create(&self, spec: &LinkSpec, options: &VxlanSpec) -> Result<(), NetlinkError> {
        let mut link = LinkMessageBuilder::<LinkVxlan>::new(&spec.name)
            .id(options.vni.get())
            .dev(options.parent)
            .append_info_data(match options.local {
                IpAddr::V4(ip) => InfoVxlan::Local(ip),
                IpAddr::V6(ip) => InfoVxlan::Local6(ip),
            })
            .ttl(0)
            .tos(0)
            .learning(options.learning)
            .proxy(false)
            .rsc(false)
            .l2miss(false)
            .l3miss(false);
        if let Some(port) = options.port {
            link = link.port(port);
        }
        if options.gbp {
            link = link.gbp();
        }
        let link = link.txqueuelen(0).mtu(spec.mtu.get().into()).address(spec.mac.octets().to_vec());
        let port = options.port.unwrap_or(LINUX_PORT);
        let outcome = self.handle.link().add(link.build()).execute().await;
        outcome.map_err(failed(format!("create {}", spec.name))).map_err(|e| match e {
            NetlinkError::Kernel { what, errno: Errno::EEXIST } => NetlinkError::Other {
                what,
                why: format!(
                    "another device already has VNI {} on UDP port {port}: find it with `ip -d link show type vxlan` \
                     and delete it, or set another VNI in the network config",
                    options.vni
                ),
            },
            other => other,
        })
    }
}

/// The UDP port of a VXLAN device.
fn port(spec: &LinkSpec) -> u16 {
    match &spec.kind {
        KindSpec::Vxlan(options) => options.port.unwrap_or(LINUX_PORT),
        _ => LINUX_PORT,
    }
}

/// The error of a VXLAN device whose UDP port these have, or others.
fn port_taken(spec: &LinkSpec, holders: &[String]) -> NetlinkError {
    let whose = match holders {
        [] => String::new(),
        [name] => format!(" by the VXLAN device {name}, which does not share it"),
        names => format!(" by the VXLAN devices {}, which do not share it", names.join(" and ")),
    };
    NetlinkError::Other {
        what: format!("{}: bring it up", spec.name),
        why: format!(
            "UDP port {} is taken{whose}: set another Backend.Port in the network config, and restart overlayd on every host",
            port(spec)
        ),
    }
}

/// The change that a request of this number was for.
fn of(changes: &[Change], number: u32) -> Option<&Change> {
    changes.get(usize::try_from(number).ok()?)
}

fn is_by_ipv6_gateway(change: &Change) -> bool {
    matches!(change, Change::SetRoute(Route { gateway: Some(IpAddr::V6(_)), .. }))
}

fn is_gone_already(change: &Change, errno: Errno) -> bool {
    matches!(
        change,
        Change::DeleteLink(_) | Change::RemoveRoute(_) | Change::RemoveNeighbour(_) | Change::RemoveFdb(..)
    ) && matches!(errno, Errno::ENOENT | Errno::ESRCH | Errno::ENODEV)
}
