//! Finds the packet sockets of other programs that may receive the containers' TCP and UDP packets, such as
//! that of tcpdump. The kernel lists the sockets with their filters to a process with `CAP_NET_ADMIN`
//! (`linux/packet_diag.h`), but sends no notification about them.

use std::{fs, io};

use netlink_sys::Socket;
use nix::libc::{NETLINK_SOCK_DIAG, SOCK_DGRAM};
use overlay_datapath::kernel::socket_holder::{SocketHolder, of_inode};
use overlay_types::Family;

use super::bulk::{REQUEST_DUMP, query};
use super::listeners::SOCK_DIAG_BY_FAMILY;
use super::packet_filter::{ether_type, may_accept};
use super::responses::{attribute, read_u32};
use super::traffic_control::ETH_P_ALL;

const AF_PACKET: u8 = 17;
/// `PACKET_SHOW_INFO` and `PACKET_SHOW_FILTER`.
const SHOWN: u32 = 1 | 0x20;
/// The size of `struct packet_diag_msg`, and the attributes that follow it.
const HEADER_BYTES: usize = 16;
const INFO: u16 = 0;
const FILTER: u16 = 7;
/// The names of well-known programs that capture packets.
const PROGRAMS: [&str; 10] = [
    "dumpcap",
    "iftop",
    "nethogs",
    "ngrep",
    "ntopng",
    "snort",
    "Suricata-Main",
    "tcpdump",
    "tcpflow",
    "zeek",
];

/// A packet socket that captures the containers' packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CaptureSocket {
    /// The index of the device, or [`Self::ALL_DEVICES`].
    pub device: u32,
    inode: u32,
}

impl CaptureSocket {
    pub(crate) const ALL_DEVICES: u32 = 0;

    /// Says by which program the socket is held, as in "by process 7 (tcpdump)". Returns `None` if that is
    /// this process.
    pub(crate) fn program(self) -> Option<String> {
        let name = match of_inode(self.inode.into()) {
            SocketHolder::Process { id, .. } if id == std::process::id() => return None,
            process @ SocketHolder::Process { .. } => format!("by {process}"),
            // Without root, the open files of other users' processes are hidden.
            SocketHolder::Kernel | SocketHolder::Unknown => self
                .likely_holder()
                .map_or_else(|| "by another program".to_owned(), |process| format!("probably by {process}")),
        };
        Some(name.replace(char::is_control, "?"))
    }

    /// Finds the newest process in the socket's network namespace that is one of the well-known programs.
    fn likely_holder(self) -> Option<SocketHolder> {
        let row_end = format!(" {}", self.inode);
        let candidate = |id: u32| {
            let read = |file: &str| fs::read_to_string(format!("/proc/{id}/{file}")).ok();
            let name = read("comm")?.trim().to_owned();
            let is_candidate = PROGRAMS.contains(&name.as_str())
                && read("net/packet")?.lines().any(|row| row.trim_end().ends_with(&row_end));
            is_candidate.then_some((id, name))
        };
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let ids = processes.filter_map(|process| process.file_name().to_str()?.parse::<u32>().ok());
        let (id, name) = ids.filter_map(candidate).max()?;
        Some(SocketHolder::Process { id, name })
    }
}

/// Lists the captures. The filters are evaluated for Ethernet devices.
///
/// # Errors
/// Fails if the kernel lacks the module `af_packet_diag`.
pub(crate) fn list() -> io::Result<Vec<CaptureSocket>> {
    // This is the rest of `struct packet_diag_req`: any inode, the attributes to show, and any cookie.
    let request = [0, SHOWN, 0, 0].map(u32::to_ne_bytes).concat();
    query(&Socket::new(NETLINK_SOCK_DIAG)?, [SOCK_DIAG_BY_FAMILY, REQUEST_DUMP], AF_PACKET, &request, parse)
}

fn parse(message: &[u8]) -> Option<CaptureSocket> {
    let [_, kind, first, second] = *message.first_chunk::<4>()?;
    let protocol = u16::from_ne_bytes([first, second]);
    let filter = attribute(message, HEADER_BYTES, FILTER).unwrap_or_default();
    let receives = |family: Family| {
        [ETH_P_ALL, ether_type(family)].contains(&protocol)
            && may_accept(filter, family, i32::from(kind) != SOCK_DGRAM)
    };
    if !Family::ALL.into_iter().any(receives) {
        return None;
    }

    let device = read_u32(attribute(message, HEADER_BYTES, INFO)?, 0)?;
    Some(CaptureSocket { device, inode: read_u32(message, 4)? })
}
