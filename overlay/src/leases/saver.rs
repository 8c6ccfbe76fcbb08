//! Saves this host's lease in `-saved-subnet-file`, and the [`Snapshot`] beside it.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use overlay_api::config::Config;
use overlay_api::wire::lease::LeaseName;
use overlay_api::wire::saved_subnet::SavedSubnet;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::warn;

use super::lease::HeldLease;
use super::registry::Update;
use super::snapshot::Snapshot;
use crate::host::saved_subnet::now_s;
use crate::host::system::{file, state_file};

const SNAPSHOT_FILE: &str = "snapshot.json";

/// Loads the snapshot, unless the saved config or lease has changed since it was written. That happens if a
/// start was interrupted, or if the host has left its cluster.
pub(crate) fn load_snapshot(config: &Config) -> Option<Snapshot> {
    let lease_file = config.saved_subnet_file.as_ref()?;
    let snapshot: Snapshot = state_file::load(&config.persistent_file(SNAPSHOT_FILE))?;

    let is_current = snapshot.prefix == config.prefix
        && snapshot.config == read_or_empty(&config.persistent_file("config.json"))
        && snapshot.saved_subnet == read_or_empty(lease_file);
    is_current.then_some(snapshot)
}

fn read_or_empty(path: &Path) -> String {
    file::read(path, true).unwrap_or_default()
}

/// Writes the files after each change of the leases.
#[derive(Debug)]
pub(crate) struct LeaseSaver {
    file: PathBuf,
    subnet_env: String,
    public_ip: IpAddr,
    saved: Option<HeldLease>,
    /// The time of the last write, if it has failed.
    failed_at: Option<Instant>,
    snapshot: watch::Sender<Snapshot>,
}

impl LeaseSaver {
    /// Returns `None` without `-saved-subnet-file`. `subnet_env` is the current text of `subnet.env`.
    pub(crate) fn start(
        config: &Config,
        own: &LeaseName,
        subnet_env: String,
        public_ip: IpAddr,
        tasks: &mut JoinSet<()>,
    ) -> Option<Self> {
        let file = config.saved_subnet_file.clone()?;
        let snapshot = watch::Sender::new(Snapshot {
            prefix: config.prefix.clone(),
            config: read_or_empty(&config.persistent_file("config.json")),
            own: own.to_string(),
            ..Snapshot::default()
        });

        // A kubelet starts neither overlayd nor other pods while its API server is unreachable.
        if config.kube.is_none() {
            tasks.spawn(state_file::keep_saved(config.persistent_file(SNAPSHOT_FILE), snapshot.subscribe()));
        }
        Some(Self { file, subnet_env, public_ip, saved: None, failed_at: None, snapshot })
    }

    pub(crate) fn observe(&self, update: &Update) {
        self.snapshot.send_modify(|snapshot| snapshot.apply(update, now_s()));
    }

    /// Saves the lease if it has changed. Deletes the file if the lease is lost, because another host may
    /// take the subnet.
    pub(crate) fn save(&mut self, held: Option<&HeldLease>) {
        let is_retry_due = self.failed_at.is_some_and(|at| at.elapsed() >= state_file::RETRY_DELAY);
        if self.saved.as_ref() == held && !is_retry_due {
            return;
        }
        self.saved = held.copied();

        let outcome = match held {
            Some(held) => self.write(held),
            None => file::remove(&self.file),
        };
        let Err(error) = outcome else {
            self.failed_at = None;
            return;
        };

        if self.failed_at.is_none() {
            warn!(
                "flag -saved-subnet-file: containers will wait for the store after a reboot, because {} \
                 cannot be written: {error}",
                self.file.display()
            );
        }
        self.failed_at = Some(Instant::now());
    }

    fn write(&self, held: &HeldLease) -> std::io::Result<()> {
        let saved_s = now_s();
        let expires_s =
            held.expires.map(|at| saved_s + at.saturating_duration_since(Instant::now()).as_secs());
        let text = SavedSubnet {
            subnet_env: self.subnet_env.clone(),
            public_ip: self.public_ip,
            saved_s,
            expires_s,
        }
        .render();
        file::persist(&self.file, &text)?;

        // The snapshot is of no use until the leases have been listed.
        self.snapshot.send_if_modified(|snapshot| {
            snapshot.saved_subnet = text;
            !snapshot.leases.is_empty()
        });
        Ok(())
    }
}
