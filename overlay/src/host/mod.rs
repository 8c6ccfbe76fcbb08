//! This host.

pub mod claim;
pub(crate) mod cni;
mod error;
pub mod kernel;
pub mod runtimes;
pub mod saved_config;
pub(crate) mod saved_subnet;
pub(crate) mod system;
pub mod underlay;
pub(crate) mod watch;

pub use self::error::HostError;
