//! Saves this host's lease in the file that [`crate::host::saved_subnet`] reads after a reboot.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;

use overlay_api::config::Config;
use overlay_api::wire::saved_subnet::SavedSubnet;
use tracing::warn;

use super::lease::HeldLease;
use crate::host::saved_subnet::now_s;
use crate::host::system::file::{self, persist};

/// Writes the file after each change of the lease.
#[derive(Debug)]
pub(crate) struct LeaseSaver {
    file: Option<PathBuf>,
    subnet_env: String,
    public_ip: IpAddr,
    saved: Option<HeldLease>,
}

impl LeaseSaver {
    /// `subnet_env` is the current text of `subnet.env`.
    pub(crate) fn new(config: &Config, subnet_env: String, public_ip: IpAddr) -> Self {
        Self { file: config.saved_subnet_file.clone(), subnet_env, public_ip, saved: None }
    }

    /// Saves the lease if it has changed. Deletes the file if the lease is lost, because another host may take the subnet.
    pub(crate) fn save(&mut self, held: Option<&HeldLease>) {
        let Some(file) = self.file.as_ref().filter(|_| self.saved.as_ref() != held) else { return };
        self.saved = held.copied();
        let outcome = match held {
            Some(held) => {
                let remaining_s =
                    held.expires.map(|at| at.saturating_duration_since(Instant::now()).as_secs());
                let saved_s = now_s();
                let saved = SavedSubnet {
                    subnet_env: self.subnet_env.clone(),
                    public_ip: self.public_ip,
                    saved_s,
                    expires_s: remaining_s.map(|remaining_s| saved_s + remaining_s),
                };
                persist(file, &saved.render())
            }
            None => file::remove(file),
        };
        if let Err(error) = outcome {
            warn!(
                "flag -saved-subnet-file: containers will wait for the store after a reboot, because {} cannot be written: {error}",
                file.display()
            );
        }
    }
}
