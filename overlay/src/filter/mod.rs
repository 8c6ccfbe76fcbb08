//! The packet filter rules. They let containers' packets pass the host's firewall and Docker's, masquerade those
//! that leave the overlay, and keep plain packets out of an encrypted network. Other programs change the same
//! tables, so overlayd keeps comparing and repairing its rules.
//!
//! | module | job | pure |
//! |---|---|---|
//! | [`rules`] | which rules the host needs, and the commands that install them | yes |
//! | [`reconciler`] | compares and repairs the rules of the modules below; runs `iptables` or `nft` | |
//! | [`firewall`] | keeps the rules that forward and masquerade | |
//! | [`tunnel_filter`] | keeps the filter of an encrypted network up to date, from boot on | |
//! | [`source_check`] | keeps strangers' datagrams from the VXLAN device | |
//! | [`after_reboot`] | keeps the rules of `firewall` until the store answers | |

pub(crate) mod after_reboot;
pub(crate) mod firewall;
pub(crate) mod reconciler;
pub(crate) mod rules;
pub(crate) mod source_check;
pub(crate) mod tunnel_filter;

pub(crate) use self::firewall::Firewall;
pub(crate) use self::reconciler::program::FirewallError;
pub(crate) use self::rules::FirewallConfig;
pub(crate) use self::rules::basis::{Basis, BasisChoice};
pub use self::source_check::SourceCheck;
pub(crate) use self::tunnel_filter::TunnelFilter;
