//! Lets the data paths of several networks of this host receive at one UDP port, as the kernel's VXLAN devices do. The port of IPv6 is another
//! one than that of IPv4.
//!
//! Their sockets form a group (`SO_REUSEPORT`), over which the kernel would spread datagrams by their addresses. A BPF
//! program on the group looks the datagram's VNI up instead, in two maps that all
//! processes of the group fill:
//!
//! ```text
//! numbers   VNI << 8 | 0..15  ->  a number    each network's own; what a process that is gone left does no harm
//! sockets   number            ->  a socket    the kernel removes a socket when it is closed
//! ```
//!
//! The first process makes the maps, and each gives them to the next that asks at its Unix socket, so that it finds them whoever of the
//! others has ended since. The program comes with the second: one network alone does not need it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::thread;
use std::time::Duration;

use overlay_bpf::tunnel::SOCKETS_EACH;
use overlay_types::{Family, Vni};

use super::programs;
use super::shared_files::{self, SharedFiles};
use super::sys::bpf::{self, Map, MapKind, MapSpec, Purpose};

/// With room for 256 networks, running or gone.
const NUMBERS: MapSpec = MapSpec { kind: MapKind::HASH, name: "numbers", entries: 256 * SOCKETS_EACH };
const SOCKETS: MapSpec = MapSpec { kind: MapKind::SOCKETS, name: "sockets", entries: 1024 };
/// The longest that the kernel is given to remove a socket from a map.
const REMOVAL: Duration = Duration::from_millis(500);

type Numbers = Map<u32, u32>;

/// The maps of a port, and this process's part in them.
#[derive(Debug)]
pub(super) struct SharedPort {
    at: (Family, u16),
    numbers: Numbers,
    sockets: Numbers,
    offered: Option<SharedFiles>,
}

impl SharedPort {
    /// The maps for a port that nobody has.
    ///
    /// # Errors
    /// When BPF is not to be had: not in this kernel, or not for this process.
    pub(super) fn make(at: (Family, u16)) -> io::Result<Self> {
        Ok(Self { at, numbers: Map::create(NUMBERS)?, sockets: Map::create(SOCKETS)?, offered: None })
    }

    /// The maps of those who have the port; `None` if they share it with nobody. Each has `limit` to answer.
    ///
    /// # Errors
    /// As [`SharedPort::make`].
    pub(super) fn find(at: (Family, u16), limit: Duration) -> io::Result<Option<Self>> {
        let table = fs::read_to_string("/proc/thread-self/net/unix")?;
        let mut refused = None;
        for name in names(&table, at) {
            match shared_files::ask(name, limit).and_then(Self::checked) {
                Ok((numbers, sockets)) => return Ok(Some(Self { at, numbers, sockets, offered: None })),
                Err(error) => refused = Some(error),
            }
        }
        refused.map_or(Ok(None), Err)
    }

    /// The maps that another process has given, if they are such maps.
    fn checked(files: Vec<OwnedFd>) -> io::Result<(Numbers, Numbers)> {
        let [numbers, sockets] = <[OwnedFd; 2]>::try_from(files).map_err(|_| ErrorKind::InvalidData)?;
        Ok((Map::adopt(numbers, NUMBERS)?, Map::adopt(sockets, SOCKETS)?))
    }

    /// The maps that a data path has left, with its sockets in them. `None` if these files are not such maps.
    pub(super) fn adopt(at: (Family, u16), mut maps: Vec<OwnedFd>) -> Option<Self> {
        maps.sort_by_key(|map| !Numbers::is(map.as_fd(), NUMBERS).unwrap_or(false));
        let (numbers, sockets) = Self::checked(maps).ok()?;
        Some(Self { at, numbers, sockets, offered: None })
    }

    /// What [`SharedPort::adopt`] needs.
    pub(super) fn into_maps(self) -> [OwnedFd; 2] {
        [self.numbers.into(), self.sockets.into()]
    }

    pub(super) fn maps(&self) -> [BorrowedFd<'_>; 2] {
        [self.numbers.as_fd(), self.sockets.as_fd()]
    }

    /// Puts the program on the port of `socket`, which others have as well.
    ///
    /// # Errors
    /// When the kernel refuses it.
    pub(super) fn direct(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let name = if self.at.0 == Family::V4 { "choose_socket_ipv4" } else { "choose_socket_ipv6" };
        let maps = [("NUMBERS", self.numbers.as_fd()), ("SOCKETS", self.sockets.as_fd())];
        bpf::attach_port(socket, programs::load(Purpose::PORT, name, &maps)?.as_fd())
    }

    /// Lets others find the maps.
    ///
    /// # Errors
    /// `AddrInUse` when another data path has this VNI.
    pub(super) fn offer(&mut self, vni: Vni) -> io::Result<()> {
        let maps = self.maps().iter().map(BorrowedFd::try_clone_to_owned).collect::<io::Result<_>>()?;
        self.offered = Some(SharedFiles::offer(&format!("{}{vni}", start(self.at)), maps)?);
        Ok(())
    }

