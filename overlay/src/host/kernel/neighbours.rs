//! Reads and follows the MAC addresses of other machines in the host's LAN. The numbers are from
//! `linux/neighbour.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, Socket, SocketAddr, TokioSocket};
use nix::libc::NETLINK_ROUTE;
use nix::libc::{NDA_DST, NTF_USE, NUD_FAILED, NUD_INCOMPLETE, RTM_GETNEIGH, RTM_NEWNEIGH, RTMGRP_NEIGH};
use overlay_types::{Family, Octets};

use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query};
use super::nftables::batch;
use super::requests::family_code;
use super::responses::{address, any_neighbour, attribute, messages};

/// `NLM_F_CREATE`.
const CREATE: u16 = 0x400;

pub(crate) type Mac = [u8; 6];

fn parse(body: &[u8], device: u32) -> Option<(IpAddr, Mac)> {
    any_neighbour(body, device).map(|(mac, ip)| (ip, mac.octets()))
}

/// Returns the MAC addresses that the kernel knows for those `hosts`, and makes it look for the missing ones.
pub(crate) fn resolve(family: Family, device: u32, hosts: &[IpAddr]) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    let family = family_code(family);
    let entries = query(&socket, [RTM_GETNEIGH, REQUEST_DUMP], family, &[0; 8], |body| parse(body, device))?;
    let known: BTreeMap<_, _> = entries.into_iter().filter(|(ip, _)| hosts.contains(ip)).collect();

    for host in hosts.iter().filter(|host| !known.contains_key(host)) {
        let request =
            [&device.to_ne_bytes()[..], &[0, 0, NTF_USE, 0], &batch::attribute(NDA_DST, &Octets::of(*host))]
                .concat();
        query(&socket, [RTM_NEWNEIGH, REQUEST_ACK | CREATE], family, &request, |_| Some(()))?;
    }
    Ok(known)
}

/// Returns the addresses for which the kernel has asked a network, and has got no answer.
pub(crate) fn unresolved() -> io::Result<BTreeSet<IpAddr>> {
    let read = |body: &[u8]| {
        // The state is at offset 8 of `struct ndmsg`, which has 12 bytes.
        let state = u16::from_ne_bytes(*body.get(8..)?.first_chunk()?);
        if state & (NUD_INCOMPLETE | NUD_FAILED) == 0 { None } else { address(attribute(body, 12, NDA_DST)?) }
    };
    let addresses = query(&Socket::new(NETLINK_ROUTE)?, [RTM_GETNEIGH, REQUEST_DUMP], 0, &[0; 8], read)?;
    Ok(addresses.into_iter().collect())
}

/// A subscription to changes of the neighbour table.
pub(crate) struct NeighbourChanges(TokioSocket);

impl NeighbourChanges {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = TokioSocket::new(NETLINK_ROUTE)?;
        socket.socket_ref().bind(&SocketAddr::new(0, RTMGRP_NEIGH.cast_unsigned()))?;
        Ok(Self(socket))
    }

    /// Waits for an entry of one of the devices that `is_new` accepts, or until notifications are lost. This
    /// method is cancel safe.
    pub(crate) async fn wait_for(&self, devices: &[u32], is_new: impl Fn(IpAddr, Mac) -> bool) {
        while let Ok((bytes, _)) = self.0.recv_from_full().await {
            if messages(&bytes)
                .filter_map(|message| devices.iter().find_map(|device| parse(message.body, *device)))
                .any(|(ip, mac)| is_new(ip, mac))
            {
                return;
            }
        }
    }
}
