//! Safe wrappers for the system calls that no dependency provides in the form that the data path needs. This
//! is the only module of the crate with `unsafe` code.
//!
//! * TUN/TAP `ioctl`s: no crate that we depend on has them.
//! * `sendmmsg` and `recvmmsg`: `nix` takes one set of control messages for the whole batch, but here each
//!   datagram has its own segment size and ECN bits; and a call must not allocate.
//! * `IP_MTU_DISCOVER` and `IPV6_MTU_DISCOVER`, which allow fragmentation: neither `nix` nor `socket2` has
//!   it.
//! * descriptors from another process: `nix` returns them as raw, unowned numbers.
//! * [`bpf`]: loads and attaches programs, and fills their maps. ADR 10 (`docs/adr`) explains why no library
//!   is used.
//! * [`notifier`]: the shared memory of a BPF ring buffer.
//!
//! Everything else (`read`, `writev`, `ppoll`, eventfd, affinity, the other socket options) comes from the
//! standard library, `nix` and `socket2`.

#![allow(unsafe_code, reason = "the only module with unsafe code; each block says why it is sound")]

pub(super) mod bpf;
pub(super) mod notifier;

use std::fmt;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd as _, OwnedFd, RawFd};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::libc;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use overlay_types::Family;

use super::message::{BATCH, Message, Received};
use super::socket_abi::{ControlMessages, RawAddress, parse_int};

/// `struct ifreq` as `TUNSETIFF` uses it: a name, then flags in a union that is 24 bytes long at most.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; libc::IFNAMSIZ],
    flags: u16,
    rest: [u8; 22],
}

const _: () = assert!(size_of::<InterfaceRequest>() >= size_of::<libc::ifreq>());

/// Attaches an open `/dev/net/tun` to the device `name` (at most 15 bytes), which is created if it does not
/// exist.
pub(super) fn tun_attach(tun: BorrowedFd<'_>, name: &str, flags: u16) -> io::Result<()> {
    let mut request = InterfaceRequest { name: [0; libc::IFNAMSIZ], flags, rest: [0; 22] };
    if name.is_empty() || name.len() >= request.name.len() || name.contains('\0') {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, which `request` is at least as large as and
    // aligned for; it lives until the call returns.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, ptr::from_mut(&mut request)) }).map(drop)
}

/// Takes ownership of the descriptor of a device from the crate `tun-tap`.
pub(super) fn tun_into_fd(tun: tun_tap::Iface) -> OwnedFd {
    // SAFETY: `into_raw_fd` gives up ownership, so nothing else owns the descriptor.
    unsafe { OwnedFd::from_raw_fd(tun.into_raw_fd()) }
}

/// Returns the name and the `IFF_*` flags of the device to which an open `/dev/net/tun` is attached. Fails
/// with `EBADFD` if it is not attached.
pub(super) fn tun_device(tun: BorrowedFd<'_>) -> io::Result<(String, u16)> {
    let mut request = InterfaceRequest { name: [0; libc::IFNAMSIZ], flags: 0, rest: [0; 22] };
    // SAFETY: TUNGETIFF writes one `struct ifreq`, which `request` is at least as large as and aligned for;
    // it lives until the call returns.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNGETIFF, ptr::from_mut(&mut request)) })?;
    let name = request.name.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok((String::from_utf8_lossy(name).into_owned(), request.flags))
}

/// Sets the offloads that this process handles (`TUN_F_*`). Fails with `EINVAL` if the kernel does not
/// support one of them.
pub(super) fn tun_set_offload(tun: BorrowedFd<'_>, bits: u32) -> io::Result<()> {
    // SAFETY: TUNSETOFFLOAD takes a number, no pointer.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(bits)) }).map(drop)
}

/// Makes the device persist after its last descriptor is closed.
pub(super) fn tun_set_persistent(tun: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TUNSETPERSIST takes a number, no pointer.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETPERSIST, 1 as libc::c_ulong) }).map(drop)
}

