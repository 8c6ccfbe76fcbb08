//! Reads all TCP sockets of a container from `/proc`. Unlike a lookup by addresses and ports, that also finds
//! a socket that is bound to a device, and the socket of a sidecar to which the container redirects a
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use netlink_sys::Socket;
use nix::libc::ESRCH;
use nix::libc::NETLINK_ROUTE;
use overlay_types::sockets;

use super::bulk::{REQUEST_ACK, query};
use super::nftables::batch::attribute;
use super::responses::{self, read_u32};

/// `RTM_GETNSID`, and its attributes `NETNSA_NSID` and `NETNSA_PID`.
const GET_NAMESPACE_ID: [u16; 2] = [90, REQUEST_ACK];
const NAMESPACE_ID: u16 = 1;
const PID: u16 = 2;

/// The directory `/proc/PID/net` of one process in each network namespace, by the namespace's ID.
pub(super) struct Processes(BTreeMap<u32, PathBuf>);

impl Processes {
    /// Lists the processes. Returns `None` if some may be invisible, as they are from inside a container.
    pub(super) fn list() -> io::Result<Option<Self>> {
        // Only the machine's first PID namespace has kernel threads, and `hidepid` hides them too.
        if !fs::read_to_string("/proc/2/comm").is_ok_and(|name| name == "kthreadd\n") {
            return Ok(None);
        }

        let socket = Socket::new(NETLINK_ROUTE)?;
        let mut directories = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
            let read = |body: &[u8]| read_u32(responses::attribute(body, 4, NAMESPACE_ID)?, 0);
            let namespaces =
                match query(&socket, GET_NAMESPACE_ID, 0, &attribute(PID, &pid.to_ne_bytes()), read) {
                    Err(error) if error.raw_os_error() == Some(ESRCH) => continue,
                    namespaces => namespaces?,
                };
            // The oldest process is the least likely to exit before its tables are read.
            for namespace in namespaces {
                directories.entry(namespace).or_insert_with(|| entry.path().join("net"));
            }
        }
        Ok(Some(Self(directories)))
    }

    /// Reads the sockets of a namespace. Returns `None` if they cannot be read, or if the namespace can serve
    /// a connection without a TCP socket.
    pub(super) fn socket_table(&self, namespace: u32) -> Option<SocketTable> {
        // Without a process, there is no sidecar either.
        let Some(directory) = self.0.get(&namespace) else { return Some(SocketTable::default()) };

        // A listing can skip a socket while others close, but hardly the same one twice.
        let mut table = SocketTable::default();
        for file in ["tcp", "tcp6", "tcp", "tcp6"] {
            table.add(&read_optional(directory, file)?);
        }

        // `snmp` comes last and is required, because the files of a process that has exited are missing too.
        let has_entries = |file| Some(read_optional(directory, file)?.lines().count() > 1);
        let has_other_stack = has_entries("packet")? || has_entries("ip_vs_conn")?;
        let ipv6 = read_optional(directory, "snmp6")?;
        let ipv4 = fs::read_to_string(directory.join("snmp")).ok()?;
        (!has_other_stack && !has_forwarded(&ipv4, &ipv6)).then_some(table)
    }
}

/// Reads a file that the kernel has only with the right module. Returns `None` after any other error.
fn read_optional(directory: &Path, file: &str) -> Option<String> {
    match fs::read_to_string(directory.join(file)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(String::new()),
        text => text.ok(),
    }
}

/// Returns whether the counters of `snmp` and `snmp6` include forwarded packets. The sysctl `ip_forward` says
/// nothing, because a container inherits it from the host.
fn has_forwarded(ipv4: &str, ipv6: &str) -> bool {
    let mut rows = ipv4.lines().map(str::split_whitespace);
    let ipv4 = rows.next().into_iter().flatten().zip(rows.next().into_iter().flatten());
    let ipv6 = ipv6.lines().filter_map(|line| line.split_once(char::is_whitespace));
    ipv4.chain(ipv6).any(|(name, count)| name.ends_with("ForwDatagrams") && count.trim() != "0")
}

/// The TCP sockets of a network namespace.
#[derive(Debug, Default)]
pub(super) struct SocketTable {
    listening_ports: BTreeSet<u16>,
    /// The local addresses of the connections.
    local: BTreeSet<SocketAddr>,
    /// The remote address and the local port of each connection.
    remote: BTreeSet<(SocketAddr, u16)>,
}

impl SocketTable {
    fn add(&mut self, listing: &str) {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        for socket in listing.lines().filter_map(sockets::parse) {
            if socket.is_listening {
                self.listening_ports.insert(socket.address.port());
            } else if socket.is_open {
                self.local.insert(canonical(socket.address));
                self.remote.insert((canonical(socket.remote), socket.address.port()));
            }
        }
    }

    /// Returns whether a socket may belong to the connection that has these addresses outside the namespace.
    /// NAT inside the namespace can change the server's address and port, but the client's identify the
    /// socket.
    pub(super) fn may_have(&self, [local, remote]: [SocketAddr; 2], is_server: bool) -> bool {
        // Conntrack confuses the two roles if it has picked the connection up in the middle.
        let is_served = |port: &u16| is_server || self.listening_ports.contains(port);
        let mut local_ports = self.remote.range((remote, 0)..=(remote, u16::MAX)).map(|(_, port)| port);

        local_ports.any(|port| *port == local.port() || is_served(port))
            || (self.local.contains(&local) && !self.listening_ports.contains(&local.port()))
    }
}
