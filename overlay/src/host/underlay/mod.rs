//! Decides how the overlay fits into the host's own networks: which interface and addresses it uses, and which subnets it leaves alone.
//! No I/O.

pub(crate) mod endpoint;
pub(crate) mod iface;
pub(crate) mod networks;
