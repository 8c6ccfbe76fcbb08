//! Applies [`Change`]s to the overlay device over rtnetlink. Changes to the device itself are sent one by
//! one. Changes to the peers' routes, neighbours and FDB entries are batched.
//!
//! The messages match those of flannel v0.10, except that the MTU and MAC address are set when the device is
//! created, as in newer flannel releases. Otherwise systemd's `MACAddressPolicy=persistent` would change the
//! MAC address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::address::AddressHeaderFlags;
use netlink_packet_route::link::{InfoVxlan, LinkMessage};
use nix::errno::Errno;
use overlay_types::vxlan::LINUX_PORT;
use overlay_types::{Subnet, ipv4};
use rtnetlink::{LinkIpIp, LinkMessageBuilder, LinkUnspec, LinkVxlan, LinkWireguard};

use super::decode::{interface, link_state};
use super::netlink::{Netlink, NetlinkError, failed};
use super::requests::Requests;
use super::state::{Change, KindSpec, KindState, LinkSpec, LinkState, Route, VxlanSpec, VxlanState};

impl Netlink {
    /// Applies one change to the device of `spec`, whose interface index is `index` (unused by
    /// [`Change::CreateLink`]). Removing an object that no longer exists succeeds.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn apply(&self, spec: &LinkSpec, index: u32, change: &Change) -> Result<(), NetlinkError> {
        let what = format!("{}: {change}", spec.name);
        let link = |message| self.handle.link().change(message).execute();
        let outcome = match change {
            Change::CreateLink => {
                return match &spec.kind {
                    KindSpec::Vxlan(options) => self.create_vxlan(spec, options).await,
                    KindSpec::WireGuard => {
                        let link = LinkWireguard::new(&spec.name).mtu(spec.mtu.get().into());
                        self.create_link(spec, link.build()).await
                    }
                    KindSpec::IpIp(local) => {
                        let link = LinkIpIp::new(&spec.name).local(ipv4(*local)).mtu(spec.mtu.get().into());
                        self.create_link(spec, link.build()).await
                    }
                    KindSpec::Tap | KindSpec::Tun => Err(NetlinkError::Other {
                        what,
                        why: "TUN and TAP devices are created through /dev/net/tun".to_owned(),
                    }),
                };
            }
            Change::DeleteLink(_) => {
                self.keep_masqueraded(index).await?;
                self.handle.link().del_ifindex(index).execute().await
            }
            Change::SetMac(mac) => {
                link(LinkUnspec::new_with_ifindex(index).address(mac.octets().to_vec()).build()).await
            }
            Change::SetMtu(mtu) => {
                link(LinkUnspec::new_with_ifindex(index).mtu(mtu.get().into()).build()).await
            }
            Change::SetQueueLength(length) => {
                link(LinkUnspec::new_with_ifindex(index).txqueuelen(*length).build()).await
            }
            Change::SetUp => link(LinkUnspec::new_with_ifindex(index).up().build()).await,
            Change::AddAddress(ip) => {
                // flannel sends no broadcast address; the library would, for anything but a /32.
                let mut request = self.handle.address().add_ip(index, *ip, Subnet::host(*ip).len());
                // Skip duplicate address detection: no other host can have the address, and the check would
                // take a second.
                request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
                request.execute().await
            }
            Change::RemoveAddress(ip, len) => self.handle.address().del_ip(index, *ip, *len).execute().await,
            _ => {
                return self.apply_entries(&spec.name, index, std::slice::from_ref(change)).await;
            }
        };

