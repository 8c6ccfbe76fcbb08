//! Safe wrappers for the `bpf` system call: loading, test-running and attaching programs, and typed access to
//! maps.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;

use nix::libc;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use overlay_bpf::Pod;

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

/// The size of the buffer for the verifier's log.
const LOG_BYTES: usize = 1 << 20;
/// The socket option that attaches a reuseport program. Programs that select the socket from a map need Linux
/// 4.19.
const SO_ATTACH_REUSEPORT_EBPF: libc::c_int = 52;

/// `struct bpf_insn`.
pub(in crate::kernel) type Instruction = [u8; 8];

/// A program's `enum bpf_prog_type` and expected `enum bpf_attach_type`.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct ProgramType(u32, u32);

impl ProgramType {
    /// `BPF_PROG_TYPE_SCHED_CLS`: a tc program at a network device.
    pub(in crate::kernel) const SCHED_CLS: Self = Self(3, 0);
    /// `BPF_PROG_TYPE_SK_REUSEPORT`: a program that selects one of the sockets of a UDP port.
    pub(in crate::kernel) const SK_REUSEPORT: Self = Self(21, 39);
}

/// The kinds of map that are used here: `enum bpf_map_type`, and the map's flags.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct MapKind(u32, u32);

impl MapKind {
    /// A preallocated hash map.
    pub(in crate::kernel) const HASH: Self = Self(1, 0);
    /// A hash map that allocates entries on demand (`BPF_F_NO_PREALLOC`).
    pub(in crate::kernel) const HASH_NO_PREALLOC: Self = Self(1, 1);
    /// A hash map that evicts the least recently used entry when it is full.
    pub(in crate::kernel) const LRU_HASH: Self = Self(9, 0);
    /// An array, indexed from zero.
    pub(in crate::kernel) const ARRAY: Self = Self(2, 0);
    /// An array of sockets that share a UDP port. The kernel removes a socket when it is closed.
    pub(in crate::kernel) const REUSEPORT_SOCKARRAY: Self = Self(20, 0);
    /// A ring buffer, whose size is its number of entries. It has neither keys nor values.
    pub(in crate::kernel) const RINGBUF: Self = Self(27, 0);
}

/// The parameters for creating a map.
#[derive(Debug, Clone, Copy)]
pub(in crate::kernel) struct MapSpec {
    pub(in crate::kernel) kind: MapKind,
    pub(in crate::kernel) name: &'static str,
    pub(in crate::kernel) entries: u32,
}

/// Returns the object name that `bpftool` shows: `weft_<name>`, truncated to the kernel's 15 bytes.
fn object_name(name: &str) -> [u8; 16] {
    let mut label = [0; 16];
    label[..15].iter_mut().zip(format!("weft_{name}").bytes()).for_each(|(slot, byte)| *slot = byte);
    label
}

/// The first fields of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel treats the omitted fields as zero.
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

/// The attributes of `BPF_PROG_TEST_RUN`. The kernel writes the results back into them.
#[repr(C, align(8))]
#[derive(Default)]
struct TestRun {
    program: u32,
    result: u32,
    bytes_in: u32,
    bytes_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
}

/// The attributes of `BPF_MAP_CREATE`. The struct is not aligned to 8 bytes, because the kernel would read
/// the trailing padding.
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

