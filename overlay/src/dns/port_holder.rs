//! Identifies the process that occupies the DNS port, for the error message after a failed `bind`.
//!
//! When overlayd runs as a dedicated user, it cannot see other processes' file descriptors. But the kernel
//! reports a socket's cgroup to any user (`sock_diag(7)`, Linux 5.9), and the cgroup is named after the
//! systemd unit.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::libc;
use overlay_datapath::kernel::socket_holder::{SocketHolder, of_inode};

use super::message::Transport;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_CGROUP_ID: u16 = 21;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// The size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// The size of `struct nlmsghdr` plus `struct inet_diag_req_v2`.
const REQUEST_BYTES: u8 = 72;
/// The size of `struct inet_diag_msg`.
const SOCKET_BYTES: usize = 72;
/// The states of a listening TCP socket and of an unconnected UDP socket.
const LISTENING: u32 = 1 << 10 | 1 << 7;
/// How many levels of the cgroup hierarchy are searched for a unit or container.
const MAX_CGROUP_DEPTH: u8 = 4;

struct OpenSocket {
    address: SocketAddr,
    inode: u32,
    cgroup: Option<u64>,
}

/// Returns a description of the process or unit whose socket conflicts with `address`.
pub(super) fn find(address: SocketAddr, transport: Transport) -> String {
    let conflicts = |socket: &OpenSocket| {
        let ip = socket.address.ip();
        socket.address.port() == address.port() && (ip.is_unspecified() || ip.to_canonical() == address.ip())
    };
    let mut all =
        [libc::AF_INET, libc::AF_INET6].into_iter().filter_map(|family| list(family, transport)).flatten();
    let name = all.find(conflicts).and_then(|socket| match of_inode(socket.inode.into()) {
        process @ SocketHolder::Process { .. } => Some(process.to_string()),
        SocketHolder::Kernel | SocketHolder::Unknown => {
            // In the hybrid layout, cgroup v2 is mounted at `unified`. The inodes of cgroup v1 are
            // meaningless here.
            let root = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"]
                .map(Path::new)
                .into_iter()
                .find(|it| it.exists())?;
            cgroup_name(root, socket.cgroup?, MAX_CGROUP_DEPTH)
        }
    });
    name.map_or_else(
        || format!("another program (see `ss -lnptu sport = :{}`)", address.port()),
        |name| name.replace(char::is_control, "?"),
    )
}

fn list(family: i32, transport: Transport) -> Option<Vec<OpenSocket>> {
    let protocol = if transport == Transport::Tcp { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP };
    let mut request = u32::from(REQUEST_BYTES).to_ne_bytes().to_vec();
    request.extend([SOCK_DIAG_BY_FAMILY, DUMP].into_iter().flat_map(u16::to_ne_bytes));
    request.resize(HEADER_BYTES, 0);
    request.extend([u8::try_from(family).ok()?, u8::try_from(protocol).ok()?, 0, 0]);
    request.extend(LISTENING.to_ne_bytes());
    request.resize(REQUEST_BYTES.into(), 0);
    let socket = Socket::new(NETLINK_SOCK_DIAG).ok()?;
    // The kernel queues the next part of the dump during each read, so there is no need to block.
    socket.set_non_blocking(true).ok()?;
    socket.send(&request, 0).ok()?;
    let mut found = Vec::new();
    while let Ok((part, _)) = socket.recv_from_full() {
        let mut rest = &part[..];
        while !rest.is_empty() {
            let length = usize::try_from(u32::from_ne_bytes(field(rest, 0)?)).ok()?;
            if u16::from_ne_bytes(field(rest, 4)?) != SOCK_DIAG_BY_FAMILY {
                return Some(found);
            }
            found.push(parse(rest.get(HEADER_BYTES..length)?)?);
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    Some(found)
}

/// Parses `struct inet_diag_msg` and the attributes that follow it.
fn parse(message: &[u8]) -> Option<OpenSocket> {
    // The family is at offset 0, the source port at 4, the source address at 8, and the inode at 68.
    let is_ipv4 = i32::from(*message.first()?) == libc::AF_INET;
    let ip =
        if is_ipv4 { IpAddr::from(field::<4>(message, 8)?) } else { IpAddr::from(field::<16>(message, 8)?) };
    let address = SocketAddr::new(ip, u16::from_be_bytes(field(message, 4)?));
    let mut at = SOCKET_BYTES;
    let mut cgroup = None;
    while let Some(length @ 4..) = field(message, at).map(u16::from_ne_bytes) {
        if u16::from_ne_bytes(field(message, at + 2)?) == INET_DIAG_CGROUP_ID {
            cgroup = field(message, at + 4).map(u64::from_ne_bytes);
        }
        at += usize::from(length).next_multiple_of(4);
    }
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
