//! Deletes the host's neighbour entries for containers that have left their bridge.
//!
//! The kernel keeps using such an entry for up to a minute. A container that gets the address meanwhile has
//! another MAC address, and would be unreachable until it sends something. The numbers are from
//! `linux/neighbour.h`.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_sys::Socket;
use nix::libc::NETLINK_ROUTE;
use nix::libc::{ENODEV, ENOENT, NUD_NOARP, NUD_PERMANENT};
use overlay_api::wire::mesh::probe_address;
use overlay_types::{Octets, Subnet};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query};
use super::nftables::batch;
use super::notifications::TopologyChanges;
use super::requests::family_code;
use super::responses::{address, attribute, read_u32};
use crate::host::system::cpu_time::measure_cpu_time;

/// `RTM_DELNEIGH` and `RTM_GETNEIGH`, each with its netlink flags.
const DELETE: [u16; 2] = [29, REQUEST_ACK];
const LIST: [u16; 2] = [30, REQUEST_DUMP];
const AF_BRIDGE: u8 = 7;
/// The size of `struct ndmsg`.
const HEADER_BYTES: usize = 12;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_MASTER: u16 = 9;
/// After each clean-up, the task rests this many times as long, which bounds its CPU time.
const REST_FACTOR: u32 = 20;

/// Cleans up the entries in this host's subnet whenever a link changes, until the task is aborted.
pub(crate) async fn keep_deleting(own: Subnet) {
    if let Err(error) = follow_links(own).await {
        debug!("cannot watch for containers that leave their bridge: {error}");
    }
}

async fn follow_links(own: Subnet) -> io::Result<()> {
    let changes = TopologyChanges::open()?;
    loop {
        changes.drain();
        let (outcome, cost) = spawn_blocking(move || measure_cpu_time(|| delete_stale(own))).await?;
        if let Err(error) = outcome {
            debug!("cannot delete stale neighbour entries: {error}");
        }

        sleep(cost * REST_FACTOR).await;
        changes.next().await;
    }
}

struct Neighbour {
    device: u32,
    ip: IpAddr,
    mac: [u8; 6],
}

impl Neighbour {
    /// Parses an entry that the kernel has learned.
    fn parse(body: &[u8]) -> Option<Self> {
        let state = u16::from_ne_bytes(*body.get(8..)?.first_chunk()?);
        if state & (NUD_PERMANENT | NUD_NOARP) != 0 {
            return None;
        }
        Some(Self {
            device: read_u32(body, 4)?,
            ip: address(attribute(body, HEADER_BYTES, NDA_DST)?)?,
            mac: mac(body)?,
        })
    }

    /// Returns whether the address's next owner will have the same MAC address, as with Docker before
    /// version 28.
    fn stays_valid(&self, own: Subnet) -> bool {
        let is_derived = self.mac.starts_with(&[0x02, 0x42]) && self.mac[2..] == *Octets::of(self.ip);

        // overlayd's probes have such a MAC address with every runtime.
        is_derived && Some(self.ip) != probe_address(own)
    }
}

fn mac(body: &[u8]) -> Option<[u8; 6]> {
    attribute(body, HEADER_BYTES, NDA_LLADDR)?.try_into().ok()
}

fn delete_stale(own: Subnet) -> io::Result<()> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    let family = family_code(own.family());
    let mut neighbours = query(&socket, LIST, family, &[0; 8], Neighbour::parse)?;
    neighbours.retain(|neighbour| own.contains(neighbour.ip) && !neighbour.stays_valid(own));
    if neighbours.is_empty() {
        return Ok(());
    }

    // A bridge forgets the MAC addresses behind a port when that port is removed.
    let parse = |body: &[u8]| Some((read_u32(attribute(body, HEADER_BYTES, NDA_MASTER)?, 0)?, mac(body)?));
    let attached = BTreeSet::from_iter(query(&socket, LIST, AF_BRIDGE, &[0; 8], parse)?);
    let bridges: BTreeSet<u32> = attached.iter().map(|(bridge, _)| *bridge).collect();

    for Neighbour { device, ip, mac } in neighbours {
        if !bridges.contains(&device) || attached.contains(&(device, mac)) {
            continue;
        }

        let request =
            [&device.to_ne_bytes()[..], &[0; 4], &batch::attribute(NDA_DST, &Octets::of(ip))].concat();
        if let Err(error) = query(&socket, DELETE, family, &request, |_| Some(()))
            && !matches!(error.raw_os_error(), Some(ENOENT | ENODEV))
        {
            return Err(error);
        }
    }
    Ok(())
}
