//! The options that select overlayd's underlay interface and the address that it advertises to other hosts.

use std::net::IpAddr;

use overlay_types::Family;

/// Which interface carries the traffic between hosts.
#[derive(Debug, Clone, Default)]
pub struct InterfaceChoice {
    /// `-iface`: interface names or addresses, tried in order.
    pub names: Vec<String>,
    /// `-iface-regex`: patterns that are tried after `names`.
    pub regexes: Vec<regex::Regex>,
    /// `-iface-can-reach`: an address whose route selects the interface. It is tried last.
    pub can_reach: Option<IpAddr>,
}

impl InterfaceChoice {
    /// Returns whether none of the interface flags was given.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.regexes.is_empty() && self.can_reach.is_none()
    }
}

/// Returns the flag that sets the advertised address of `family`.
pub fn public_ip_flag(family: Family) -> &'static str {
    match family {
        Family::V4 => "-public-ip",
        Family::V6 => "-public-ipv6",
    }
}
