//! The entry points, which hand the kernel's packets and maps to the decisions.
//!
//! Without `CAP_PERFMON` the kernel also checks the branches that a program cannot take, because the processor may guess them. So what a
//! map has returned is tested once, at once, and not passed on as an `Option`. The test `kernel_modules` loads them with such a kernel.

pub mod port;
pub mod shortcut;
pub mod tunnel;

use crate::kernel::{Map, add, given};
use crate::tunnel::{KnownPeer, PeerKey, Traffic};

given! {
    /// The programs at the VXLAN device share it with the shortcut.
    PEERS: Map<PeerKey, KnownPeer>;
}

/// Counts what is one packet inside this host.
fn count(traffic: &mut Traffic, frames: u32, bytes: u32) {
    add(&mut traffic.frames, frames.into());
    add(&mut traffic.bytes, bytes.into());
    add(&mut traffic.super_frames, 1);
}