/// Sets the length of the virtio-net header before each frame, in bytes.
pub(super) fn tun_set_header(tun: BorrowedFd<'_>, bytes: i32) -> io::Result<()> {
    // SAFETY: TUNSETVNETHDRSZ reads one int, which lives until the call returns.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETVNETHDRSZ, ptr::from_ref(&bytes)) }).map(drop)
}

/// Makes the fields of the virtio-net header little-endian on every machine.
pub(super) fn tun_set_little_endian(tun: BorrowedFd<'_>) -> io::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: TUNSETVNETLE reads one int, which lives until the call returns.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETVNETLE, ptr::from_ref(&on)) }).map(drop)
}

/// The maximum number of descriptors that [`receive_files`] accepts.
const MAX_FILES: usize = 4;

/// Receives the descriptors that another process has sent with `SCM_RIGHTS` and one byte of data.
pub(super) fn receive_files(socket: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    let mut byte = [0];
    let mut control = nix::cmsg_space!([RawFd; MAX_FILES]);
    let mut into = [IoSliceMut::new(&mut byte)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut into, Some(&mut control), flags)?;
    let mut files = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = part {
            // SAFETY: the kernel has just created these descriptors for this process, and nothing else owns
            // them.
            files.extend(fds.into_iter().map(|file| unsafe { OwnedFd::from_raw_fd(file) }));
        }
    }
    Ok(files)
}

/// Returns the descriptors that the service manager has passed to this process, with their names. Later calls
/// return none.
pub(super) fn inherited_files() -> io::Result<Vec<(OwnedFd, String)>> {
    static TAKEN: AtomicBool = AtomicBool::new(false);
    if TAKEN.swap(true, Ordering::Relaxed) {
        return Ok(Vec::new());
    }
    let files = sd_notify::listen_fds_with_names()?;
    // SAFETY: `LISTEN_PID` confirms that the descriptors were passed to this process at startup, so nothing
    // else in it owns them. Only this function takes them, and only once.
    Ok(files.map(|(file, name)| (unsafe { OwnedFd::from_raw_fd(file) }, name)).collect())
}

/// `SO_MEMINFO` (Linux 4.12), the length of the array that it returns, and the index of the drop counter.
const SO_MEMINFO: libc::c_int = 55;
const MEMINFO_NUMBERS: usize = 9;
const MEMINFO_DROPS: usize = 8;

/// Returns how many datagrams the socket has dropped since its creation because its buffer was full, modulo
/// 2^32.
pub(super) fn drop_count(socket: BorrowedFd<'_>) -> io::Result<u32> {
    let mut numbers = [0u32; MEMINFO_NUMBERS];
    let mut bytes =
        libc::socklen_t::try_from(size_of_val(&numbers)).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: the kernel writes at most `bytes` bytes to `numbers`, which is that large, and the actual
    // length to `bytes`. Both live until the call returns.
    check(unsafe {
        let level = libc::SOL_SOCKET;
        let to = numbers.as_mut_ptr().cast();
        libc::getsockopt(socket.as_raw_fd(), level, SO_MEMINFO, to, &raw mut bytes)
    })?;
    Ok(numbers[MEMINFO_DROPS])
}

/// Allows only this user, and processes with `CAP_NET_ADMIN`, to attach to the device. Fails with `EINVAL` if
/// the user is not mapped in this user namespace.
pub(super) fn tun_set_owner(tun: BorrowedFd<'_>, user: u32) -> io::Result<()> {
    // SAFETY: TUNSETOWNER takes a number, no pointer.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETOWNER, libc::c_ulong::from(user)) }).map(drop)
}

/// Lets the kernel and routers fragment the socket's datagrams (no DF bit and no path MTU discovery), as the
/// kernel's VXLAN device does. IPv6 routers never fragment, so with IPv6 the kernel fragments to the path MTU
/// itself.
pub(super) fn allow_fragments(socket: BorrowedFd<'_>, family: Family) -> io::Result<()> {
    let (level, option, value) = match family {
        Family::V4 => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT),
        Family::V6 => (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DONT),
    };
    // SAFETY: the option reads one int, which lives until the call returns; its length is given.
    check(unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, ptr::from_ref(&value).cast(), INT_BYTES)
    })
    .map(drop)
}

