//! Decides how the overlay fits into the host's own networks: which interface ([`iface`]) and addresses
//! ([`endpoint`]) it uses, and which subnets it leaves alone ([`networks`]). No I/O.

pub(crate) mod endpoint;
pub(crate) mod iface;
pub(crate) mod networks;
