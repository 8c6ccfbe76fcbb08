//! Safe wrappers for the kernel's BPF interface: packet contexts, maps and helper functions. This code runs
//! only inside the kernel.
//!
//! The verifier checks each program when it is loaded, so no program can access memory that it does not own.
//! Packets are read and written through helpers. Direct packet access would need `CAP_PERFMON` on older
//! kernels, and would make the kernel copy every cloned packet, including those that do not belong to the
//! overlay.

#![allow(unsafe_code, reason = "the one module that calls the kernel")]

use core::ffi::c_void;
use core::marker::PhantomData;
use core::ptr;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::packet::ETHERNET_BYTES;
use crate::sample::SampleId;
use crate::socket::SocketQuery;

/// Calls the BPF helper with this number from `linux/bpf.h`. The compiler treats the number as the function's
/// address.
macro_rules! helper {
    ($number:literal, fn($($argument:expr => $kind:ty),*) -> $result:ty) => {{
        // SAFETY: the verifier rejects a program whose arguments do not match the helper's signature, or
        // whose pointers and lengths do not match each other.
        unsafe { core::mem::transmute::<usize, unsafe extern "C" fn($($kind),*) -> $result>($number)($($argument),*) }
    }};
}

/// A program's return value. For tc programs it is a `TC_ACT_*` action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub struct Verdict(pub i64);

impl Verdict {
    /// `TC_ACT_UNSPEC`: the packet goes to the next filter, and then continues normally.
    pub const CONTINUE: Self = Self(-1);
    /// `TC_ACT_SHOT`.
    pub const DROP: Self = Self(2);
    /// `TC_ACT_STOLEN`: the packet is freed, but not counted as dropped.
    const CONSUMED: Self = Self(4);
}

/// A helper call failed and left the packet unchanged.
#[derive(Debug)]
pub struct HelperError;

fn check(result: i64) -> Result<(), HelperError> {
    if result == 0 { Ok(()) } else { Err(HelperError) }
}

/// `struct __sk_buff`: the packet context of a tc program.
///
/// The verifier rewrites each access to a field, and accepts only a single load or store with a constant
/// offset. The compiler sometimes computes the address first, so the accessors use inline assembly.
#[derive(Debug)]
#[repr(C)]
pub struct Skb([u32; 48]);

impl Skb {
    #[cfg(target_arch = "bpf")]
    fn field<const PLACE: usize>(&self) -> u32 {
        let value: u64;
        // SAFETY: the instruction reads a field inside `*self`.
        unsafe {
            core::arch::asm!("{} = *(u32 *)({} + {})", lateout(reg) value, in(reg) self, const PLACE, options(nostack, readonly));
        }
        value as u32
    }

    #[cfg(target_arch = "bpf")]
    fn set_field<const PLACE: usize>(&mut self, value: u32) {
        // SAFETY: the instruction writes a field inside `*self`.
        unsafe {
            core::arch::asm!("*(u32 *)({} + {}) = {}", in(reg) self, const PLACE, in(reg) u64::from(value), options(nostack));
        }
    }

    #[cfg(not(target_arch = "bpf"))]
    fn field<const PLACE: usize>(&self) -> u32 {
        self.0[PLACE / 4]
    }

    #[cfg(not(target_arch = "bpf"))]
    fn set_field<const PLACE: usize>(&mut self, value: u32) {
        self.0[PLACE / 4] = value;
    }
}

/// Defines getters for the fields of `struct __sk_buff`, given their byte offsets.
macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident at $place:literal;)+) => {$(
        $(#[$doc])*
        pub fn $name(&self) -> u32 {
            self.field::<$place>()
        }
    )+};
}

#[allow(clippy::missing_errors_doc, reason = "`HelperError` documents the only error")]
impl Skb {
    fields! {
        /// `len`: the length of the packet.
        bytes at 0;
        /// The packet type: 0 (`PACKET_HOST`) if the frame is addressed to this host.
        pkt_type at 4;
        mark at 8;
        protocol at 16;
        has_vlan_tag at 20;
        priority at 32;
        /// `ifindex`: the device at which the program runs.
        device at 40;
        tc_index at 44;
        /// The flow hash, or 0 if the kernel has not computed it yet.
        hash at 68;
        /// `wire_len`: the total length of all segments on the wire. It is valid only at egress.
        wire_bytes at 160;
        /// `gso_segs`: the number of segments in a GSO packet.
        segments at 164;
        /// The payload size of each segment of a GSO packet, or 0 for any other packet.
        gso_size at 176;
    }

