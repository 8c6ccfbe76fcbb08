//! The state of probes. No I/O.

pub(super) mod crossing;
pub(crate) mod frames;
pub(super) mod heard;
pub(super) mod keepalive;
pub(super) mod port_check;
pub(crate) mod round;
pub(super) mod train;
