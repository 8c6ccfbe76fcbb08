//! Looks up the socket of a tracked TCP connection, on this host and in its containers.
//!
//! A socket proves that its connection is alive. A missing one proves nothing, because the connection's ends
//! may be other hosts, virtual machines or nested containers.

use std::io;
use std::net::IpAddr;

use overlay_bpf::socket::OWN_NAMESPACE;
use overlay_datapath::kernel::socket_lookup::SocketLookup;

use super::bridge_endpoints::addresses_by_namespace;
use super::conntrack::tcp::Key;

/// The sockets of the namespaces that existed at the last [refresh](Self::refresh).
pub(crate) struct HostSockets {
    lookup: SocketLookup,
    /// The addresses with the IDs of their namespaces, sorted.
    addresses: Vec<(IpAddr, Option<u32>)>,
}

impl HostSockets {
    /// Prepares the lookups, without any namespace.
    ///
    /// # Errors
    /// Fails if this process may not use BPF.
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self { lookup: SocketLookup::load()?, addresses: Vec::new() })
    }

    /// Lists the namespaces and their addresses again.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub(crate) fn refresh(&mut self) -> io::Result<()> {
        self.addresses = addresses_by_namespace()?;
        self.addresses.sort_unstable();
        Ok(())
    }

    /// Returns whether a namespace with the address of one of the connection's ends has its socket.
    ///
    /// # Errors
    /// Fails if the eBPF program cannot be run.
    pub(crate) fn has_socket(&self, key: &Key) -> io::Result<bool> {
        for [local, remote] in key.ends {
            let first = self.addresses.partition_point(|(address, _)| *address < local.ip());
            let holders = self.addresses[first..].iter().take_while(|(address, _)| *address == local.ip());
            for (_, namespace) in holders {
                if self.lookup.is_connected(namespace.unwrap_or(OWN_NAMESPACE), local, remote)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