    /// Puts a socket into a place that is free. The kernel takes a moment to remove it from a map that was closed, and allows only one.
    fn put(&self, number: u32, socket: u32) -> io::Result<()> {
        let put = || self.sockets.set_new(number, socket);
        let is_decided = |outcome: &io::Result<()>| {
            let is_busy = matches!(outcome, Err(error) if error.kind() == ErrorKind::ResourceBusy);
            if is_busy {
                thread::sleep(REMOVAL / 500);
            }
            !is_busy
        };
        (0..500).map(|_| put()).find(is_decided).unwrap_or_else(|| Err(ErrorKind::ResourceBusy.into()))
    }

    /// Spreads the datagrams of a network over these sockets, and lets others find the maps.
    ///
    /// # Errors
    /// As [`SharedPort::offer`]; also when there is no room, or the kernel refuses.
    pub(super) fn enter(&mut self, vni: Vni, own: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.offer(vni)?;
        let mut free = 0..SOCKETS.entries;
        let mut numbers = Vec::with_capacity(own.len());
        for socket in own {
            let file = u32::try_from(socket.as_raw_fd()).map_err(|_| ErrorKind::InvalidInput)?;
            let number = free.find_map(|number| match self.put(number, file) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
                outcome => Some(outcome.map(|()| number)),
            });
            numbers.push(number.ok_or(ErrorKind::QuotaExceeded)??);
        }
        for (slot, number) in (0..SOCKETS_EACH).zip(numbers.iter().cycle()) {
            self.numbers.set(vni.get() << 8 | slot, *number)?;
        }
        Ok(())
    }
}

fn start((family, port): (Family, u16)) -> String {
    match family {
        Family::V4 => format!("weft/port/{port}/"),
        Family::V6 => format!("weft/port-ipv6/{port}/"),
    }
}

/// The sockets of those who have the port, in the kernel's table of Unix sockets.
fn names(table: &str, at: (Family, u16)) -> impl Iterator<Item = &str> {
    let start = format!("@{}", start(at));
    // A connection that waits there has the same name.
    table
        .lines()
        .filter_map(move |line| Some(&line[line.find(&start)? + 1..]))
        .collect::<BTreeSet<_>>()
        .into_iter()
}

#[cfg(test)]
mod tests {
    use weft_test_support::wait::PATIENCE;

    use super::*;

    #[test]
    fn those_who_have_a_port_are_found_by_its_number() {
        let table = "Num RefCount Protocol Flags Type St Inode Path\n\
                     0000000000000000: 00000002 00000000 00010000 0001 01 815 @weft/port/8472/2\n\
                     0000000000000000: 00000003 00000000 00000000 0001 03 0 @weft/port/8472/2\n\
                     0000000000000000: 00000002 00000000 00010000 0001 01 816 @weft/port/847/1\n";
        let count = |table, family, port| names(table, (family, port)).count();
        assert_eq!(names(table, (Family::V4, 8472)).collect::<Vec<_>>(), ["weft/port/8472/2"]);
        assert_eq!(
            count(table, Family::V4, 84) + count(table, Family::V6, 8472) + count("", Family::V4, 8472),
            0
        );
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn the_maps_of_a_port_are_had_from_whoever_is_there() {
        let (port, vni) = ((Family::V4, 8), |vni: u64| Vni::try_from(vni).expect("a VNI"));
        let mut first = SharedPort::make(port).expect("BPF (these tests need root)");
        assert!(SharedPort::find(port, PATIENCE).expect("nobody to ask").is_none());
        first.enter(vni(1), &[]).expect("a name");
        let mut second = SharedPort::find(port, PATIENCE).expect("an answer").expect("the maps");
        second.enter(vni(2), &[]).expect("a name");
        let again = second.enter(vni(2), &[]).expect_err("a name is one data path's");
        assert_eq!(again.kind(), ErrorKind::AddrInUse);
        drop(first);
        assert!(SharedPort::find(port, PATIENCE).expect("an answer").is_some());
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn files_that_are_no_such_maps_are_not_written_to() {
        let made = SharedPort::make((Family::V4, 8472)).expect("BPF (these tests need root)");
        let [numbers, sockets] = made.maps();
        let files =
            |of: [BorrowedFd<'_>; 2]| Vec::from(of.map(|file| file.try_clone_to_owned().expect("a file")));
        assert!(SharedPort::checked(files([numbers, sockets])).is_ok());
        assert!(SharedPort::checked(files([sockets, numbers])).is_err());
        let file = tempfile::tempfile().expect("a file");
        assert!(SharedPort::checked(files([file.as_fd(), sockets])).is_err());
        assert!(SharedPort::checked(Vec::new()).is_err());
    }
}