    pub fn ether_type(&self) -> u16 {
        let [low, high, ..] = self.protocol().to_le_bytes();
        u16::from_be_bytes([low, high])
    }

    pub fn set_priority(&mut self, priority: u32) {
        self.set_field::<32>(priority);
    }

    /// Returns the packet's sample ID. It is stored in `tc_index`, which stays with the packet through the
    /// network stack. Unlike the mark, that field affects no firewall rule and no route.
    pub fn sample_id(&self) -> SampleId {
        let [low, high, ..] = self.tc_index().to_le_bytes();
        SampleId::from_le_bytes([low, high])
    }

    pub fn set_sample_id(&mut self, sample_id: SampleId) {
        self.set_field::<44>(sample_id.into());
    }

    /// Returns the flow hash, and computes it first if necessary (`bpf_get_hash_recalc`).
    pub fn get_hash_recalc(&mut self) -> u32 {
        helper!(34, fn(self => *mut Self) -> u32)
    }

    /// Sets the flow hash (`bpf_set_hash`).
    pub fn set_hash(&mut self, hash: u32) {
        helper!(48, fn(self => *mut Self, hash => u32) -> i64);
    }

    /// Sets the packet type to `PACKET_HOST`, so that the receiver accepts the packet as its own
    /// (`bpf_skb_change_type`).
    pub fn set_pkt_type_host(&mut self) {
        helper!(32, fn(self => *mut Self, 0 => u32) -> i64);
    }

    /// Updates the TCP or UDP checksum at `offset` (`bpf_l4_csum_replace`). `delta` is the change in the sum
    /// of the addresses if `in_pseudo_header` is set, and otherwise in the sum of the ports.
    pub fn update_l4_checksum(
        &mut self,
        offset: usize,
        delta: u16,
        is_udp: bool,
        in_pseudo_header: bool,
    ) -> Result<(), HelperError> {
        // The flags are the field size of 4 bytes, `BPF_F_PSEUDO_HDR` and `BPF_F_MARK_MANGLED_0`.
        let flags = 4 | u64::from(in_pseudo_header) << 4 | u64::from(is_udp) << 5;
        check(
            helper!(11, fn(self => *mut Self, offset => usize, 0 => u64, delta.into() => u64, flags => u64) -> i64),
        )
    }

    /// Transmits a clone of the packet on `device`, and consumes the original (`bpf_clone_redirect`). Unlike
    /// with [`redirect`], the transmitted packet belongs to no socket.
    pub fn clone_redirect(&mut self, device: u32) -> Verdict {
        helper!(13, fn(self => *mut Self, device => u32, 0 => u64) -> i64);
        Verdict::CONSUMED
    }

