//! overlayd's eBPF programs. `overlay/bpf/build` compiles them to `programs.o`, which is checked in.
//!
//! Most of this crate implements the *fast path*, a flow cache at the tc hooks of the host's devices. About
//! once a second, a packet of each flow is *sampled*: it takes the *slow path* (the kernel's bridge,
//! netfilter and routing), and the programs record where it leaves and how its headers have changed. They
//! then rewrite the flow's other packets in the same way and redirect them straight to that device.
//!
//! The logic is in ordinary functions, so that unit tests can call it in user space. overlayd also imports
//! the key and value types of the maps from this crate.
//!
//! | module | purpose |
//! |---|---|
//! | [`packet`] | parses IP, TCP and UDP headers |
//! | [`rewrite`] | applies a flow's cached NAT and TTL changes |
//! | [`vxlan`] | reads and writes the outer headers |
//! | [`sample`] | describes sampled packets, and decides which results can be cached |
//! | [`flow_entry`] | defines the entries of the flow cache, and decides which path a packet takes |
//! | [`young`] | holds the entries of TCP connections in their first second |
//! | [`path_mtu`] | lets new connections share the packet sizes that samples have validated |
//! | [`endpoint`] | identifies the container behind a bridge port |
//! | [`external`] | remembers the external destinations, whose flows need no entry |
//! | [`fast_path`] | defines the fast path's settings, counters and map sizes |
//! | [`socket`] | describes a socket that overlayd looks up in a container |
//! | [`tunnel`] | defines the per-peer traffic counters |
//! | `programs` | contains the entry points |
//! | `kernel` | wraps the kernel's packets, maps and helpers in safe types |

#![cfg_attr(not(test), no_std)]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "self-explanatory items need no doc comment")]

pub mod endpoint;
pub mod external;
pub mod fast_path;
pub mod flow_entry;
#[cfg(any(target_arch = "bpf", clippy))]
pub mod kernel;
pub mod packet;
pub mod path_mtu;
#[cfg(any(target_arch = "bpf", clippy))]
pub mod programs;
pub mod rewrite;
pub mod sample;
pub mod socket;
pub mod tunnel;
pub mod vxlan;
pub mod young;

/// The compiled programs: an ELF object with one section per program.
#[cfg(not(target_arch = "bpf"))]
pub const OBJECT: &[u8] = include_bytes!("../programs.o");

/// Plain old data: a type that overlayd and the programs can exchange as raw bytes through a map.
///
/// # Safety
/// The type must have C layout without padding, and every bit pattern must be a valid value.
#[allow(unsafe_code, reason = "the compiler cannot check a layout")]
pub unsafe trait Pod: Copy + Default {}

#[allow(unsafe_code, reason = "the compiler cannot check a layout")]
mod plain {
    use crate::{Pod, endpoint, fast_path, packet, tunnel};

    macro_rules! plain {
        ($($name:ty: $bytes:literal,)+) => {$(
            const _: () = assert!(size_of::<$name>() == $bytes);
            // SAFETY: the type is `repr(C)` and consists of integers whose sizes add up to its own, so it has
            // no padding.
            unsafe impl Pod for $name {}
        )+};
    }

    plain! {
        u32: 4,
        u64: 8,
        packet::Flow: 40,
        endpoint::Endpoint: 28,
        fast_path::Settings: 400,
        fast_path::Activity: 16,
        fast_path::RawCpuState: 840,
        tunnel::PeerKey: 8,
        tunnel::PeerTraffic: 48,
    }
}

/// Forces the compiler to store `value` to memory at this point, and to reload it afterwards.
///
/// The barrier emits no instruction. It solves two problems that arise when overlayd lacks `CAP_PERFMON`:
///
/// - Without it, the compiler keeps more values live than BPF has registers, and spills the rest to the
///   stack. That is slow, because the kernel inserts a speculation barrier after each write to the stack.
/// - At the end of two branches, it stops the compiler from merging them into one access with a computed
///   address, which the verifier would reject.
fn compiler_barrier<T>(value: &mut T) {
    #[cfg(target_arch = "bpf")]
    #[allow(unsafe_code, reason = "no safe function does this without the stack")]
    // SAFETY: the assembly is only a comment and emits no instruction.
    unsafe {
        core::arch::asm!("/* {} */", in(reg) core::ptr::from_mut(value), options(nostack, preserves_flags));
    }
    let _ = value;
}

/// Returns `number` unchanged, but forces the compiler to compute it at this point. The compiler would
/// otherwise start all terms of a long expression at once, and spill them to the stack.
fn value_barrier(number: u64) -> u64 {
    #[cfg(target_arch = "bpf")]
    #[allow(unsafe_code, reason = "no safe function does this without the stack")]
    // SAFETY: the assembly is only a comment and emits no instruction.
    let number = unsafe {
        let same;
        core::arch::asm!("/* {} */", inout(reg) number => same, options(nostack, preserves_flags));
        same
    };
    number
}

/// Returns the `N` bytes at `offset`. The programs pass only constant offsets, so the compiler removes the
/// bounds check.
fn read_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut part = [0; N];
    part.copy_from_slice(&bytes[offset..offset + N]);
    part
}

/// Writes `part` at `offset`. In the programs the offset must be a constant, so that the compiler removes the
/// bounds check.
fn write_at<const N: usize>(bytes: &mut [u8], offset: usize, part: [u8; N]) {
    bytes[offset..offset + N].copy_from_slice(&part);
}

/// Maps a number to one of `slots` slots, which must be a power of two, by Fibonacci hashing.
fn slot_index(number: u64, slots: u32) -> u32 {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    u32::try_from(hash >> (u64::BITS - slots.ilog2())).unwrap_or(0)
}

/// Folds a sum of words into the 16-bit one's complement sum of the internet checksum (RFC 1071). This works
/// in either byte order, and for words of any width.
fn fold_checksum(mut sum: u64) -> u16 {
    for _ in 0..3 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::from_le_bytes(read_at(&sum.to_le_bytes(), 0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod decisions_tests;
