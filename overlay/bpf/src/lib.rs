//! overlayd's BPF programs. `overlay/bpf/build` compiles them to `programs.o`, which lies in the repository.
//!
//! What they decide is in plain functions, which tests call on the host. overlayd takes the types of the maps from here.
//!
//! | module | holds |
//! |---|---|
//! | [`packet`] | reads a packet's flow |
//! | [`rewrite`] | changes a packet's headers as the host has changed an earlier one's |
//! | [`vxlan`] | reads and writes the outer headers |
//! | [`question`] | what the shortcut asks of the host, and which answers it can repeat |
//! | [`way`] | what it learns, and when it uses that |
//! | [`resident`] | which port may answer |
//! | [`shortcut`] | what overlayd tells the shortcut, and what that counts |
//! | [`tunnel`] | what is counted for each peer |
//! | `programs` | the entry points |
//! | `kernel` | the kernel's packets, maps and helpers as safe types |

#![cfg_attr(not(test), no_std)]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "a comment that repeats a name says nothing")]

#[cfg(any(target_arch = "bpf", clippy))]
pub mod kernel;
pub mod packet;
#[cfg(any(target_arch = "bpf", clippy))]
pub mod programs;
pub mod question;
pub mod resident;
pub mod rewrite;
pub mod shortcut;
pub mod tunnel;
pub mod vxlan;
pub mod way;

/// The compiled programs: an ELF object with a section for each.
#[cfg(not(target_arch = "bpf"))]
pub const OBJECT: &[u8] = include_bytes!("../programs.o");

/// A type that overlayd and the programs exchange through a map.
///
/// # Safety
/// It has the layout of C without padding, and any bytes are a value.
#[allow(unsafe_code, reason = "the compiler cannot check a layout")]
pub unsafe trait Plain: Copy + Default {}

#[allow(unsafe_code, reason = "the compiler cannot check a layout")]
mod plain {
    use crate::{Plain, packet, resident, shortcut, tunnel};

    macro_rules! plain {
        ($($name:ty: $bytes:literal,)+) => {$(
            const _: () = assert!(size_of::<$name>() == $bytes);
            // SAFETY: it is `repr(C)` and consists of integers, whose sizes add up to its own.
            unsafe impl Plain for $name {}
        )+};
    }

    plain! {
        u32: 4,
        packet::Flow: 40,
        resident::Resident: 28,
        shortcut::Settings: 400,
        shortcut::ProcessorBytes: 832,
        tunnel::PeerKey: 8,
        tunnel::KnownPeer: 48,
    }
}

/// Has the compiler write a value to memory here, and read it from there afterwards. Otherwise it keeps more in registers than BPF has,
/// and puts the rest on the stack. After each write to the stack the kernel makes the processor wait, unless overlayd has `CAP_PERFMON`.
///
/// At the end of two branches it keeps the compiler from joining them into one with a computed address, which the kernel refuses then.
fn settle<T>(value: &mut T) {
    #[cfg(target_arch = "bpf")]
    #[allow(unsafe_code, reason = "no safe function does this without the stack")]
    // SAFETY: it is no instruction.
    unsafe {
        core::arch::asm!("/* {} */", in(reg) core::ptr::from_mut(value), options(nostack, preserves_flags));
    }
    let _ = value;
}

/// Has the compiler work a number out here. It would otherwise begin all parts of a long sum at once, on the stack.
fn settled(number: u64) -> u64 {
    #[cfg(target_arch = "bpf")]
    #[allow(unsafe_code, reason = "no safe function does this without the stack")]
    // SAFETY: it is no instruction.
    let number = unsafe {
        let same;
        core::arch::asm!("/* {} */", inout(reg) number => same, options(nostack, preserves_flags));
        same
    };
    number
}

/// `N` bytes from this place on. The programs give only constants for it, so the compiler sees that they are there.
fn at<const N: usize>(bytes: &[u8], place: usize) -> [u8; N] {
    let mut part = [0; N];
    part.copy_from_slice(&bytes[place..place + N]);
    part
}

/// Writes bytes to this place, which is a constant as well.
fn put<const N: usize>(bytes: &mut [u8], place: usize, part: [u8; N]) {
    bytes[place..place + N].copy_from_slice(&part);
}

/// The internet checksum's sum of words that add up to this (RFC 1071). It is the same in either byte order, and with
/// words of any length.
fn fold(mut sum: u64) -> u16 {
    for _ in 0..3 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::from_le_bytes(at(&sum.to_le_bytes(), 0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod decisions_tests;
