//! The kernel's packets, maps and helpers as safe types. Nothing here runs on the host.
//!
//! The kernel checks each program before it runs, so none can reach memory that is not its own. Packets are read and written by helpers:
//! pointers into a packet need `CAP_PERFMON` on older kernels, and have every shared packet copied, also those that are not ours.

#![allow(unsafe_code, reason = "the one module that calls the kernel")]

use core::ffi::c_void;
use core::marker::PhantomData;
use core::ptr;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::question::Ticket;

/// Calls the helper of this number, which `linux/bpf.h` lists. To the compiler the number is its address.
macro_rules! helper {
    ($number:literal, fn($($argument:expr => $kind:ty),*) -> $result:ty) => {{
        // SAFETY: the kernel refuses a program whose arguments do not fit the helper, or whose pointers and lengths do not fit each other.
        unsafe { core::mem::transmute::<usize, unsafe extern "C" fn($($kind),*) -> $result>($number)($($argument),*) }
    }};
}

/// What traffic control is to do with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub struct Verdict(pub i64);

impl Verdict {
    /// To the next filter, and then on as ever.
    pub const GO_ON: Self = Self(-1);
    pub const DROP: Self = Self(2);
    /// It is done with, and does not count as dropped.
    const CONSUMED: Self = Self(4);
}

/// The kernel has refused, and left the packet as it was.
#[derive(Debug)]
pub struct Refused;

fn done(result: i64) -> Result<(), Refused> {
    if result == 0 { Ok(()) } else { Err(Refused) }
}

/// `struct __sk_buff`: a packet at a device.
///
/// The kernel translates each access to a field, and takes only one instruction with the field's place in it. The compiler would now and
/// then compute the address first.
#[derive(Debug)]
#[repr(C)]
pub struct Skb([u32; 48]);

impl Skb {
    #[cfg(target_arch = "bpf")]
    fn field<const PLACE: usize>(&self) -> u32 {
        let value: u64;
        // SAFETY: it reads a field of what `self` refers to.
        unsafe {
            core::arch::asm!("{} = *(u32 *)({} + {})", lateout(reg) value, in(reg) self, const PLACE, options(nostack, readonly));
        }
        value as u32
    }

    #[cfg(target_arch = "bpf")]
    fn set_field<const PLACE: usize>(&mut self, value: u32) {
        // SAFETY: it writes a field of what `self` refers to.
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

macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident at $place:literal;)+) => {$(
        $(#[$doc])*
        pub fn $name(&self) -> u32 {
            self.field::<$place>()
        }
    )+};
}

#[allow(clippy::missing_errors_doc, reason = "`Refused` says it")]
impl Skb {
    fields! {
        bytes at 0;
        /// 0 if it is addressed to this host.
        addressee at 4;
        mark at 8;
        protocol at 16;
        has_vlan_tag at 20;
        priority at 32;
        device at 40;
        index at 44;
        /// Of its flow; 0 if nobody has needed it yet.
        hash at 68;
        /// Of all segments, at a device that it leaves by.
        wire_bytes at 160;
        segments at 164;
        segment_bytes at 176;
    }

    pub fn ether_type(&self) -> u16 {
        let [low, high, ..] = self.protocol().to_le_bytes();
        u16::from_be_bytes([low, high])
    }

    pub fn set_priority(&mut self, priority: u32) {
        self.set_field::<32>(priority);
    }

    /// It is kept in `tc_index`, which stays with a packet on its way through the host. Unlike the mark, no rule and no route looks at that.
    pub fn ticket(&self) -> Ticket {
        let [low, high, ..] = self.index().to_le_bytes();
        Ticket::from_le_bytes([low, high])
    }

    pub fn set_ticket(&mut self, ticket: Ticket) {
        self.set_field::<44>(ticket.into());
    }

    /// The hash of its flow, which the kernel works out now if it has not yet.
    pub fn make_hash(&mut self) -> u32 {
        helper!(34, fn(self => *mut Self) -> u32)
    }

    pub fn set_hash(&mut self, hash: u32) {
        helper!(48, fn(self => *mut Self, hash => u32) -> i64);
    }

    /// Has it count as addressed to whoever receives it.
    pub fn address_to_receiver(&mut self) {
        helper!(32, fn(self => *mut Self, 0 => u32) -> i64);
    }

