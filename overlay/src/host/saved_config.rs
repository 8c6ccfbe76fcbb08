//! Reads the last valid network config, which the host keeps for a start without the store.

use std::path::Path;

use super::system::file::read;
use crate::config::network::NetworkConfig;

pub(crate) fn read_config(file: &Path) -> Option<NetworkConfig> {
    NetworkConfig::parse(&read(file, true).ok()?).ok()
}
