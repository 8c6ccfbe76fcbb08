//! The system call `bpf`: programs, and the maps that they look things up in.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;

use nix::libc;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use overlay_bpf::Plain;

use super::{INT_BYTES, check};

/// Commands of `enum bpf_cmd`.
const MAP_CREATE: libc::c_long = 0;
const MAP_LOOK_UP: libc::c_long = 1;
const MAP_UPDATE: libc::c_long = 2;
const MAP_DELETE: libc::c_long = 3;
const MAP_NEXT_KEY: libc::c_long = 4;
const PROG_LOAD: libc::c_long = 5;
const PROG_TEST_RUN: libc::c_long = 10;
const OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const PROG_QUERY: libc::c_long = 16;
const LINK_CREATE: libc::c_long = 28;

/// Room for what the kernel finds wrong with a program.
const LOG_BYTES: usize = 1 << 20;
/// `SO_ATTACH_REUSEPORT_EBPF`, Linux 4.19 for programs that choose by a map.
const SO_ATTACH_REUSEPORT_EBPF: libc::c_int = 52;

/// `struct bpf_insn`.
pub(in crate::kernel) type Instruction = [u8; 8];

/// What a program is for: `enum bpf_prog_type`, and `enum bpf_attach_type`.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct Purpose(u32, u32);

impl Purpose {
    /// Packets at a device.
    pub(in crate::kernel) const DEVICE: Self = Self(3, 0);
    /// The choice among the sockets of a UDP port.
    pub(in crate::kernel) const PORT: Self = Self(21, 39);
}

/// The kinds of map that are used here: `enum bpf_map_type`, and the map's flags.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct MapKind(u32, u32);

impl MapKind {
    /// Any keys.
    pub(in crate::kernel) const HASH: Self = Self(1, 0);
    /// The same, with memory only for the entries that it has.
    pub(in crate::kernel) const SPARSE: Self = Self(1, 1);
    /// Any keys; when it is full, the one that was idle longest goes.
    pub(in crate::kernel) const RECENT: Self = Self(9, 0);
    /// Keys from zero up.
    pub(in crate::kernel) const ARRAY: Self = Self(2, 0);
    /// The same with sockets of one UDP port. A socket leaves it when it is closed.
    pub(in crate::kernel) const SOCKETS: Self = Self(20, 0);
}

/// How a map is made.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct MapSpec {
    pub(in crate::kernel) kind: MapKind,
    pub(in crate::kernel) name: &'static str,
    pub(in crate::kernel) entries: u32,
}

/// What `bpftool` shows: as much of `weft_<name>` as the kernel keeps.
fn label(name: &str) -> [u8; 16] {
    let mut label = [0; 16];
    label[..15].iter_mut().zip(format!("weft_{name}").bytes()).for_each(|(place, byte)| *place = byte);
    label
}

/// The beginning of `union bpf_attr` for `BPF_PROG_LOAD`; the kernel takes what follows as zero.
#[repr(C, align(8))]
struct LoadProgram {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    log_level: u32,
    log_bytes: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    expected_attach: u32,
}

/// The same for `BPF_PROG_TEST_RUN`, whose answer comes in it.
#[repr(C, align(8))]
#[derive(Default)]
struct TryProgram {
    program: u32,
    result: u32,
    bytes_in: u32,
    bytes_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
}

/// The same for `BPF_MAP_CREATE`. Not aligned as the others, because the kernel would read the padding at its end.
#[repr(C)]
struct CreateMap {
    kind: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries: u32,
    flags: u32,
    inner: u32,
    node: u32,
    name: [u8; 16],
}

/// The beginning of `struct bpf_map_info`.
#[repr(C)]
#[derive(Default)]
struct MapInfo {
    kind: u32,
    id: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries: u32,
    flags: u32,
    name: [u8; 16],
}

