//! The state of probes. No I/O.

pub mod crossing;
pub mod frames;
pub mod heard;
pub mod keepalive;
pub mod port_check;
pub mod round;
pub mod train;
