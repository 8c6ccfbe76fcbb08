//! The packet processing of the user-space data path. It works on byte buffers, and uses no system calls,
//! clocks or threads. Code that needs the kernel belongs in [`crate::kernel`], which this module never
//! imports.
//!
//! | direction | files, in the order in which a packet passes them |
//! |---|---|
//! | device to peer | [`encap`], [`too_big`], [`forwarding`], [`segment`] |
//! | device to peer, in a layer 3 tunnel | [`ip`], [`segment`], [`datagrams`] |
//! | peer to device | [`decap`], `coalesce`, `assemble` |
//! | both | [`frame`], [`vnet`], [`checksum`], [`chain`], `split` |

pub(crate) mod assemble;
pub mod chain;
pub mod checksum;
mod coalesce;
pub mod datagrams;
pub mod decap;
pub mod encap;
pub mod forwarding;
pub mod frame;
pub mod ip;
pub mod segment;
pub(crate) mod split;
pub mod too_big;
pub mod vnet;