/// The same for `BPF_MAP_UPDATE_ELEM`.
#[repr(C, align(8))]
struct UpdateMap {
    map: u32,
    _pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// The same for `BPF_LINK_CREATE`.
#[repr(C, align(8))]
struct CreateLink {
    program: u32,
    device: u32,
    hook: u32,
    flags: u32,
}

/// All of it for `BPF_PROG_QUERY`, because the kernel writes to the end.
#[repr(C, align(8))]
#[derive(Default)]
struct QueryPrograms {
    device: u32,
    hook: u32,
    flags_and_list: [u32; 4],
    count: u32,
    rest: [u32; 9],
}

/// The beginning of `union bpf_attr` for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C, align(8))]
struct GetInfo {
    object: u32,
    bytes: u32,
    info: u64,
}

/// Loads a program. The error has what the kernel found wrong with it.
pub(in crate::kernel) fn load(purpose: Purpose, name: &str, program: &[Instruction]) -> io::Result<OwnedFd> {
    load_with_log(purpose, name, program, &mut []).map_err(|error| {
        // Only now, because it takes the kernel a while to write.
        let mut log = vec![0; LOG_BYTES];
        let _ = load_with_log(purpose, name, program, &mut log);
        let said = log.split(|&byte| byte == 0).next().unwrap_or_default();
        let said = String::from_utf8_lossy(said);
        let last = said.lines().rev().find(|line| !line.is_empty() && !line.starts_with("processed"));
        tracing::debug!(log = %said, "the kernel refuses a BPF program");
        match last {
            Some(why) => io::Error::new(error.kind(), format!("{name}: {error}: {why}")),
            None => error,
        }
    })
}

fn load_with_log(
    purpose: Purpose,
    name: &str,
    program: &[Instruction],
    log: &mut [u8],
) -> io::Result<OwnedFd> {
    let (Purpose(kind, expected_attach), name) = (purpose, label(name));
    let attributes = LoadProgram {
        kind,
        instructions: u32::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        code: program.as_ptr().expose_provenance() as u64,
        license: c"Apache-2.0".as_ptr().expose_provenance() as u64,
        log_level: u32::from(!log.is_empty()),
        log_bytes: u32::try_from(log.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        log: if log.is_empty() { 0 } else { log.as_mut_ptr().expose_provenance() as u64 },
        kernel_version: 0,
        flags: 0,
        name,
        interface: 0,
        expected_attach,
    };
    // SAFETY: `code` and `license` point to `program`, whose length is given, and to a constant that ends with a zero;
    // both live until the call returns and are only read. At most
    // `log_bytes` bytes are written to `log`, which has as many and is borrowed for the call. The command makes a file.
    unsafe { file(PROG_LOAD, &attributes) }
}

/// Runs a program on a frame that is not sent. Returns its result, and writes what has become of the frame to `out`, whose length is
/// returned as well.
pub(in crate::kernel) fn try_out(
    program: BorrowedFd<'_>,
    frame: &[u8],
    out: &mut [u8],
) -> io::Result<(u32, usize)> {
    let bytes = |slice: &[u8]| u32::try_from(slice.len()).map_err(|_| io::ErrorKind::InvalidInput);
    let mut run = TryProgram {
        program: number(program)?,
        bytes_in: bytes(frame)?,
        bytes_out: bytes(out)?,
        data_in: frame.as_ptr().expose_provenance() as u64,
        data_out: out.as_mut_ptr().expose_provenance() as u64,
        ..TryProgram::default()
    };
    // SAFETY: the kernel reads `bytes_in` bytes of `frame` and writes at most `bytes_out` to `out`, which have as many and live
    // until the call returns; the attributes hold integers only.
    unsafe { call_and_answer(PROG_TEST_RUN, &mut run) }?;
    Ok((run.result, usize::try_from(run.bytes_out).map_err(|_| io::ErrorKind::InvalidData)?))
}

/// Lets a program choose among the sockets that share the port of this one.
pub(in crate::kernel) fn attach_port(socket: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    set_program(socket, SO_ATTACH_REUSEPORT_EBPF, program)
}

fn set_program(socket: BorrowedFd<'_>, option: libc::c_int, program: BorrowedFd<'_>) -> io::Result<()> {
    let value = program.as_raw_fd();
    // SAFETY: the options read one int, which lives until the call returns; its length is given.
    check(unsafe {
        let value = ptr::from_ref(&value).cast();
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, option, value, INT_BYTES)
    })
    .map(drop)
}

/// `BPF_TCX_INGRESS` and `BPF_TCX_EGRESS`.
fn hook(is_leaving: bool) -> u32 {
    46 + u32::from(is_leaving)
}

/// Shows a program what leaves by a device, or what comes in by it, after all other such programs and before traffic control. That lasts
/// until the file is closed. Linux 6.6. Both take some milliseconds.
pub(in crate::kernel) fn link(program: BorrowedFd<'_>, device: u32, is_leaving: bool) -> io::Result<OwnedFd> {
    let attributes = CreateLink { program: number(program)?, device, hook: hook(is_leaving), flags: 0 };
    // SAFETY: the attributes hold no pointer, and the command makes a file.
    unsafe { file(LINK_CREATE, &attributes) }
}

/// How many programs a device has that were put there as by [`link`].
pub(in crate::kernel) fn linked(device: u32, is_leaving: bool) -> io::Result<u32> {
    let mut query = QueryPrograms { device, hook: hook(is_leaving), ..QueryPrograms::default() };
    // SAFETY: all pointers in the attributes are null, and they consist of integers.
    unsafe { call_and_answer(PROG_QUERY, &mut query) }?;
    Ok(query.count)
}

/// A map with keys and values of these types.
#[derive(Debug)]
pub(in crate::kernel) struct Map<K, V>(OwnedFd, PhantomData<fn(K) -> V>);

impl<K, V> Map<K, V> {
    fn attributes(MapSpec { kind: MapKind(kind, flags), name, entries }: MapSpec) -> io::Result<CreateMap> {
        let bytes = |size| u32::try_from(size).map_err(|_| io::ErrorKind::InvalidInput);
        let (key_bytes, value_bytes) = (bytes(size_of::<K>())?, bytes(size_of::<V>())?);
        Ok(CreateMap { kind, key_bytes, value_bytes, entries, flags, inner: 0, node: 0, name: label(name) })
    }