/// The attributes of `BPF_MAP_UPDATE_ELEM` and the other commands on map elements.
#[repr(C, align(8))]
struct UpdateMap {
    map: u32,
    _pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// The attributes of `BPF_LINK_CREATE`.
#[repr(C, align(8))]
struct CreateLink {
    program: u32,
    device: u32,
    hook: u32,
    flags: u32,
}

/// The attributes of `BPF_PROG_QUERY`. No field is omitted, because the kernel writes to the last one.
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

/// Loads a program. If the verifier rejects it, the error includes the reason.
pub(in crate::kernel) fn load(
    program_type: ProgramType,
    name: &str,
    program: &[Instruction],
) -> io::Result<OwnedFd> {
    load_with_log(program_type, name, program, &mut []).map_err(|error| {
        // Request the verifier's log only after a failure, because producing it is slow.
        let mut log = vec![0; LOG_BYTES];
        let _ = load_with_log(program_type, name, program, &mut log);
        let verifier_log = log.split(|&byte| byte == 0).next().unwrap_or_default();
        let verifier_log = String::from_utf8_lossy(verifier_log);
        let last = verifier_log.lines().rev().find(|line| !line.is_empty() && !line.starts_with("processed"));
        tracing::debug!(log = %verifier_log, "the kernel rejected a BPF program");
        match last {
            Some(why) => io::Error::new(error.kind(), format!("{name}: {error}: {why}")),
            None => error,
        }
    })
}

fn load_with_log(
    program_type: ProgramType,
    name: &str,
    program: &[Instruction],
    log: &mut [u8],
) -> io::Result<OwnedFd> {
    let ProgramType(kind, expected_attach) = program_type;
    let name = object_name(name);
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
    // SAFETY: `code` points to `program`, whose length is given, and `license` to a NUL-terminated constant.
    // Both live until the call returns and are only read. The kernel writes at most `log_bytes` bytes to
    // `log`, which is that large and is borrowed for the call. The command returns a new descriptor.
    unsafe { call_for_fd(PROG_LOAD, &attributes) }
}

/// Runs a program on a test frame (`BPF_PROG_TEST_RUN`), and writes the resulting frame to `out`. Returns the
/// program's return value and the length of that frame.
pub(in crate::kernel) fn test_run(
    program: BorrowedFd<'_>,
    frame: &[u8],
    out: &mut [u8],
) -> io::Result<(u32, usize)> {
    let bytes = |slice: &[u8]| u32::try_from(slice.len()).map_err(|_| io::ErrorKind::InvalidInput);
    let mut run = TestRun {
        program: raw_fd(program)?,
        bytes_in: bytes(frame)?,
        bytes_out: bytes(out)?,
        data_in: frame.as_ptr().expose_provenance() as u64,
        data_out: out.as_mut_ptr().expose_provenance() as u64,
        ..TestRun::default()
    };
    // SAFETY: the kernel reads `bytes_in` bytes of `frame` and writes at most `bytes_out` to `out`, which are
    // that large and live until the call returns; the attributes hold integers only.
    unsafe { call_mut(PROG_TEST_RUN, &mut run) }?;
    Ok((run.result, usize::try_from(run.bytes_out).map_err(|_| io::ErrorKind::InvalidData)?))
}

/// Attaches a socket selection program to the `SO_REUSEPORT` group of `socket`.
pub(in crate::kernel) fn attach_reuseport(socket: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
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

/// Returns `BPF_TCX_INGRESS` or `BPF_TCX_EGRESS`.
fn hook(is_egress: bool) -> u32 {
    46 + u32::from(is_egress)
}

/// Attaches a program to the egress or ingress of a device with a TCX link (Linux 6.6). It runs after the
/// existing TCX programs and before tc filters. Closing the returned descriptor detaches it. Attaching and
/// detaching each take a few milliseconds.
pub(in crate::kernel) fn attach_tcx(
    program: BorrowedFd<'_>,
    device: u32,
    is_egress: bool,
) -> io::Result<OwnedFd> {
    let attributes = CreateLink { program: raw_fd(program)?, device, hook: hook(is_egress), flags: 0 };
    // SAFETY: the attributes hold no pointer, and the command returns a new descriptor.
    unsafe { call_for_fd(LINK_CREATE, &attributes) }
}

/// Returns the number of TCX programs at the egress or ingress of a device.
pub(in crate::kernel) fn count_tcx_programs(device: u32, is_egress: bool) -> io::Result<u32> {
    let mut query = QueryPrograms { device, hook: hook(is_egress), ..QueryPrograms::default() };
    // SAFETY: all pointers in the attributes are null, and they consist of integers.
    unsafe { call_mut(PROG_QUERY, &mut query) }?;
    Ok(query.count)
}

/// A map with keys and values of these types.
#[derive(Debug)]
pub(in crate::kernel) struct Map<K, V>(OwnedFd, PhantomData<fn(K) -> V>);

impl<K, V> Map<K, V> {
    fn attributes(MapSpec { kind: MapKind(kind, flags), name, entries }: MapSpec) -> io::Result<CreateMap> {
        let bytes = |size| u32::try_from(size).map_err(|_| io::ErrorKind::InvalidInput);
        let key_bytes = bytes(size_of::<K>())?;
        let value_bytes = bytes(size_of::<V>())?;
        Ok(CreateMap {
            kind,
            key_bytes,
            value_bytes,
            entries,
            flags,
            inner: 0,
            node: 0,
            name: object_name(name),
        })
    }

    pub(in crate::kernel) fn create(spec: MapSpec) -> io::Result<Self> {
        let attributes = Self::attributes(spec)?;
        // SAFETY: the attributes hold no pointer, and the command returns a new descriptor.
        let create = || unsafe { call_for_fd(MAP_CREATE, &attributes) };
        let created = match create() {
            // Before Linux 5.11, maps count against `RLIMIT_MEMLOCK`, which may be low.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).map_err(|_| error)?;
                create()
            }
            created => created,
        };
        Ok(Self(created?, PhantomData))
    }

    /// Returns whether the descriptor is a map with the type, name and sizes that [`Self::create`] would use
    /// for `spec`.
    pub(in crate::kernel) fn matches_spec(map: BorrowedFd<'_>, spec: MapSpec) -> io::Result<bool> {
        let found = info(map)?;
        let wanted = Self::attributes(spec)?;
        Ok((found.kind, found.name, found.key_bytes, found.value_bytes, found.entries)
            == (wanted.kind, wanted.name, wanted.key_bytes, wanted.value_bytes, wanted.entries))
    }

    /// Takes over a map that another process has created. Returns `InvalidData` if it does not match `spec`.
    pub(in crate::kernel) fn adopt(map: OwnedFd, spec: MapSpec) -> io::Result<Self> {
        if Self::matches_spec(map.as_fd(), spec)? {
            Ok(Self(map, PhantomData))
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

impl<K: Pod, V: Pod> Map<K, V> {
    pub(in crate::kernel) fn set(&self, key: K, mut value: V) -> io::Result<()> {
        self.call(MAP_UPDATE, key, Some(&mut value), 0)
    }

    /// Inserts a value. Returns `AlreadyExists` if the key is present.
    pub(in crate::kernel) fn set_new(&self, key: K, mut value: V) -> io::Result<()> {
        // The flag is `BPF_NOEXIST`.
        self.call(MAP_UPDATE, key, Some(&mut value), 1)
    }

    /// Looks up a value. Returns `NotFound` if the key is absent.
    pub(in crate::kernel) fn get(&self, key: K) -> io::Result<V> {
        let mut value = V::default();
        self.call(MAP_LOOK_UP, key, Some(&mut value), 0)?;
        Ok(value)
    }

    /// Removes an entry. Returns `NotFound` if the key is absent.
    pub(in crate::kernel) fn remove(&self, key: K) -> io::Result<()> {
        self.call(MAP_DELETE, key, None, 0)
    }

    /// Returns the key that follows `after`, or the first key for `None`. Returns `NotFound` at the end.
    pub(in crate::kernel) fn next_key(&self, after: Option<&K>) -> io::Result<K> {
        let mut key = K::default();
        let after = after.map_or(0, |after| ptr::from_ref(after).expose_provenance() as u64);
        let next = ptr::from_mut(&mut key).expose_provenance() as u64;
        let attributes =
            UpdateMap { map: raw_fd(self.0.as_fd())?, _pad: 0, key: after, value: next, flags: 0 };
        // SAFETY: the kernel reads a key of the map's size at `after`, and writes one to `key`. Both live
        // until the call returns, and are `Pod`.
        unsafe { call(MAP_NEXT_KEY, &attributes) }?;
        Ok(key)
    }

    fn call(&self, command: libc::c_long, key: K, value: Option<&mut V>, flags: u64) -> io::Result<()> {
        let attributes = UpdateMap {
            map: raw_fd(self.0.as_fd())?,
            _pad: 0,
            key: ptr::from_ref(&key).expose_provenance() as u64,
            value: value.map_or(0, |value| ptr::from_mut(value).expose_provenance() as u64),
            flags,
        };
        // SAFETY: the key and the value have the sizes that the map was created with or checked for, and live
        // until the call returns. They are `Pod`, so the kernel may read all of their bytes and write any.
        // `value` is `None` only for the command that takes no value.
        unsafe { call(command, &attributes) }.map(drop)
    }
}

/// The largest number of CPUs for which Linux can be built (`CONFIG_NR_CPUS`).
const KERNEL_MAX_CPUS: u32 = 8192;

/// Returns an upper bound for the number of CPUs, including those that may be added later.
pub(in crate::kernel) fn possible_cpus() -> u32 {
    static COUNT: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| {
        let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible").unwrap_or_default();
        let last = possible.trim().rsplit(['-', ',']).next().and_then(|last| last.parse::<u32>().ok());
        last.map_or(KERNEL_MAX_CPUS, |last| last + 1)
    });
    *COUNT
}

/// A value of which each CPU has its own copy: a `BPF_MAP_TYPE_PERCPU_ARRAY` with a single entry.
#[derive(Debug)]
pub(in crate::kernel) struct PerCpu<V>(OwnedFd, PhantomData<V>);

impl<V: Pod> PerCpu<V> {
    pub(in crate::kernel) fn create(name: &'static str) -> io::Result<Self> {
        let map = Map::<u32, V>::create(MapSpec { kind: MapKind(6, 0), name, entries: 1 })?;
        Ok(Self(map.into(), PhantomData))
    }

    /// Returns the values of all CPUs, possibly followed by default values.
    pub(in crate::kernel) fn values(&self) -> io::Result<Vec<V>> {
        const { assert!(size_of::<V>().is_multiple_of(8), "the kernel pads each value to 8 bytes") };
        let key = 0_u32;
        let mut values = vec![V::default(); possible_cpus() as usize];
        let attributes = UpdateMap {
            map: raw_fd(self.0.as_fd())?,
            _pad: 0,
            key: ptr::from_ref(&key).expose_provenance() as u64,
            value: values.as_mut_ptr().expose_provenance() as u64,
            flags: 0,
        };
        // SAFETY: the kernel reads `key`, and writes one value for each possible CPU to `values`, which has
        // room for them. Both live until the call returns, and are `Pod`.
        unsafe { call(MAP_LOOK_UP, &attributes) }?;
        Ok(values)
    }
}

impl<V> AsFd for PerCpu<V> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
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

/// Returns the kernel's information about a map. If the descriptor is a program, only `id` is meaningful.
fn info(map: BorrowedFd<'_>) -> io::Result<MapInfo> {
    let mut found = MapInfo::default();
    let bytes = u32::try_from(size_of::<MapInfo>()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let mut attributes =
        GetInfo { object: raw_fd(map)?, bytes, info: ptr::from_mut(&mut found).expose_provenance() as u64 };
    // SAFETY: the kernel writes at most `bytes` bytes to `found`, which is that large, holds integers only
    // and lives until the call returns. It also writes the actual length to the attributes, which consist of
    // integers.
    unsafe { call_mut(OBJ_GET_INFO_BY_FD, &mut attributes) }?;
    Ok(found)
}

fn raw_fd(file: BorrowedFd<'_>) -> io::Result<u32> {
    u32::try_from(file.as_raw_fd()).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Runs a `bpf` command that returns a new file descriptor.
///
/// # Safety
/// The command must return a new descriptor, and the pointers in `attributes` must be valid for the command.
unsafe fn call_for_fd<T>(command: libc::c_long, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the pointers are valid.
    let file = unsafe { call(command, attributes) }?;
    // SAFETY: the kernel has just created this file descriptor for us and nothing else owns it. It closes on
    // exec.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

/// Runs a `bpf` command that only reads its attributes.
///
/// # Safety
/// The pointers in `attributes` must be valid for the command.
unsafe fn call<T>(command: libc::c_long, attributes: &T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel only reads the attributes, within their size. The caller guarantees that their
    // pointers are valid.
    unsafe { call_raw(command, ptr::from_ref(attributes).cast_mut()) }
}

/// Runs a `bpf` command that writes its results into the attributes.
///
/// # Safety
/// The pointers in `attributes` must be valid for the command, and every bit pattern must be a valid `T`.
unsafe fn call_mut<T>(command: libc::c_long, attributes: &mut T) -> io::Result<libc::c_int> {
    // SAFETY: the caller upholds the same requirements.
    unsafe { call_raw(command, ptr::from_mut(attributes)) }
}

/// # Safety
/// The requirements of [`call`] apply, or those of [`call_mut`] if the command writes to the attributes.
unsafe fn call_raw<T>(command: libc::c_long, attributes: *mut T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel is given the size of the attributes, and the caller guarantees the rest.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes, size_of::<T>()) };
    let result = libc::c_int::try_from(result).map_err(|_| io::ErrorKind::InvalidData)?;
    check(result)?;
    Ok(result)
}
