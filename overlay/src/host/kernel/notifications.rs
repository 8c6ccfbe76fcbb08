//! The kernel's notifications about changed links, addresses and filters.

use std::io;

use futures_util::StreamExt;
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use nix::libc;
use nix::net::if_::if_nametoindex;
use overlay_api::wire::problem::Code;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;

use super::decode::interface;
use crate::problem::log_lasting;

/// Notifies `changed` whenever one of `devices` or any IPv4 address is added, changed or removed, or a filter at the first of
/// `devices` is removed. Ends when the receiver is dropped.
///
/// If the kernel gives no notifications, logs that and ends; changes are then found by the periodic comparison.
pub(crate) async fn watch_kernel(devices: [String; 2], changed: Sender<()>) {
    let groups =
        [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr, MulticastGroup::Tc];
    let (connection, _handle, mut messages) = match rtnetlink::new_multicast_connection(&groups) {
        Ok(parts) => parts,
        Err(error) => {
            return log_lasting(
                Code::SlowPath,
                &format!(
                    "changes of {} are noticed only every 10 s, because the kernel does not report them: {error}",
                    devices.join(" and ")
                ),
            );
        }
    };
    let is_ours =
        |index: i32| if_nametoindex(devices[0].as_str()).is_ok_and(|own| i32::try_from(own) == Ok(index));
    // Not a task of its own, so that it ends together with this function.
    let listen = async {
        while let Some((message, _)) = messages.next().await {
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
                RouteNetlinkMessage::DelQueueDiscipline(filter)
                | RouteNetlinkMessage::DelTrafficFilter(filter) => is_ours(filter.header.index),
                _ => false,
            };
            if concerns_us && !notify(&changed) {
                return;
            }
        }
    };
    tokio::select! { () = connection => {}, () = listen => {} }
}

/// The kernel's word that a link, an address, a queue or a filter has changed. What it says is not read: not every queue and filter can be.
pub(crate) struct WiringChanges(TokioSocket);

impl WiringChanges {
    /// # Errors
    /// When no socket can be had.
    pub(crate) fn open() -> io::Result<Self> {
        let groups =
            libc::RTMGRP_LINK | libc::RTMGRP_TC | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        socket.socket_mut().bind(&SocketAddr::new(0, groups.cast_unsigned()))?;
        Ok(Self(socket))
    }

    /// Waits for a change. May be cancelled.
    pub(crate) async fn next(&self) {
        // An error says that some were lost.
        let _ = self.0.recv_from(&mut Vec::with_capacity(16)).await;
    }

    /// Forgets the changes until now.
    pub(crate) fn forget(&self) {
        while self.0.socket_ref().recv(&mut Vec::with_capacity(16), libc::MSG_DONTWAIT).is_ok() {}
    }
}

/// Notifies, unless a notification is waiting already. Returns whether there is still a receiver.
pub(super) fn notify(changed: &Sender<()>) -> bool {
    !matches!(changed.try_send(()), Err(TrySendError::Closed(())))
}
