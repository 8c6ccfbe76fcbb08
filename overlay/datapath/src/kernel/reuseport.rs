//! Lets the user-space data paths of several overlay networks on this host share one UDP port, as the
//! kernel's VXLAN devices can. IPv4 and IPv6 ports are separate.
//!
//! The sockets form an `SO_REUSEPORT` group, over which the kernel would normally spread datagrams by
//! address. An eBPF program on the group selects the socket by VNI instead. It uses two maps, which all
//! processes of the group fill:
//!
//! ```text
//! numbers   VNI << 8 | 0..15  ->  an index    per network; stale entries of an exited process are harmless
//! sockets   index             ->  a socket    the kernel removes a socket when it is closed
//! ```
//!
//! The first process creates the maps. Every process passes them to newcomers through its own Unix socket, so
//! they stay available whichever processes exit. The second process attaches the program, because a single
//! network does not need it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::thread;
use std::time::Duration;

use overlay_bpf::tunnel::SOCKETS_PER_NETWORK;
use overlay_types::{Family, Vni};

use super::programs;
use super::shared_files::{self, SharedFiles};
use super::sys::bpf::{self, Map, MapKind, MapSpec, ProgramType};

/// The map from VNI and slot to socket index. It has space for 256 networks, including those that have
/// stopped.
const NUMBERS: MapSpec = MapSpec { kind: MapKind::HASH, name: "numbers", entries: 256 * SOCKETS_PER_NETWORK };
const SOCKETS: MapSpec = MapSpec { kind: MapKind::REUSEPORT_SOCKARRAY, name: "sockets", entries: 1024 };
/// How long to wait for the kernel to remove a socket from a map.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);

type U32Map = Map<u32, u32>;

/// This process's handle to the maps of a shared port.
#[derive(Debug)]
pub(super) struct SharedPort {
    port: (Family, u16),
    numbers: U32Map,
    sockets: U32Map,
    /// The server that passes the maps to other processes.
    offered: Option<SharedFiles>,
}

impl SharedPort {
    /// Creates the maps for a port that no other process uses.
    ///
    /// # Errors
    /// Fails if the kernel lacks BPF, or this process may not use it.
    pub(super) fn create(port: (Family, u16)) -> io::Result<Self> {
        Ok(Self { port, numbers: Map::create(NUMBERS)?, sockets: Map::create(SOCKETS)?, offered: None })
    }

    /// Fetches the maps from a process that already uses the port. Returns `None` if no process offers them.
    /// `timeout` applies to each process.
    ///
    /// # Errors
    /// Fails if the table of Unix sockets cannot be read, or no offering process supplies valid maps.
    pub(super) fn find(port: (Family, u16), timeout: Duration) -> io::Result<Option<Self>> {
        let table = fs::read_to_string("/proc/thread-self/net/unix")?;
        let mut last_error = None;
        for name in socket_names(&table, port) {
            match shared_files::fetch(name, timeout).and_then(Self::validate_maps) {
                Ok((numbers, sockets)) => return Ok(Some(Self { port, numbers, sockets, offered: None })),
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(None), Err)
    }

    /// Converts descriptors from another process into the two maps, after checking their types.
    fn validate_maps(files: Vec<OwnedFd>) -> io::Result<(U32Map, U32Map)> {
        let [numbers, sockets] = <[OwnedFd; 2]>::try_from(files).map_err(|_| ErrorKind::InvalidData)?;
        Ok((Map::adopt(numbers, NUMBERS)?, Map::adopt(sockets, SOCKETS)?))
    }

    /// Takes over the maps of the previous process, which still contain its sockets. Returns `None` if the
    /// descriptors are not these maps.
    pub(super) fn adopt(port: (Family, u16), mut maps: Vec<OwnedFd>) -> Option<Self> {
        maps.sort_by_key(|map| !U32Map::matches_spec(map.as_fd(), NUMBERS).unwrap_or(false));
        let (numbers, sockets) = Self::validate_maps(maps).ok()?;
        Some(Self { port, numbers, sockets, offered: None })
    }

    /// Returns the descriptors for [`SharedPort::adopt`].
    pub(super) fn into_maps(self) -> [OwnedFd; 2] {
        [self.numbers.into(), self.sockets.into()]
    }

    pub(super) fn maps(&self) -> [BorrowedFd<'_>; 2] {
        [self.numbers.as_fd(), self.sockets.as_fd()]
    }

    /// Attaches the socket selection program to the `SO_REUSEPORT` group of `socket`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the program.
    pub(super) fn attach_program(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let name = if self.port.0 == Family::V4 { "choose_socket_ipv4" } else { "choose_socket_ipv6" };
        let maps = [("NUMBERS", self.numbers.as_fd()), ("SOCKETS", self.sockets.as_fd())];
        bpf::attach_reuseport(socket, programs::load(ProgramType::SK_REUSEPORT, name, &maps)?.as_fd())
    }

    /// Starts offering the maps to other processes.
    ///
    /// # Errors
    /// `AddrInUse` when another data path has this VNI.
    pub(super) fn offer(&mut self, vni: Vni) -> io::Result<()> {
        let maps = self.maps().iter().map(BorrowedFd::try_clone_to_owned).collect::<io::Result<_>>()?;
        self.offered = Some(SharedFiles::offer(&format!("{}{vni}", socket_name_prefix(self.port)), maps)?);
        Ok(())
    }

    /// Inserts a socket at `index` if that slot is free. A socket can be in only one map, and the kernel
    /// takes a moment to remove it from a closed map, so this retries on `EBUSY`.
    fn insert_socket(&self, index: u32, socket: u32) -> io::Result<()> {
        let put = || self.sockets.set_new(index, socket);
        let is_final = |outcome: &io::Result<()>| {
            let is_busy = matches!(outcome, Err(error) if error.kind() == ErrorKind::ResourceBusy);
            if is_busy {
                thread::sleep(REMOVAL_TIMEOUT / 500);
            }
            !is_busy
        };
        (0..500).map(|_| put()).find(is_final).unwrap_or_else(|| Err(ErrorKind::ResourceBusy.into()))
    }

    /// Spreads the datagrams of this VNI over the given sockets, and offers the maps to other processes.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another data path has this VNI. Also fails if a map is full or cannot be
    /// updated.
    pub(super) fn register(&mut self, vni: Vni, own: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.offer(vni)?;
        let mut free = 0..SOCKETS.entries;
        let mut numbers = Vec::with_capacity(own.len());
        for socket in own {
            let file = u32::try_from(socket.as_raw_fd()).map_err(|_| ErrorKind::InvalidInput)?;
            let number = free.find_map(|number| match self.insert_socket(number, file) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
                outcome => Some(outcome.map(|()| number)),
            });
            numbers.push(number.ok_or(ErrorKind::QuotaExceeded)??);
        }
        for (slot, number) in (0..SOCKETS_PER_NETWORK).zip(numbers.iter().cycle()) {
            self.numbers.set(vni.get() << 8 | slot, *number)?;
        }
        Ok(())
    }
}

