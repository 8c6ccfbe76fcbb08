//! Packet code without I/O: bytes in, bytes out; no system calls, clocks or threads. What needs the kernel belongs in
//! [`crate::kernel`], which uses this folder; this folder never uses that one.
//!
//! | direction | files, in the order in which a packet passes them |
//! |---|---|
//! | device to peer | [`encap`], [`too_big`], [`forwarding`], [`segment`] |
//! | peer to device | [`decap`], `coalesce`, `assemble` |
//! | both | [`frame`], [`vnet`], [`checksum`], [`chain`], `split` |

mod assemble;
pub mod chain;
pub mod checksum;
mod coalesce;
pub mod decap;
pub mod encap;
pub mod forwarding;
pub mod frame;
pub mod segment;
pub(crate) mod split;
pub mod too_big;
pub mod vnet;
