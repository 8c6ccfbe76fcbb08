//! Lets the data paths of several networks of this host receive at one UDP port, as the kernel's VXLAN devices do. The port of IPv6 is another
//! one than that of IPv4.
//!
//! Their sockets form a group (`SO_REUSEPORT`), over which the kernel would spread datagrams by their addresses. A BPF
//! program on the group ([`choose_socket`]) looks the datagram's VNI up instead, in two maps that all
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

use super::assembler::{
    BpfAssembler, If, Instruction, Math, R0, R1, R2, R3, R4, R5, R6, R7, R8, STACK, Size, helper,
};
use super::shared_files::{self, SharedFiles};
use super::sys::bpf::{self, MapKind, Purpose};
use crate::types::{Family, Vni};

/// Networks, running or gone, for which there is room, and sockets.
const NETWORKS: u32 = 256;
const SOCKETS: u32 = 1024;
/// The longest that the kernel is given to remove a socket from a map.
const REMOVAL: Duration = Duration::from_millis(500);

/// The maps of a port, and this process's part in them.
#[derive(Debug)]
pub(super) struct SharedPort {
    at: (Family, u16),
    numbers: OwnedFd,
    sockets: OwnedFd,
    offered: Option<SharedFiles>,
}

impl SharedPort {
    /// The maps for a port that nobody has.
    ///
    /// # Errors
    /// When BPF is not to be had: not in this kernel, or not for this process.
    pub(super) fn make(at: (Family, u16)) -> io::Result<Self> {
        let numbers = bpf::create_map(MapKind::Numbers, NETWORKS * SPREAD)?;
        let sockets = bpf::create_map(MapKind::Sockets, SOCKETS)?;
        Ok(Self { at, numbers, sockets, offered: None })
    }

    /// The maps of those who have the port; `None` if they share it with nobody.
    ///
    /// # Errors
    /// As [`SharedPort::make`].
    pub(super) fn find(at: (Family, u16)) -> io::Result<Option<Self>> {
        let table = fs::read_to_string("/proc/thread-self/net/unix")?;
        let mut refused = None;
        for name in names(&table, at) {
            match shared_files::ask(name).and_then(Self::checked) {
                Ok((numbers, sockets)) => return Ok(Some(Self { at, numbers, sockets, offered: None })),
                Err(error) => refused = Some(error),
            }
        }
        refused.map_or(Ok(None), Err)
    }

    /// The maps that another process has given, if they are such maps.
    fn checked(files: Vec<OwnedFd>) -> io::Result<(OwnedFd, OwnedFd)> {
        let [numbers, sockets] = <[OwnedFd; 2]>::try_from(files).map_err(|_| ErrorKind::InvalidData)?;
        let are_ours = bpf::is_map(numbers.as_fd(), MapKind::Numbers, NETWORKS * SPREAD)?
            && bpf::is_map(sockets.as_fd(), MapKind::Sockets, SOCKETS)?;
        if are_ours { Ok((numbers, sockets)) } else { Err(ErrorKind::InvalidData.into()) }
    }

    /// The maps that a data path has left, with its sockets in them. `None` if these files are not such maps.
    pub(super) fn adopt(at: (Family, u16), mut maps: Vec<OwnedFd>) -> Option<Self> {
        maps.sort_by_key(|map| {
            !bpf::is_map(map.as_fd(), MapKind::Numbers, NETWORKS * SPREAD).unwrap_or(false)
        });
        let (numbers, sockets) = Self::checked(maps).ok()?;
        Some(Self { at, numbers, sockets, offered: None })
    }

    /// What [`SharedPort::adopt`] needs.
    pub(super) fn into_maps(self) -> [OwnedFd; 2] {
        [self.numbers, self.sockets]
    }

    pub(super) fn maps(&self) -> [BorrowedFd<'_>; 2] {
        [self.numbers.as_fd(), self.sockets.as_fd()]
    }

    /// Puts the program on the port of `socket`, which others have as well.
    ///
    /// # Errors
    /// When the kernel refuses it.
    pub(super) fn direct(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let program = choose_socket(self.at.0, self.numbers.as_fd(), self.sockets.as_fd());
        bpf::attach_port(socket, bpf::load(Purpose::Port, &program)?.as_fd())
    }

    /// Lets others find the maps.
    ///
    /// # Errors
    /// `AddrInUse` when another data path has this VNI.
    pub(super) fn offer(&mut self, vni: Vni) -> io::Result<()> {
        let maps = vec![self.numbers.try_clone()?, self.sockets.try_clone()?];
        self.offered = Some(SharedFiles::offer(&format!("{}{vni}", start(self.at)), maps)?);
        Ok(())
    }

