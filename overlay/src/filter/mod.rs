//! The packet filter.

pub mod after_reboot;
pub mod firewall;
pub mod rules;
pub(crate) mod tunnel_filter;
