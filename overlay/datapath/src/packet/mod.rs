//! The packet processing of the user-space data path. It works on byte buffers, and uses no system calls,
//! clocks or threads. Code that needs the kernel belongs in [`crate::kernel`], which this module never
//! imports.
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
