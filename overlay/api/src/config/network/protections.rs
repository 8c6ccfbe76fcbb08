//! Finds the protections that a network config enables.

use super::NetworkConfig;
use crate::protection::{Protection, Protections};

impl Protection {
    /// Returns the protections that a network config enables.
    pub fn in_config(config: &NetworkConfig) -> Protections {
        let encryption = config.backend.is_encrypted().then_some(Self::Encryption);
        encryption.into_iter().chain(config.is_isolated.then_some(Self::Isolation)).collect()
    }

    /// Returns the protections that the text of a network config enables. An invalid config enables none.
    pub fn in_text(config: &str) -> Protections {
        NetworkConfig::parse(config).map_or_default(|config| Self::in_config(&config))
    }
}
