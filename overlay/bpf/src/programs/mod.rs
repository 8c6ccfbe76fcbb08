//! The entry points, which hand the kernel's packets and maps to the decisions.

pub mod port;
pub mod shortcut;
pub mod tunnel;

use crate::kernel::{Map, add, given};
use crate::tunnel::{KnownPeer, PeerKey, Traffic};

given! {
    /// The programs of all devices of a network share it.
    PEERS: Map<PeerKey, KnownPeer>;
}

/// Counts what is one packet inside this host.
fn count(traffic: &mut Traffic, frames: u32, bytes: u32) {
    add(&mut traffic.frames, frames.into());
    add(&mut traffic.bytes, bytes.into());
    add(&mut traffic.super_frames, 1);
}
