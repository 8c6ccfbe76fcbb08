//! This host.

pub mod claim;
pub(crate) mod cni;
pub mod kernel;
pub mod runtimes;
pub(crate) mod saved_subnet;
pub(crate) mod system;
pub mod underlay;
pub(crate) mod watch;
