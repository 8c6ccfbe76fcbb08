//! Leases.

pub(crate) mod kube;
pub(crate) mod lease;
pub(crate) mod peer_log;
pub(crate) mod registry;
mod saver;
pub(crate) mod source;

pub(crate) use self::lease::events::LeaseEvent;
pub use self::lease::peers::Skipped;
pub(crate) use self::lease::peers::ThisHost;
pub(crate) use self::lease::table::{LeaseTable, VerdictChange};
pub(crate) use self::lease::{Ipv6Settings, KeeperSettings};
pub(crate) use self::saver::Saver;
pub(crate) use self::source::duplicate::Claim;
