//! What the flags say about the interface and the addresses that other hosts send to.

use std::net::IpAddr;

use overlay_types::Family;

/// Which interface carries the traffic between hosts.
#[derive(Debug, Clone, Default)]
pub struct InterfaceChoice {
    /// Names or addresses, in order.
    pub names: Vec<String>,
    /// Tried after the names.
    pub regexes: Vec<regex::Regex>,
    /// Tried last.
    pub can_reach: Option<IpAddr>,
}

impl InterfaceChoice {
    /// Whether nothing was asked for.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.regexes.is_empty() && self.can_reach.is_none()
    }
}

/// The flag with the address to advertise.
pub fn public_ip_flag(family: Family) -> &'static str {
    match family {
        Family::V4 => "-public-ip",
        Family::V6 => "-public-ipv6",
    }
}
