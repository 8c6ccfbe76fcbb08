//! Decides how the overlay fits into the host's own networks: which interface and addresses it uses, and which subnets it leaves alone.
//! No I/O.

pub mod endpoint;
pub mod iface;
pub mod networks;