    pub(in crate::kernel) fn create(spec: MapSpec) -> io::Result<Self> {
        let attributes = Self::attributes(spec)?;
        // SAFETY: the attributes hold no pointer, and the command makes a file.
        let create = || unsafe { file(MAP_CREATE, &attributes) };
        let made = match create() {
            // Before Linux 5.11 a map counts as locked memory, of which a process may have little.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).map_err(|_| error)?;
                create()
            }
            made => made,
        };
        Ok(Self(made?, PhantomData))
    }

    /// Whether a file is a map as [`Self::create`] makes it.
    pub(in crate::kernel) fn is(map: BorrowedFd<'_>, spec: MapSpec) -> io::Result<bool> {
        let (found, wanted) = (info(map)?, Self::attributes(spec)?);
        Ok((found.kind, found.name, found.key_bytes, found.value_bytes, found.entries)
            == (wanted.kind, wanted.name, wanted.key_bytes, wanted.value_bytes, wanted.entries))
    }

    /// The map that another process has made. `InvalidData` if the file is something else.
    pub(in crate::kernel) fn adopt(map: OwnedFd, spec: MapSpec) -> io::Result<Self> {
        if Self::is(map.as_fd(), spec)? {
            Ok(Self(map, PhantomData))
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

impl<K: Plain, V: Plain> Map<K, V> {
    pub(in crate::kernel) fn set(&self, key: K, mut value: V) -> io::Result<()> {
        self.call(MAP_UPDATE, key, Some(&mut value), 0)
    }

    /// `AlreadyExists` if the key has a value.
    pub(in crate::kernel) fn set_new(&self, key: K, mut value: V) -> io::Result<()> {
        self.call(MAP_UPDATE, key, Some(&mut value), 1)
    }

    /// `NotFound` if there is nothing.
    pub(in crate::kernel) fn get(&self, key: K) -> io::Result<V> {
        let mut value = V::default();
        self.call(MAP_LOOK_UP, key, Some(&mut value), 0)?;
        Ok(value)
    }

    /// `NotFound` if there is nothing.
    pub(in crate::kernel) fn remove(&self, key: K) -> io::Result<()> {
        self.call(MAP_DELETE, key, None, 0)
    }

    /// The key after this one, or the first. `NotFound` if there is none.
    pub(in crate::kernel) fn next_key(&self, after: Option<&K>) -> io::Result<K> {
        let mut key = K::default();
        let after = after.map_or(0, |after| ptr::from_ref(after).expose_provenance() as u64);
        let next = ptr::from_mut(&mut key).expose_provenance() as u64;
        let attributes =
            UpdateMap { map: number(self.0.as_fd())?, _pad: 0, key: after, value: next, flags: 0 };
        // SAFETY: the kernel reads a key of the map's size at `after`, and writes one to `key`. Both live until the call
        // returns, and are `Plain`.
        unsafe { call(MAP_NEXT_KEY, &attributes) }?;
        Ok(key)
    }

    fn call(&self, command: libc::c_long, key: K, value: Option<&mut V>, flags: u64) -> io::Result<()> {
        let attributes = UpdateMap {
            map: number(self.0.as_fd())?,
            _pad: 0,
            key: ptr::from_ref(&key).expose_provenance() as u64,
            value: value.map_or(0, |value| ptr::from_mut(value).expose_provenance() as u64),
            flags,
        };
        // SAFETY: key and value have the sizes that the map was made with or checked for, and live until the call returns. They are
        // `Plain`, so all their bytes may be read, and any may be written. The command that takes no value is called without.
        unsafe { call(command, &attributes) }.map(drop)
    }
}

impl<K, V> AsFd for Map<K, V> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl<K, V> From<Map<K, V>> for OwnedFd {
    fn from(map: Map<K, V>) -> Self {
        map.0
    }
}

/// What is known of a map. Of a program only the number is right.
fn info(map: BorrowedFd<'_>) -> io::Result<MapInfo> {
    let mut found = MapInfo::default();
    let bytes = u32::try_from(size_of::<MapInfo>()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let attributes =
        GetInfo { object: number(map)?, bytes, info: ptr::from_mut(&mut found).expose_provenance() as u64 };
    // SAFETY: the kernel writes at most `bytes` bytes to `found`, which has as many, holds integers only and lives until
    // the call returns.
    unsafe { call(OBJ_GET_INFO_BY_FD, &attributes) }?;
    Ok(found)
}

fn number(file: BorrowedFd<'_>) -> io::Result<u32> {
    u32::try_from(file.as_raw_fd()).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// One call that makes a file.
///
/// # Safety
/// The command must make a file, and addresses in `attributes` must be good for what it does with them.
unsafe fn file<T>(command: libc::c_long, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the caller's promise.
    let file = unsafe { call(command, attributes) }?;
    // SAFETY: the kernel has just created this file descriptor for us and nothing else owns it. It closes on exec.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

/// One call.
///
/// # Safety
/// Addresses in `attributes` must be good for what the command does with them.
unsafe fn call<T>(command: libc::c_long, attributes: &T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel only reads the attributes, and as many bytes as they have; what they point to is the caller's
    // promise.
    unsafe { call_at(command, ptr::from_ref(attributes).cast_mut()) }
}

/// One call whose answer is written to the attributes.
///
/// # Safety
/// As [`call`], and any bytes must be good for the attributes.
unsafe fn call_and_answer<T>(command: libc::c_long, attributes: &mut T) -> io::Result<libc::c_int> {
    // SAFETY: the caller's promise.
    unsafe { call_at(command, ptr::from_mut(attributes)) }
}

/// # Safety
/// As [`call`]; if the command writes to the attributes, as [`call_and_answer`].
unsafe fn call_at<T>(command: libc::c_long, attributes: *mut T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel gets the attributes' length; the rest is the caller's promise.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes, size_of::<T>()) };
    let result = libc::c_int::try_from(result).map_err(|_| io::ErrorKind::InvalidData)?;
    check(result)?;
    Ok(result)
}