        match outcome.map_err(failed(what)) {
            Err(e) if e.errno().is_some_and(|errno| is_already_removed(change, errno)) => Ok(()),
            // The kernel binds the UDP port only when the device is brought up.
            Err(e) if *change == Change::SetUp && e.errno() == Some(Errno::EADDRINUSE) => {
                Err(self.port_holders(spec, |_| true).await.map_or(e, |holders| port_taken(spec, &holders)))
            }
            other => other,
        }
    }

    /// Checks that the UDP port of a VXLAN device is free or can be shared. Devices share a port only if
    /// options such as `external` match, which the devices of Cilium and Open vSwitch set.
    ///
    /// # Errors
    /// Fails if an incompatible device uses the port, or the netlink query fails.
    pub async fn check_port(&self, spec: &LinkSpec) -> Result<(), NetlinkError> {
        let others = self.port_holders(spec, |state| state.external).await?;
        if others.is_empty() { Ok(()) } else { Err(port_taken(spec, &others)) }
    }

    /// Returns the names of the other VXLAN devices that are up, use the UDP port of `spec`, and satisfy
    /// `predicate`.
    async fn port_holders(
        &self,
        spec: &LinkSpec,
        predicate: impl Fn(&VxlanState) -> bool,
    ) -> Result<Vec<String>, NetlinkError> {
        let links = self.links().await?;
        let holders = links.iter().filter(|link| {
            let LinkState { kind, up, .. } = link_state(link);
            up && matches!(kind, KindState::Vxlan(state) if state.port == port(spec) && predicate(&state))
        });
        Ok(holders.map(|link| interface(link).name).filter(|name| *name != spec.name).collect())
    }

    /// Applies changes to the peers' entries, in order, on the interface named `device` with index `index`. A
    /// rejected change does not prevent the others. Removing an entry that no longer exists succeeds.
    ///
    /// # Errors
    /// [`NetlinkError::Entries`] lists the changes that the kernel rejected.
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
                // A plan lists these removals first, so that the nexthop ID can be reused.
                Change::RemoveNextHop(_) => next_hops.push(number, index, change),
                Change::SetRoute(Route { to, next_hop: Some(id), .. }) => {
                    next_hops.create_next_hop(number, index, *id, to.base());
                }
                _ => {}
            }
        }

        // A nexthop ID that is in use may belong to another program, so the affected route specifies its
        // gateway directly.
        let failures = self.bulk.send(next_hops).await?;
        let taken: BTreeSet<u32> = failures.into_iter().map(|(number, _)| number).collect();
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
        let failures = self.bulk.send(requests).await?;
        let (shadowed, mut rejected): (Vec<_>, Vec<_>) = failures.into_iter().partition(|(number, errno)| {
            *errno == Errno::EINVAL && change_for_request(changes, *number).is_some_and(has_ipv6_gateway)
        });

        // For IPv6, the kernel rejects a gateway that is covered by another of the host's routes to a larger
        // network. Add a more specific host route to the gateway, and retry.
        let mut requests = Requests::default();
        for (number, _) in shadowed {
            if let Some(change @ Change::SetRoute(route)) = change_for_request(changes, number) {
                requests.push(number, index, &Change::SetRoute(Route::to_gateway(route.to)));
                requests.push(number, index, change);
            }
        }
        let failures = self.bulk.send(requests).await?;
        rejected.extend(failures);

        let mut refused = Vec::new();
        for (number, errno) in rejected {
            if let Some(change) = change_for_request(changes, number)
                && !is_already_removed(change, errno)
            {
                refused.push((change.to_string(), errno));
            }
        }
        if refused.is_empty() {
            return Ok(());
        }
        Err(NetlinkError::Entries { device: device.to_owned(), refused })
    }

    async fn create_link(&self, spec: &LinkSpec, link: LinkMessage) -> Result<(), NetlinkError> {
        self.handle.link().add(link).execute().await.map_err(failed(format!("create {}", spec.name)))
    }

    async fn create_vxlan(&self, spec: &LinkSpec, options: &VxlanSpec) -> Result<(), NetlinkError> {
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
                    "another device already has VNI {} on UDP port {port}: find it with `ip -d link show \
                     type vxlan` and delete it, or set another VNI in the network config",
                    options.vni
                ),
            },
            other => other,
        })
    }
}

/// Returns the UDP port of a VXLAN device.
fn port(spec: &LinkSpec) -> u16 {
    match &spec.kind {
        KindSpec::Vxlan(options) => options.port.unwrap_or(LINUX_PORT),
        _ => LINUX_PORT,
    }
}

/// Builds the error for a VXLAN device whose UDP port is in use. `holders` is empty if no other VXLAN device
/// uses the port.
fn port_taken(spec: &LinkSpec, holders: &[String]) -> NetlinkError {
    let by_holders = match holders {
        [] => String::new(),
        [name] => format!(" by the VXLAN device {name}, which does not share it"),
        names => format!(" by the VXLAN devices {}, which do not share it", names.join(" and ")),
    };
    NetlinkError::Other {
        what: format!("{}: bring it up", spec.name),
        why: format!(
            "UDP port {} is taken{by_holders}: set another Backend.Port in the network config, and restart \
             overlayd on every host",
            port(spec)
        ),
    }
}

/// Returns the change that belongs to the request with this sequence number.
fn change_for_request(changes: &[Change], number: u32) -> Option<&Change> {
    changes.get(usize::try_from(number).ok()?)
}

fn has_ipv6_gateway(change: &Change) -> bool {
    matches!(change, Change::SetRoute(Route { gateway: Some(IpAddr::V6(_)), .. }))
}

fn is_already_removed(change: &Change, errno: Errno) -> bool {
    if matches!(change, Change::RemoveAddress(..)) {
        return matches!(errno, Errno::EADDRNOTAVAIL | Errno::ENODEV);
    }

    let is_removal = matches!(
        change,
        Change::DeleteLink(_) | Change::RemoveRoute(_) | Change::RemoveNeighbour(_) | Change::RemoveFdb(..)
    );
    is_removal && matches!(errno, Errno::ENOENT | Errno::ESRCH | Errno::ENODEV)
}
