//! The files that the next start needs before the API server answers, or after a reboot.

use std::io::{self, ErrorKind};
use std::path::Path;

use overlay_api::config::Config;
use tracing::warn;

use super::PublicIps;
use crate::host::system::file;

const PUBLIC_IPS: &str = "public-ips.json";

/// What the Node's annotations said last.
pub(super) fn public_ips(config: &Config) -> PublicIps {
    let text = file::read(&config.kept(PUBLIC_IPS), true).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

pub(super) fn save_public_ips(config: &Config, public_ips: PublicIps) {
    let path = config.kept(PUBLIC_IPS);
    if public_ips == [None; 2] {
        return warn_of(&path, file::remove(&path));
    }
    warn_of(&path, file::write_atomically(&path, &serde_json::json!(public_ips).to_string()));
}

/// The filter of an encrypted network is set from this copy.
pub(super) fn save_network(config: &Config, text: &str) {
    let path = config.kept("config.json");
    warn_of(&path, file::write_secret(&path, text));
}

/// The WireGuard key is in flanneld's file, so that either daemon can replace the other. That file is lost in a reboot, so
/// there is a copy beside `-saved-subnet-file`.
pub(super) fn save_key(config: &Config) {
    if config.saved_subnet_file.is_some() {
        copy_secret(&config.key_file(), &config.kept("wgkey"));
    }
}

/// Puts the copy back, unless flanneld has made a key since the reboot.
pub(super) fn restore_key(config: &Config) {
    if config.saved_subnet_file.is_some() && !config.key_file().exists() {
        copy_secret(&config.kept("wgkey"), &config.key_file());
    }
}

fn copy_secret(from: &Path, to: &Path) {
    match file::read(from, true) {
        Ok(text) => warn_of(to, file::write_secret(to, &text)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => warn!("{} cannot be read: {error}", from.display()),
    }
}

fn warn_of(path: &Path, written: io::Result<()>) {
    if let Err(error) = written {
        warn!("{} cannot be written for the next start: {error}", path.display());
    }
}
