//! Leases.

pub mod kube;
pub mod lease;
pub(crate) mod peer_log;
pub mod registry;
pub mod saver;
pub mod source;