const INT_BYTES: libc::socklen_t = 4;
const _: () = assert!(size_of::<libc::c_int>() == 4);

/// The headers, addresses and control messages for one call of `sendmmsg` or `recvmmsg`. They are allocated
/// once.
struct CallBuffers {
    headers: Box<[libc::mmsghdr]>,
    names: Box<[RawAddress]>,
    controls: Box<[ControlMessages]>,
}

impl CallBuffers {
    fn new() -> Self {
        // SAFETY: mmsghdr is a C structure of integers and raw pointers, for which all zeros are valid (null,
        // empty).
        let empty: libc::mmsghdr = unsafe { mem::zeroed() };
        Self {
            headers: vec![empty; BATCH].into(),
            names: vec![RawAddress::EMPTY; BATCH].into(),
            controls: vec![ControlMessages::EMPTY; BATCH].into(),
        }
    }
}

impl fmt::Debug for CallBuffers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallBuffers").finish_non_exhaustive()
    }
}

/// Sends batches of datagrams through one socket. It holds only reusable buffers, and no state.
#[derive(Debug)]
pub(super) struct Sender(CallBuffers);

// SAFETY: each call sets the raw pointers in the headers before the kernel dereferences them, and nothing
// else dereferences them. So it does not matter which thread made the previous call.
unsafe impl Send for Sender {}

impl Sender {
    pub(super) fn new() -> Self {
        Self(CallBuffers::new())
    }

    /// Sends up to [`BATCH`] messages in one system call, and returns how many the kernel accepted. An error
    /// applies to the first message. `EINTR` is retried.
    pub(super) fn send(&mut self, socket: BorrowedFd<'_>, messages: &[Message<'_>]) -> io::Result<usize> {
        let CallBuffers { headers, names, controls } = &mut self.0;
        let slots = headers.iter_mut().zip(names.iter_mut().zip(controls.iter_mut()));
        let mut count = 0;
        for (message, (header, (name, control))) in messages.iter().zip(slots) {
            let header = &mut header.msg_hdr;
            header.msg_namelen = name.set(message.to);
            header.msg_name = ptr::from_mut(name).cast();
            header.msg_iov = message.parts.as_ptr().cast::<libc::iovec>().cast_mut();
            header.msg_iovlen = message.parts.len() as _;
            let length = write_control(control, message);
            header.msg_control = if length == 0 { ptr::null_mut() } else { ptr::from_mut(control).cast() };
            header.msg_controllen = length as _;
            count += 1;
        }
        loop {
            // SAFETY: `headers` has at least `count` entries, filled above. Each points to an address and
            // control messages in `self`, which this call borrows mutably, with their lengths, and to the
            // slices of a message, which `messages` borrows; `IoSlice` has the layout of `iovec` (its
            // documentation). All of them live until the call returns. The kernel writes nothing but
            // `msg_len`.
            let sent = unsafe {
                libc::sendmmsg(socket.as_raw_fd(), headers.as_mut_ptr(), count, libc::MSG_DONTWAIT as _)
            };
            match check(sent) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                sent => return sent,
            }
        }
    }
}

/// Writes the control messages for one message; returns their length, 0 if it needs none.
fn write_control(control: &mut ControlMessages, message: &Message<'_>) -> usize {
    let mut length = 0;
    if let Some(segment) = message.segment {
        length = control.push(length, libc::SOL_UDP, libc::UDP_SEGMENT, &segment.to_ne_bytes());
    }
    if message.ecn & ECN != 0 {
        let ecn = i32::from(message.ecn & ECN).to_ne_bytes();
        let (level, kind) = match message.to {
            SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_TOS),
            SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_TCLASS),
        };
        length = control.push(length, level, kind, &ecn);
    }
    message.from.map_or(length, |source| control.push_source(length, source))
}

/// The two ECN bits of the traffic class (RFC 3168 section 5).
const ECN: u8 = 0b11;