    /// Copies the bytes at `offset` into `to`, which must not be empty (`bpf_skb_load_bytes`).
    pub fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), HelperError> {
        check(
            helper!(26, fn(self => *const Self, offset => usize, to.as_mut_ptr() => *mut u8, to.len() => usize) -> i64),
        )
    }

    /// Overwrites the start of the packet (`bpf_skb_store_bytes`).
    pub fn write(&mut self, from: &[u8]) -> Result<(), HelperError> {
        check(
            helper!(9, fn(self => *mut Self, 0 => u32, from.as_ptr() => *const u8, from.len() => usize, 0 => u64) -> i64),
        )
    }

    /// Inserts bytes after the Ethernet header, or removes them if `bytes` is negative
    /// (`bpf_skb_adjust_room`).
    pub fn adjust_room(&mut self, bytes: i32, flags: u64) -> Result<(), HelperError> {
        const BPF_ADJ_ROOM_MAC: u32 = 1;
        check(helper!(50, fn(self => *mut Self, bytes => i32, BPF_ADJ_ROOM_MAC => u32, flags => u64) -> i64))
    }

    /// Prepends space for an Ethernet header to a packet that has none (`bpf_skb_change_head`).
    pub fn add_header(&mut self, bytes: usize) -> Result<(), HelperError> {
        check(helper!(43, fn(self => *mut Self, bytes => usize, 0 => u64) -> i64))
    }

    /// Tells the kernel that the outermost checksum that the NIC verified was removed by decapsulation
    /// (`bpf_csum_level`).
    pub fn decrement_csum_level(&mut self) {
        const BPF_CSUM_LEVEL_DEC: u64 = 2;
        helper!(135, fn(self => *mut Self, BPF_CSUM_LEVEL_DEC => u64) -> i64);
    }

    /// Adds `delta` to the NIC's checksum of the whole packet (`CHECKSUM_COMPLETE`), if there is one
    /// (`bpf_csum_update`).
    pub fn csum_update(&mut self, delta: u32) {
        helper!(40, fn(self => *mut Self, delta => u32) -> i64);
    }

    /// Returns whether `IPsec` has decrypted the packet, or the NIC is going to encrypt it
    /// (`bpf_skb_get_xfrm_state`).
    pub fn has_ipsec(&self) -> bool {
        let mut state = core::mem::MaybeUninit::<[u32; 7]>::uninit();
        helper!(66, fn(self => *const Self, 0 => u32, state.as_mut_ptr() => *mut [u32; 7], 28 => u32, 0 => u64) -> i64)
            == 0
    }

    /// Reads the query that follows the Ethernet header (`bpf_skb_load_bytes`).
    pub fn read_socket_query(&self) -> Result<SocketQuery, HelperError> {
        let mut query = SocketQuery::default();
        check(
            helper!(26, fn(self => *const Self, ETHERNET_BYTES => usize, &raw mut query => *mut SocketQuery, size_of::<SocketQuery>() => usize) -> i64),
        )?;
        Ok(query)
    }

    /// Returns the state of the TCP socket that matches the query, or 0 if none does (`bpf_skc_lookup_tcp` and
    /// `bpf_sk_release`). A listening socket also matches.
    pub fn tcp_socket_state<const TUPLE_BYTES: u32>(&mut self, query: &SocketQuery) -> u32 {
        /// The index of `state` among the words of `struct bpf_sock`.
        const STATE: usize = 18;

        let socket = helper!(99, fn(self => *mut Self, query.tuple.as_ptr() => *const u32, TUPLE_BYTES => u32, query.namespace.into() => u64, 0 => u64) -> *const u32);
        if socket.is_null() {
            return 0;
        }

        // SAFETY: the helper has returned a reference to a socket, which is valid until it is released below.
        let state = unsafe { socket.add(STATE).read_volatile() };
        helper!(86, fn(socket => *const u32) -> i64);
        state
    }
}

/// Transmits the packet on `device` (`bpf_redirect`).
pub fn redirect(device: u32) -> Verdict {
    Verdict(helper!(23, fn(device => u32, 0 => u64) -> i64))
}

/// Transmits the packet on `device`, after looking up the route to its destination through that device
/// (`bpf_redirect_neigh`).
pub fn redirect_neigh(device: u32) -> Verdict {
    Verdict(helper!(152, fn(device => u32, ptr::null() => *const c_void, 0 => u32, 0 => u64) -> i64))
}

/// Delivers the packet as if `device` had received it (`bpf_redirect` with `BPF_F_INGRESS`).
pub fn redirect_ingress(device: u32) -> Verdict {
    Verdict(helper!(23, fn(device => u32, 1 => u64) -> i64))
}

/// Delivers the packet, without queueing, to the peer of `device` in another network namespace
/// (`bpf_redirect_peer`).
pub fn redirect_peer(device: u32) -> Verdict {
    Verdict(helper!(155, fn(device => u32, 0 => u64) -> i64))
}

/// Returns the kernel's tick counter, a coarse clock that is very cheap to read (`bpf_jiffies64`).
pub fn jiffies() -> u64 {
    helper!(118, fn() -> u64)
}

/// Returns the time of the monotonic clock (`bpf_ktime_get_ns`).
pub fn monotonic_ns() -> u64 {
    helper!(5, fn() -> u64)
}

/// Returns a pseudo-random number (`bpf_get_prandom_u32`).
pub fn random() -> u16 {
    helper!(7, fn() -> u16)
}

/// Returns the number of the current CPU (`bpf_get_smp_processor_id`).
pub fn cpu_id() -> u32 {
    helper!(8, fn() -> u32)
}

/// Adds atomically to a counter that several CPUs share.
pub fn atomic_add(counter: &mut u64, amount: u64) {
    // SAFETY: the pointer comes from a reference, and the kernel aligns map values.
    unsafe { AtomicU64::from_ptr(counter) }.fetch_add(amount, Ordering::Relaxed);
}

/// A BPF map. When overlayd loads a program, it replaces each reference to the map's symbol with the real
/// map.
#[derive(Debug)]
#[repr(C)]
pub struct Map<K, V>(u8, PhantomData<fn(K) -> V>);

