//! Reads the last valid network config, which overlayd saves on disk so that it can start while the store is
//! unreachable.

use std::path::Path;

use overlay_api::config::network::NetworkConfig;

use super::system::file::read;

pub(crate) fn read_config(file: &Path) -> Option<NetworkConfig> {
    NetworkConfig::parse(&read(file, true).ok()?).ok()
}