/// Receives batches of datagrams from one socket.
#[derive(Debug)]
pub(super) struct Receiver {
    batch: CallBuffers,
    slices: Box<[libc::iovec]>,
}

// SAFETY: as in `Sender`, each call sets the raw pointers before they are used.
unsafe impl Send for Receiver {}

impl Receiver {
    pub(super) fn new() -> Self {
        let empty = libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 };
        Self { batch: CallBuffers::new(), slices: vec![empty; BATCH].into() }
    }

    /// Receives up to [`BATCH`] waiting datagrams in one system call, one per buffer. `out[n]` describes
    /// `buffers[n]`. Returns `WouldBlock` if none is waiting.
    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        buffers: &mut [Box<[u8]>],
        out: &mut Vec<Received>,
    ) -> io::Result<()> {
        out.clear();
        let CallBuffers { headers, names, controls } = &mut self.batch;
        let slots = headers.iter_mut().zip(names.iter_mut().zip(controls.iter_mut()));
        let mut count = 0;
        for ((buffer, slice), (header, (name, control))) in
            buffers.iter_mut().zip(&mut self.slices).zip(slots)
        {
            *slice = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            let header = &mut header.msg_hdr;
            header.msg_name = ptr::from_mut(name).cast();
            header.msg_namelen = RawAddress::CAPACITY;
            header.msg_iov = slice;
            header.msg_iovlen = 1;
            header.msg_control = ptr::from_mut(control).cast();
            header.msg_controllen = ControlMessages::CAPACITY as _;
            count += 1;
        }
        // SAFETY: `headers` has at least `count` entries, filled above. Each points to room for an address
        // and for control messages and to one slice, all in `self`, which this call borrows mutably, with
        // their lengths; the slice covers exactly one of `buffers`, borrowed mutably too and each used once.
        // All of them live until the call returns. No time limit is given.
        let received = check(unsafe {
            let flags = libc::MSG_DONTWAIT as _;
            libc::recvmmsg(socket.as_raw_fd(), headers.as_mut_ptr(), count, flags, ptr::null_mut())
        })?;
        for (header, (name, control)) in headers.iter().zip(names.iter().zip(controls.iter())).take(received)
        {
            out.push(describe(header, name, control));
        }
        Ok(())
    }
}

fn describe(header: &libc::mmsghdr, name: &RawAddress, control: &ControlMessages) -> Received {
    let unspecified = || (Ipv4Addr::UNSPECIFIED, 0).into();
    let from = name.get(header.msg_hdr.msg_namelen).unwrap_or_else(unspecified);
    // A datagram that did not fit is useless. Length 0 marks it, because a VXLAN datagram is never empty.
    let is_complete = header.msg_hdr.msg_flags & libc::MSG_TRUNC == 0;
    let len = if is_complete { header.msg_len as usize } else { 0 };
    let mut received = Received { len, from, to: None, segment: None, ecn: 0 };
    #[allow(clippy::unnecessary_cast, reason = "the field is a u32 with musl")]
    let controls = header.msg_hdr.msg_controllen as usize;
    for (level, kind, data) in control.iter(controls) {
        let Some(value) = parse_int(data) else { continue };
        match (level, kind) {
            (libc::SOL_UDP, libc::UDP_GRO) => received.segment = u16::try_from(value).ok().filter(|s| *s > 0),
            (libc::IPPROTO_IP, libc::IP_TOS) | (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                received.ecn = value.to_le_bytes()[0] & ECN;
            }
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                received.to = data.last_chunk::<4>().map(|ip| IpAddr::from(*ip));
            }
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                received.to = data.first_chunk::<16>().map(|ip| IpAddr::from(*ip).to_canonical());
            }
            _ => {}
        }
    }
    received
}

/// Converts the return value of a system call into a count or an error.
fn check(result: libc::c_int) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// The layouts that the casts above rely on.
const _: () = {
    assert!(size_of::<IoSlice<'_>>() == size_of::<libc::iovec>());
    assert!(align_of::<IoSlice<'_>>() == align_of::<libc::iovec>());
};
