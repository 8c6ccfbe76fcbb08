//! This host.

pub(crate) mod claim;
pub(crate) mod cni;
mod error;
pub(crate) mod kernel;
pub(crate) mod runtimes;
pub(crate) mod saved_config;
pub(crate) mod saved_subnet;
pub(crate) mod system;
pub(crate) mod underlay;
pub(crate) mod watch;

pub(crate) use self::error::HostError;