    /// Corrects the checksum of TCP or UDP at this place for a change in the sum of the ports, or of the addresses.
    pub fn correct_checksum(
        &mut self,
        place: usize,
        change: u16,
        is_udp: bool,
        of_addresses: bool,
    ) -> Result<(), Refused> {
        // A change of 4 bytes, `BPF_F_PSEUDO_HDR`, and `BPF_F_MARK_MANGLED_0`.
        let flags = 4 | u64::from(of_addresses) << 4 | u64::from(is_udp) << 5;
        done(
            helper!(11, fn(self => *mut Self, place => usize, 0 => u64, change.into() => u64, flags => u64) -> i64),
        )
    }

    /// As [`send_by`], with a clone in its place, which belongs to no socket.
    pub fn send_clone_by(&mut self, device: u32) -> Verdict {
        helper!(13, fn(self => *mut Self, device => u32, 0 => u64) -> i64);
        Verdict::CONSUMED
    }

    /// Copies bytes from this place on; `to` is not empty.
    pub fn read(&self, place: usize, to: &mut [u8]) -> Result<(), Refused> {
        done(
            helper!(26, fn(self => *const Self, place => usize, to.as_mut_ptr() => *mut u8, to.len() => usize) -> i64),
        )
    }

    /// Replaces the first bytes.
    pub fn write(&mut self, from: &[u8]) -> Result<(), Refused> {
        done(
            helper!(9, fn(self => *mut Self, 0 => u32, from.as_ptr() => *const u8, from.len() => usize, 0 => u64) -> i64),
        )
    }

    /// Inserts bytes behind the Ethernet header, or removes some there.
    pub fn adjust_room(&mut self, bytes: i32, flags: u64) -> Result<(), Refused> {
        const BEHIND_ETHERNET: u32 = 1;
        done(helper!(50, fn(self => *mut Self, bytes => i32, BEHIND_ETHERNET => u32, flags => u64) -> i64))
    }

    /// Makes room for an Ethernet header before a packet that has none.
    pub fn add_header(&mut self, bytes: usize) -> Result<(), Refused> {
        done(helper!(43, fn(self => *mut Self, bytes => usize, 0 => u64) -> i64))
    }

    /// The outermost of the checksums that the card has checked is gone.
    pub fn drop_checked_checksum(&mut self) {
        const ONE_LESS: u64 = 2;
        helper!(135, fn(self => *mut Self, ONE_LESS => u64) -> i64);
    }

    /// Corrects the card's sum of the whole packet, if it has one.
    pub fn add_to_sum(&mut self, change: u32) {
        helper!(40, fn(self => *mut Self, change => u32) -> i64);
    }

    /// Whether `IPsec` has decrypted it, or the card is to encrypt it.
    pub fn has_ipsec(&self) -> bool {
        let mut state = core::mem::MaybeUninit::<[u32; 7]>::uninit();
        helper!(66, fn(self => *const Self, 0 => u32, state.as_mut_ptr() => *mut [u32; 7], 28 => u32, 0 => u64) -> i64)
            == 0
    }
}

/// Sends the packet out of a device.
pub fn send_by(device: u32) -> Verdict {
    Verdict(helper!(23, fn(device => u32, 0 => u64) -> i64))
}

/// The same with the route that leads to the packet's destination through this device.
pub fn route_by(device: u32) -> Verdict {
    Verdict(helper!(152, fn(device => u32, ptr::null() => *const c_void, 0 => u32, 0 => u64) -> i64))
}

/// Has the packet arrive at a device.
pub fn arrive_at(device: u32) -> Verdict {
    Verdict(helper!(23, fn(device => u32, 1 => u64) -> i64))
}

/// Has the packet arrive at once at the other end of a device, which is in another network namespace.
pub fn arrive_behind(device: u32) -> Verdict {
    Verdict(helper!(155, fn(device => u32, 0 => u64) -> i64))
}

/// The kernel's coarse clock, which costs nothing to read.
pub fn ticks() -> u64 {
    helper!(118, fn() -> u64)
}

/// The monotonic clock.
pub fn nanoseconds() -> u64 {
    helper!(5, fn() -> u64)
}

