//! overlayd's netfilter rules. They let container traffic pass the host's firewall and Docker's, masquerade
//! traffic that leaves the overlay, and keep unencrypted packets out of an encrypted network. Other programs
//! change the same tables, so overlayd continuously checks and repairs its rules.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`rules`] | which rules the host needs, and the commands that install them | yes |
//! | [`reconciler`] | schedules the checks of the modules below; runs `iptables` or `nft` | |
//! | [`firewall`] | maintains the forwarding and masquerading rules | |
//! | [`tunnel_filter`] | keeps the filter of an encrypted network up to date, from boot on | |
//! | [`source_check`] | drops VXLAN datagrams from unknown peers | |
//! | [`peer_tables`] | checks directly routed packets, closes unpublished ports, and drops the packets for unused addresses | |
//! | [`direct_routes`] | finds the MAC addresses of directly routed peers | |
//! | [`after_reboot`] | maintains the rules of `firewall` from a reboot until the store responds | |

pub(crate) mod after_reboot;
mod direct_routes;
pub(crate) mod firewall;
pub(crate) mod peer_tables;
pub(crate) mod reconciler;
pub(crate) mod rules;
pub(crate) mod source_check;
pub(crate) mod tunnel_filter;

pub(crate) use self::firewall::Firewall;
pub(crate) use self::rules::FirewallConfig;
pub(crate) use self::rules::scope::{RuleScope, ScopeChoice};
pub use self::source_check::SourceCheck;
pub(crate) use self::tunnel_filter::TunnelFilter;
