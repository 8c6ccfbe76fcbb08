//! Chooses the interface ([`iface`]) and the addresses ([`endpoint`]) that this host uses on the underlay,
//! the network that carries the overlay's packets. These modules perform no I/O.

pub(crate) mod endpoint;
pub(crate) mod iface;
