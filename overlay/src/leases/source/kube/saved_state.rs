//! Saves the state that overlayd in Kubernetes needs before the API server responds, or after a reboot: the
//! Node's public addresses, the network config and the WireGuard key.

use std::io::{self, ErrorKind};
use std::path::Path;

use overlay_api::config::Config;
use tracing::warn;

use super::PublicIps;
use crate::host::system::file;

const PUBLIC_IPS: &str = "public-ips.json";

/// Loads the public addresses that were last read from the Node's annotations.
pub(super) fn public_ips(config: &Config) -> PublicIps {
    let text = file::read(&config.persistent_file(PUBLIC_IPS), true).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

pub(super) fn save_public_ips(config: &Config, public_ips: PublicIps) {
    let path = config.persistent_file(PUBLIC_IPS);
    if public_ips == [None; 2] {
        return warn_on_error(&path, file::remove(&path));
    }
    warn_on_error(&path, file::persist(&path, &serde_json::json!(public_ips).to_string()));
}

/// Saves the network config. The next start restores an encrypted network's tunnel filter from this copy.
pub(super) fn save_network(config: &Config, text: &str) {
    let path = config.persistent_file("config.json");
    warn_on_error(&path, file::persist_secret(&path, text));
}

/// Backs up the WireGuard key next to `-saved-subnet-file`. The key lives in flanneld's file, so that either
/// daemon can replace the other, but that file is lost in a reboot.
pub(super) fn save_key(config: &Config) {
    if config.saved_subnet_file.is_some() {
        copy_secret(&config.key_file(), &config.persistent_file("wgkey"));
    }
}

/// Restores the WireGuard key from its backup, unless flanneld has generated one since the reboot.
pub(super) fn restore_key(config: &Config) {
    if config.saved_subnet_file.is_some() && !config.key_file().exists() {
        copy_secret(&config.persistent_file("wgkey"), &config.key_file());
    }
}

fn copy_secret(from: &Path, to: &Path) {
    match file::read(from, true) {
        Ok(text) => warn_on_error(to, file::persist_secret(to, &text)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => warn!("{} cannot be read: {error}", from.display()),
    }
}

fn warn_on_error(path: &Path, written: io::Result<()>) {
    if let Err(error) = written {
        warn!("{} cannot be written for the next start: {error}", path.display());
    }
}
