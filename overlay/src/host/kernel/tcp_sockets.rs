//! Finds the sockets of a tracked TCP connection, on this host and in its containers.
//!
//! A connection can be alive although no socket is found. Its ends may be other hosts, virtual machines or
//! nested containers. A missing socket therefore proves something only if it has existed before, or if its
//! place is an *ordinary* container: one whose sockets are all visible, and that forwards no packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use overlay_bpf::socket::OWN_NAMESPACE;
use overlay_datapath::kernel::socket_lookup::SocketLookup;

use super::bridge_endpoints::{addresses_by_namespace, has_only_devices_to_host};
use super::conntrack::tcp::Key;
use super::socket_tables::Processes;

/// Where a connection's socket was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// The index in [`Key::ends`].
    pub end: u8,
    pub namespace: u32,
}

/// The result of a thorough search for a socket that a lookup has not found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// Neither end of the connection is an ordinary container.
    Inconclusive,
    /// An ordinary container has no socket for its end of the connection.
    Absent,
    /// A container has a socket that may belong to the connection, such as a sidecar's.
    Plausible,
}

/// The kernel's sockets. Tests substitute a model.
pub(crate) trait Sockets {
    /// Returns whether the connection has a socket at this place.
    fn exists_at(&self, key: &Key, place: Place) -> io::Result<bool>;

    /// Searches the namespaces that have the address of one of the connection's ends.
    fn find(&self, key: &Key) -> io::Result<Option<Place>>;

    /// Compares each connection with all sockets of the containers at its ends.
    fn search(&self, keys: &[Key]) -> io::Result<Vec<Search>>;
}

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

    /// Returns the places that have the address of one of the connection's ends.
    fn places(&self, key: &Key) -> impl Iterator<Item = Place> {
        (0..).zip(key.ends).flat_map(|(end, [local, _])| {
            let first = self.addresses.partition_point(|(address, _)| *address < local.ip());
            let holders =
                self.addresses[first..].iter().take_while(move |(address, _)| *address == local.ip());
            holders.map(move |(_, namespace)| Place { end, namespace: namespace.unwrap_or(OWN_NAMESPACE) })
        })
    }
}

impl Sockets for HostSockets {
    fn exists_at(&self, key: &Key, place: Place) -> io::Result<bool> {
        let [local, remote] = key.ends[usize::from(place.end)];
        self.lookup.is_connected(place.namespace, local, remote)
    }

    fn find(&self, key: &Key) -> io::Result<Option<Place>> {
        for place in self.places(key) {
            if self.exists_at(key, place)? {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    fn search(&self, keys: &[Key]) -> io::Result<Vec<Search>> {
        let in_containers = |key| self.places(key).filter(|place| place.namespace != OWN_NAMESPACE);
        let namespaces: BTreeSet<u32> =
            keys.iter().flat_map(in_containers).map(|place| place.namespace).collect();

        let mut tables = BTreeMap::new();
        if !namespaces.is_empty()
            && let Some(processes) = Processes::list()?
        {
            for namespace in namespaces {
                if has_only_devices_to_host(namespace)?
                    && let Some(table) = processes.socket_table(namespace)
                {
                    tables.insert(namespace, table);
                }
            }
        }

        let search = |key: &Key| {
            let result_at = |Place { end, namespace }| match tables.get(&namespace) {
                None => Search::Inconclusive,
                Some(table) if table.may_have(key.ends[usize::from(end)], end == 1) => Search::Plausible,
                Some(_) => Search::Absent,
            };
            // Several namespaces can have one address, so an end has no socket only if none of them has.
            let is_absent_at = |end| {
                let mut places = self.places(key).filter(|place| place.end == end).peekable();
                places.peek().is_some() && places.all(|place| result_at(place) == Search::Absent)
            };

            if self.places(key).any(|place| result_at(place) == Search::Plausible) {
                Search::Plausible
            } else if is_absent_at(0) || is_absent_at(1) {
                Search::Absent
            } else {
                Search::Inconclusive
            }
        };
        Ok(keys.iter().map(search).collect())
    }
}
