//! Reads the last valid network config, which the host keeps for a start without the store.

use std::path::Path;

use overlay_api::config::network::NetworkConfig;

use super::system::file::read;

pub(crate) fn read_config(file: &Path) -> Option<NetworkConfig> {
    NetworkConfig::parse(&read(file, true).ok()?).ok()
}
