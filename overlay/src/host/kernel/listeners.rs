//! Lists the host's listening sockets, and identifies the process that occupies a port.
//!
//! When overlayd runs as a dedicated user, it cannot see other processes' file descriptors. But the kernel
//! reports a socket's cgroup to any user (`sock_diag(7)`, Linux 5.9), and the cgroup is named after the
//! systemd unit.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;
use std::{fs, io};

use netlink_sys::Socket;
use nix::libc;
use nix::libc::NETLINK_SOCK_DIAG;
use overlay_api::wire::mesh::reach::Protocol;
use overlay_datapath::kernel::socket_holder::{SocketHolder, of_inode};
use overlay_types::Family;

use super::bulk::{REQUEST_DUMP, request, send_query};
use super::requests::family_code;
use super::responses::attribute;

pub(super) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_CGROUP_ID: u16 = 21;
/// The offset of `sdiag_protocol` in a request.
const PROTOCOL_OFFSET: usize = 17;
/// The size of `struct inet_diag_sockid`.
const SOCKET_ID_BYTES: usize = 48;
/// The size of `struct inet_diag_msg`.
const SOCKET_BYTES: usize = 72;
/// The states of a listening TCP socket and of an unconnected UDP socket.
const LISTENING: u32 = 1 << 10 | 1 << 7;
/// How many levels of the cgroup hierarchy are searched for a unit or container.
const MAX_CGROUP_DEPTH: u8 = 4;

/// A listening TCP socket or an unconnected UDP socket.
pub(crate) struct OpenSocket {
    pub address: SocketAddr,
    inode: u32,
    cgroup: Option<u64>,
}

impl OpenSocket {
    /// Returns the name of the process or unit that has opened the socket.
    fn holder(&self) -> Option<String> {
        match of_inode(self.inode.into()) {
            process @ SocketHolder::Process { .. } => Some(process.to_string()),
            SocketHolder::Kernel | SocketHolder::Unknown => {
                // In the hybrid layout, cgroup v2 is mounted at `unified`. The inodes of cgroup v1 are
                // meaningless here.
                let root = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"]
                    .map(Path::new)
                    .into_iter()
                    .find(|path| path.exists())?;
                cgroup_name(root, self.cgroup?, MAX_CGROUP_DEPTH)
            }
        }
    }
}

/// Returns a description of the process or unit whose socket conflicts with `address`.
pub(crate) fn holder_of(address: SocketAddr, protocol: Protocol) -> String {
    let conflicts = |socket: &OpenSocket| {
        let ip = socket.address.ip();
        socket.address.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    };
    list(protocol).into_iter().flatten().find(conflicts).and_then(|socket| socket.holder()).map_or_else(
        || format!("another program (see `ss -lnptu sport = :{}`)", address.port()),
        |name| name.replace(char::is_control, "?"),
    )
}

/// Lists the listening sockets of both address families.
///
/// # Errors
/// Fails if the kernel lacks the protocol's `sock_diag` module, such as `tcp_diag`.
pub(crate) fn list(protocol: Protocol) -> io::Result<Vec<OpenSocket>> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for family in Family::ALL {
        // This is `struct inet_diag_req_v2`.
        let filter = [&LISTENING.to_ne_bytes()[..], &[0; SOCKET_ID_BYTES]].concat();
        let mut request = request([SOCK_DIAG_BY_FAMILY, REQUEST_DUMP], family_code(family), &filter);
        request[PROTOCOL_OFFSET] = protocol as u8;
        found.extend(send_query(&socket, &request, parse)?);
    }
    Ok(found)
}

/// Parses `struct inet_diag_msg` and the attributes that follow it.
fn parse(message: &[u8]) -> Option<OpenSocket> {
    // The family is at offset 0, the source port at 4, the source address at 8, and the inode at 68.
    let is_ipv4 = i32::from(*message.first()?) == libc::AF_INET;
    let ip =
        if is_ipv4 { IpAddr::from(field::<4>(message, 8)?) } else { IpAddr::from(field::<16>(message, 8)?) };
    let address = SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(field(message, 4)?));
    let cgroup = attribute(message, SOCKET_BYTES, INET_DIAG_CGROUP_ID)
        .and_then(|id| field(id, 0))
        .map(u64::from_ne_bytes);
    Some(OpenSocket { address, inode: u32::from_ne_bytes(field(message, 68)?), cgroup })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Finds the name of the cgroup with this ID, which is the inode of its directory.
fn cgroup_name(dir: &Path, id: u64, depth: u8) -> Option<String> {
    let mut dirs =
        fs::read_dir(dir).ok()?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.find_map(|entry| {
        if entry.ino() == id {
            return Some(entry.file_name().to_string_lossy().into_owned());
        }
        cgroup_name(&entry.path(), id, depth.checked_sub(1)?)
    })
}
