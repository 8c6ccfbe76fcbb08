//! The packet filter.

pub(crate) mod after_reboot;
pub(crate) mod firewall;
pub(crate) mod rules;
pub(crate) mod tunnel_filter;

pub(crate) use self::firewall::{Firewall, FirewallError};
pub(crate) use self::rules::FirewallConfig;
pub(crate) use self::rules::basis::{Basis, BasisChoice};
pub(crate) use self::tunnel_filter::TunnelFilter;