    /// Puts a socket into a place that is free. The kernel takes a moment to remove it from a map that was closed, and allows only one.
    fn put(&self, number: u32, socket: u32) -> io::Result<()> {
        let put = || bpf::set(self.sockets.as_fd(), number, socket, true);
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
        let mut free = 0..SOCKETS;
        let mut numbers = Vec::with_capacity(own.len());
        for socket in own {
            let file = u32::try_from(socket.as_raw_fd()).map_err(|_| ErrorKind::InvalidInput)?;
            let number = free.find_map(|number| match self.put(number, file) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
                outcome => Some(outcome.map(|()| number)),
            });
            numbers.push(number.ok_or(ErrorKind::QuotaExceeded)??);
        }
        for (slot, number) in (0..SPREAD).zip(numbers.iter().cycle()) {
            bpf::set(self.numbers.as_fd(), vni.get() << 8 | slot, *number, false)?;
        }
        Ok(())
    }
}

/// The VNI and the reserved byte behind it are the last 4 of the 8 bytes behind the UDP header.
const VNI_AT: i32 = 8 + 4;
/// `BPF_HDR_START_NET`: counted from the beginning of the IP header.
const FROM_IP: i32 = 1;
/// `SK_PASS`. Without a choice the kernel makes one by the hash, and whoever gets the datagram counts it as dropped.
const PASS: i32 = 1;

/// Sockets of a network among which its datagrams are spread.
const SPREAD: u32 = 16;

/// Looks up VNI and sender, `VNI << 8 | the last bits of its address`, in `numbers`, and what it finds there in `sockets`.
fn choose_socket(family: Family, numbers: BorrowedFd<'_>, sockets: BorrowedFd<'_>) -> Vec<Instruction> {
    // The last four bytes of the sender's address.
    let sender_at = match family {
        Family::V4 => 12,
        Family::V6 => 8 + 12,
    };
    let mut program = BpfAssembler::default();
    let pass = program.label();
    program
        .math_with(Math::Set, R6, R1)
        .store_number(Size::Word, STACK, -4, 0)
        .math(Math::Set, R2, VNI_AT)
        .read(-4, 4, pass) // too short
        .load(Size::Word, R7, STACK, -4)
        .swap(R7, 32)
        .math(Math::And, R7, -256)
        .math_with(Math::Set, R1, R6)
        .math(Math::Set, R2, sender_at)
        .math_with(Math::Set, R3, STACK)
        .math(Math::Add, R3, -4)
        .math(Math::Set, R4, 4)
        .math(Math::Set, R5, FROM_IP)
        .call(helper::LOAD_BYTES_RELATIVE)
        .jump(If::Differs, R0, 0, pass)
        .load(Size::Word, R8, STACK, -4)
        .swap(R8, 32)
        .math(Math::And, R8, SPREAD.cast_signed() - 1)
        .math_with(Math::Or, R7, R8)
        .store(Size::Word, STACK, -4, R7)
        .look_up(numbers, -4, pass) // no such network
        .math_with(Math::Set, R3, R0)
        .math_with(Math::Set, R1, R6)
        .map(R2, sockets)
        .math(Math::Set, R4, 0)
        .call(helper::SELECT_SOCKET)
        .here(pass)
        .math(Math::Set, R0, PASS)
        .exit();
    program.finish()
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
    fn the_maps_of_a_port_are_had_from_whoever_is_there() {
        let (port, vni) = ((Family::V4, 8), |vni: u64| Vni::try_from(vni).expect("a VNI"));
        let mut first = SharedPort::make(port).expect("BPF (these tests need root)");
        assert!(SharedPort::find(port).expect("nobody to ask").is_none());
        first.enter(vni(1), &[]).expect("a name");
        let mut second = SharedPort::find(port).expect("an answer").expect("the maps");
        second.enter(vni(2), &[]).expect("a name");
        let again = second.enter(vni(2), &[]).expect_err("a name is one data path's");
        assert_eq!(again.kind(), ErrorKind::AddrInUse);
        drop(first);
        assert!(SharedPort::find(port).expect("an answer").is_some());
    }

    #[test]
    fn files_that_are_no_such_maps_are_not_written_to() {
        let made = SharedPort::make((Family::V4, 8472)).expect("BPF (these tests need root)");
        let files = |of: [&OwnedFd; 2]| Vec::from(of.map(|file| file.try_clone().expect("a file")));
        assert!(SharedPort::checked(files([&made.numbers, &made.sockets])).is_ok());
        assert!(SharedPort::checked(files([&made.sockets, &made.numbers])).is_err());
        let file = tempfile::tempfile().expect("a file").into();
        assert!(SharedPort::checked(files([&file, &made.sockets])).is_err());
        assert!(SharedPort::checked(Vec::new()).is_err());
    }
}