impl<K, V> Map<K, V> {
    /// Looks up a value, which stays valid until the program returns. Other CPUs may access it concurrently,
    /// so it must consist of integers for which a lost or late update is harmless.
    #[allow(clippy::mut_from_ref, reason = "the kernel owns the value")]
    pub fn get(&self, key: &K) -> Option<&mut V> {
        let value = helper!(1, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K) -> *mut V);
        // SAFETY: the kernel returns null or a value of this map.
        unsafe { value.as_mut() }
    }

    /// Inserts or replaces a value. Other CPUs see either the old or the new value, never a mix. Does nothing
    /// if the kernel has no space for it.
    pub fn set(&self, key: &K, value: &V) {
        helper!(2, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K, ptr::from_ref(value) => *const V, 0 => u64) -> i64);
    }

    /// Removes an entry, if it exists (`bpf_map_delete_elem`).
    pub fn remove(&self, key: &K) {
        helper!(3, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K) -> i64);
    }
}

/// A ring buffer through which the programs wake overlayd. Its records have no meaning.
#[derive(Debug)]
#[repr(C)]
pub struct Notifier(u8);

impl Notifier {
    /// Wakes overlayd, unless a notification is pending (`bpf_ringbuf_query` and `bpf_ringbuf_output`). The
    /// `record` should be in a map, because a write to the stack is slow.
    pub fn notify(&self, record: &u32) {
        const BPF_RB_AVAIL_DATA: u64 = 0;
        if helper!(134, fn(self => *const Self, BPF_RB_AVAIL_DATA => u64) -> u64) == 0 {
            helper!(130, fn(self => *const Self, record => *const u32, size_of::<u32>() => usize, 0 => u64) -> i64);
        }
    }
}

/// `struct sk_reuseport_md`: a datagram for a port that several sockets share.
#[derive(Debug)]
#[repr(C)]
pub struct Datagram(u8);

impl Datagram {
    /// Reads a big-endian `u32` at `offset` from the start of the UDP header (`bpf_skb_load_bytes`).
    pub fn read_udp_u32(&self, offset: u32) -> Option<u32> {
        let mut bytes = [0; 4];
        let read = helper!(26, fn(self => *const Self, offset => u32, bytes.as_mut_ptr() => *mut u8, 4 => u32) -> i64);
        (read == 0).then(|| u32::from_be_bytes(bytes))
    }

    /// Reads a big-endian `u32` at `offset` from the start of the IP header (`bpf_skb_load_bytes_relative`).
    pub fn read_ip_u32(&self, offset: u32) -> Option<u32> {
        let mut bytes = [0; 4];
        let read = helper!(68, fn(self => *const Self, offset => u32, bytes.as_mut_ptr() => *mut u8, 4 => u32, 1 => u32) -> i64);
        (read == 0).then(|| u32::from_be_bytes(bytes))
    }

    /// Delivers the datagram to the socket at `index` in `sockets`, if there is one
    /// (`bpf_sk_select_reuseport`).
    pub fn select_socket(&mut self, sockets: &Map<u32, u32>, index: u32) {
        helper!(82, fn(self => *mut Self, ptr::from_ref(sockets).cast() => *const c_void, &raw const index => *const u32, 0 => u64) -> i64);
    }
}

/// Declares the symbols that overlayd resolves by name when it loads a program: maps, and the single value of
/// a settings map.
macro_rules! extern_maps {
    ($($(#[$doc:meta])* $name:ident: $kind:ty;)+) => {
        #[allow(unsafe_code, reason = "overlayd creates each map from the same types")]
        unsafe extern "C" {
            $($(#[$doc])* safe static $name: $kind;)+
        }
    };
}
pub(crate) use extern_maps;

/// Declares entry points. Each gets the section `program/<its name>`, by which overlayd finds it.
macro_rules! programs {
    ($($(#[$doc:meta])* fn $name:ident($packet:ident: &mut $kind:ty) $body:block)+) => {$(
        $(#[$doc])*
        #[allow(unsafe_code, reason = "each program has a unique name")]
        #[cfg_attr(target_arch = "bpf", unsafe(no_mangle), unsafe(link_section = concat!("program/", stringify!($name))))]
        pub extern "C" fn $name($packet: &mut $kind) -> $crate::kernel::Verdict $body
    )+};
}
pub(crate) use programs;

/// A digest of the source code, with which `build --check` detects an outdated `programs.o`.
#[cfg(target_arch = "bpf")]
#[unsafe(no_mangle)]
#[unsafe(link_section = "source")]
static SOURCE: [u8; 64] = *env!("SOURCE_DIGEST").as_bytes().first_chunk().unwrap();

/// The panic handler is never called, because overlayd refuses to load a program that could panic.
#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    loop {}
}
