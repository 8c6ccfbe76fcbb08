//! The packet filter.

pub mod firewall;
pub mod rules;
pub(crate) mod tunnel_filter;