pub fn random() -> u16 {
    helper!(7, fn() -> u16)
}

pub fn processor() -> u32 {
    helper!(8, fn() -> u32)
}

/// Adds to a count that other processors add to as well.
pub fn add(count: &mut u64, more: u64) {
    // SAFETY: it comes from a reference, and the kernel aligns a map's values.
    unsafe { AtomicU64::from_ptr(count) }.fetch_add(more, Ordering::Relaxed);
}

/// A map. overlayd puts the real one where a program names the symbol.
#[derive(Debug)]
#[repr(C)]
pub struct Map<K, V>(u8, PhantomData<fn(K) -> V>);

impl<K, V> Map<K, V> {
    /// The value stays there until the program ends. Other processors may have it too, so it consists of integers for which a lost
    /// or late update does no harm.
    #[allow(clippy::mut_from_ref, reason = "the value is the kernel's")]
    pub fn get(&self, key: &K) -> Option<&mut V> {
        let value = helper!(1, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K) -> *mut V);
        // SAFETY: the kernel returns null or a value of this map.
        unsafe { value.as_mut() }
    }

    /// Others see the old value or the new one, never a part of each. Does nothing if the kernel has no room.
    pub fn set(&self, key: &K, value: &V) {
        helper!(2, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K, ptr::from_ref(value) => *const V, 0 => u64) -> i64);
    }

    pub fn remove(&self, key: &K) {
        helper!(3, fn(ptr::from_ref(self).cast() => *const c_void, ptr::from_ref(key) => *const K) -> i64);
    }
}

/// `struct sk_reuseport_md`: a datagram for a port that several sockets share.
#[derive(Debug)]
#[repr(C)]
pub struct Datagram(u8);

impl Datagram {
    /// The number at this place, counted from the UDP header.
    pub fn number(&self, place: u32) -> Option<u32> {
        let mut bytes = [0; 4];
        let read = helper!(26, fn(self => *const Self, place => u32, bytes.as_mut_ptr() => *mut u8, 4 => u32) -> i64);
        (read == 0).then(|| u32::from_be_bytes(bytes))
    }

    /// The same counted from the IP header.
    pub fn number_in_ip(&self, place: u32) -> Option<u32> {
        let mut bytes = [0; 4];
        let read = helper!(68, fn(self => *const Self, place => u32, bytes.as_mut_ptr() => *mut u8, 4 => u32, 1 => u32) -> i64);
        (read == 0).then(|| u32::from_be_bytes(bytes))
    }

    /// Gives it to the socket of this number, if there is one.
    pub fn give_to(&mut self, sockets: &Map<u32, u32>, number: u32) {
        helper!(82, fn(self => *mut Self, ptr::from_ref(sockets).cast() => *const c_void, &raw const number => *const u32, 0 => u64) -> i64);
    }
}

/// Declares what overlayd puts in when it loads a program: maps, and the one value of a map with settings.
macro_rules! given {
    ($($(#[$doc:meta])* $name:ident: $kind:ty;)+) => {
        #[allow(unsafe_code, reason = "overlayd makes each from the same type")]
        unsafe extern "C" {
            $($(#[$doc])* safe static $name: $kind;)+
        }
    };
}
pub(crate) use given;

/// Declares entry points. Each gets the section `program/<its name>`, by which overlayd finds it.
macro_rules! programs {
    ($($(#[$doc:meta])* fn $name:ident($packet:ident: &mut $kind:ty) $body:block)+) => {$(
        $(#[$doc])*
        #[allow(unsafe_code, reason = "the name is the program's alone")]
        #[cfg_attr(target_arch = "bpf", unsafe(no_mangle), unsafe(link_section = concat!("program/", stringify!($name))))]
        pub extern "C" fn $name($packet: &mut $kind) -> $crate::kernel::Verdict $body
    )+};
}
pub(crate) use programs;

/// By which `build --check` knows the source.
#[cfg(target_arch = "bpf")]
#[unsafe(no_mangle)]
#[unsafe(link_section = "source")]
static SOURCE: [u8; 64] = *env!("SOURCE_DIGEST").as_bytes().first_chunk().unwrap();

/// Nothing calls it: overlayd refuses a program that could panic.
#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    loop {}
}
