//! Decides which interface ([`iface`]) and addresses ([`endpoint`]) the overlay uses. No I/O.

pub(crate) mod endpoint;
pub(crate) mod iface;
