//! Subscribes to rtnetlink notifications about links, addresses and tc filters, so that overlayd can react to
//! changes without waiting for its next periodic check.

use std::io;

use futures_util::StreamExt;
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use nix::libc;
use nix::libc::NETLINK_ROUTE;
use nix::net::if_::if_nametoindex;
use overlay_api::wire::problem::Code;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;

use super::decode::interface;
use crate::problem::log_persistent;

/// Notifies `changed` whenever one of `devices` or any IP address is added, changed or removed, or a qdisc or
/// tc filter is removed from the first of `devices`. Returns when the receiver is dropped.
///
/// If the subscription fails, reports the problem and returns. The periodic reconciliation then finds the
/// changes.
pub(crate) async fn watch_kernel(devices: [String; 2], changed: Sender<()>) {
    let groups =
        [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr, MulticastGroup::Tc];
    let (connection, _handle, mut messages) = match rtnetlink::new_multicast_connection(&groups) {
        Ok(parts) => parts,
        Err(error) => {
            return log_persistent(
                Code::SlowPath,
                &format!(
                    "changes of {} are noticed only every 10 s, because the kernel does not report them: \
                     {error}",
                    devices.join(" and ")
                ),
            );
        }
    };
    let is_ours =
        |index: i32| if_nametoindex(devices[0].as_str()).is_ok_and(|own| i32::try_from(own) == Ok(index));
    // The connection is polled here instead of being spawned, so that it ends together with this function.
    let listen = async {
        while let Some(Ok((message, _))) = messages.next().await {
            let message = match message.payload {
                NetlinkPayload::InnerMessage(message) => message,
                // Notifications were lost.
                NetlinkPayload::Overrun(_) if notify(&changed) => continue,
                NetlinkPayload::Overrun(_) => return,
                _ => continue,
            };
            let concerns_us = match &message {
                RouteNetlinkMessage::NewLink(link) | RouteNetlinkMessage::DelLink(link) => {
                    devices.contains(&interface(link).name)
                }
                RouteNetlinkMessage::NewAddress(_) | RouteNetlinkMessage::DelAddress(_) => true,
                RouteNetlinkMessage::DelQdisc(filter) | RouteNetlinkMessage::DelFilter(filter) => {
                    is_ours(filter.header.index)
                }
                _ => false,
            };
            if concerns_us && !notify(&changed) {
                return;
            }
        }
    };
    tokio::select! { _ = connection => {}, () = listen => {} }
}

/// A subscription to changes of links, addresses, qdiscs and tc filters. The notifications are not parsed,
/// because not every kind of qdisc and filter can be.
pub(crate) struct TopologyChanges(TokioSocket);

impl TopologyChanges {
    /// # Errors
    /// Fails if the socket cannot be opened.
    pub(crate) fn open() -> io::Result<Self> {
        let groups =
            libc::RTMGRP_LINK | libc::RTMGRP_TC | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        let socket = TokioSocket::new(NETLINK_ROUTE)?;
        socket.socket_ref().bind(&SocketAddr::new(0, groups.cast_unsigned()))?;
        Ok(Self(socket))
    }

    /// Waits for a change. This method is cancel safe.
    pub(crate) async fn next(&self) {
        // An error means that notifications were lost, which also indicates a change.
        let _ = self.0.recv_from(&mut [0; 16]).await;
    }

    /// Discards all pending notifications.
    pub(crate) fn drain(&self) {
        while self.0.socket_ref().recv(&mut [0; 16], libc::MSG_DONTWAIT).is_ok() {}
    }
}

/// Notifies, unless a notification is waiting already. Returns whether there is still a receiver.
pub(super) fn notify(changed: &Sender<()>) -> bool {
    !matches!(changed.try_send(()), Err(TrySendError::Closed(())))
}