fn socket_name_prefix((family, port): (Family, u16)) -> String {
    match family {
        Family::V4 => format!("weft/port/{port}/"),
        Family::V6 => format!("weft/port-ipv6/{port}/"),
    }
}

/// Returns the abstract socket names of the processes that share the port. `table` is the content of
/// `/proc/net/unix`.
fn socket_names(table: &str, port: (Family, u16)) -> impl Iterator<Item = &str> {
    let prefix = format!("@{}", socket_name_prefix(port));
    // Remove duplicates, because a pending connection is listed under the listener's name.
    table
        .lines()
        .filter_map(move |line| Some(&line[line.find(&prefix)? + 1..]))
        .collect::<BTreeSet<_>>()
        .into_iter()
}

#[cfg(test)]
mod tests {
    use weft_test_support::wait::TIMEOUT;

    use super::*;

    #[test]
    fn socket_names_are_matched_by_family_and_port() {
        let table = "Num RefCount Protocol Flags Type St Inode Path\n\
                     0000000000000000: 00000002 00000000 00010000 0001 01 815 @weft/port/8472/2\n\
                     0000000000000000: 00000003 00000000 00000000 0001 03 0 @weft/port/8472/2\n\
                     0000000000000000: 00000002 00000000 00010000 0001 01 816 @weft/port/847/1\n";
        let count = |table, family, port| socket_names(table, (family, port)).count();
        assert_eq!(socket_names(table, (Family::V4, 8472)).collect::<Vec<_>>(), ["weft/port/8472/2"]);
        assert_eq!(
            count(table, Family::V4, 84) + count(table, Family::V6, 8472) + count("", Family::V4, 8472),
            0
        );
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn maps_can_be_fetched_from_any_remaining_process() {
        let port = (Family::V4, 8);
        let vni = |vni: u64| Vni::try_from(vni).expect("the VNI must be valid");
        let mut first = SharedPort::create(port).expect("BPF (these tests need root)");
        assert!(SharedPort::find(port, TIMEOUT).expect("the lookup must succeed").is_none());
        first.register(vni(1), &[]).expect("registration must succeed");
        let mut second = SharedPort::find(port, TIMEOUT)
            .expect("the lookup must succeed")
            .expect("the maps must be offered");
        second.register(vni(2), &[]).expect("registration must succeed");
        let again = second.register(vni(2), &[]).expect_err("only one data path can have a VNI");
        assert_eq!(again.kind(), ErrorKind::AddrInUse);
        drop(first);
        assert!(SharedPort::find(port, TIMEOUT).expect("the lookup must succeed").is_some());
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn descriptors_of_the_wrong_type_are_rejected() {
        let created = SharedPort::create((Family::V4, 8472)).expect("BPF (these tests need root)");
        let [numbers, sockets] = created.maps();
        let files = |fds: [BorrowedFd<'_>; 2]| {
            Vec::from(fds.map(|file| file.try_clone_to_owned().expect("cannot duplicate the descriptor")))
        };
        assert!(SharedPort::validate_maps(files([numbers, sockets])).is_ok());
        assert!(SharedPort::validate_maps(files([sockets, numbers])).is_err());
        let file = tempfile::tempfile().expect("cannot create a temporary file");
        assert!(SharedPort::validate_maps(files([file.as_fd(), sockets])).is_err());
        assert!(SharedPort::validate_maps(Vec::new()).is_err());
    }
}
