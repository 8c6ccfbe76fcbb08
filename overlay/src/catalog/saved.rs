//! Caches the other hosts' DNS records in a file, so that their containers can be resolved when overlayd
//! starts while the store is unreachable.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_api::dns::records::Records;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::info;

use super::table::{Table, Versions};
use crate::host::system::file;
use crate::host::system::state_file::{self, RETRY_DELAY};
use crate::problem::Problems;

/// The minimum time between two writes.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Each multiple of this file size delays the next write by another interval, so that a busy cluster does not
/// wear out disks.
const BYTES_PER_INTERVAL: usize = 32 << 10;

/// The content of the file. It is generic so that it can be written from borrowed data.
#[derive(Serialize, Deserialize)]
struct Saved<P, R> {
    peers: P,
    records: R,
    /// Stale records: the last known containers of hosts that have no records in the store now.
    #[serde(rename = "lapsed")]
    stale: Option<R>,
    /// The hosts that have ever answered a liveness check. Only these can be marked as unresponsive.
    #[serde(default)]
    answered: BTreeSet<Subnet>,
    #[serde(default)]
    versions: Versions,
}

type Loaded = Saved<BTreeSet<Subnet>, Records>;

fn add_answered(table: &mut Table, hosts: BTreeSet<Subnet>) {
    for host in hosts {
        table.set_answering(host, table.is_answering(host).unwrap_or(true));
    }
}

/// Loads the file after a reboot. The container records count as stale, so an address is served only if its
/// host confirms it. Other hosts may have rebooted too, and their containers may have swapped addresses.
pub(crate) fn restore_as_stale(path: &Path, table: &watch::Sender<Table>) {
    let Some(mut saved) = state_file::load::<Loaded>(path) else { return };
    for versions in saved.versions.values_mut() {
        versions.is_verified = false;
    }

    table.send_modify(|table| {
        table.set_peers(saved.peers);
        table.restore_as_stale(saved.records);
        table.add_stale(saved.stale.unwrap_or_default());
        add_answered(table, saved.answered);
        table.restore_versions(saved.versions);
    });
}

/// Loads the file after a restart of overlayd.
pub(crate) fn restore(path: &Path, table: &watch::Sender<Table>) {
    let Some(saved) = state_file::load::<Loaded>(path) else { return };

    info!("answering with the names in {} until the store answers", path.display());
    table.send_modify(|table| {
        table.set_peers(saved.peers);
        table.take_records(saved.records);
        table.add_stale(saved.stale.unwrap_or_default());
        add_answered(table, saved.answered);
        table.restore_versions(saved.versions);
    });
}

/// Writes the file after changes of the table, and when it is dropped.
#[derive(Debug)]
pub(crate) struct Saver {
    path: PathBuf,
    table: watch::Receiver<Table>,
    /// The version of the table that was last saved.
    version: u64,
    problems: Problems,
}

impl Saver {
    pub(crate) fn new(path: PathBuf, table: watch::Receiver<Table>) -> Self {
        let version = table.borrow().version();
        Self { path, table, version, problems: Problems::new(Code::NamesServer) }
    }

    pub(crate) async fn run(mut self) {
        while self.table.changed().await.is_ok() {
            let intervals = u32::try_from(1 + self.save() / BYTES_PER_INTERVAL).unwrap_or(u32::MAX);
            tokio::time::sleep(MIN_WRITE_INTERVAL * intervals).await;

            if self.problems.is_active() {
                self.table.mark_changed();
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Writes the file if the table is complete and has changed. Returns the number of bytes written.
    fn save(&mut self) -> usize {
        let table = self.table.borrow();
        let is_saved = self.version == table.version() && !self.problems.is_active();
        if !table.is_complete() || is_saved {
            return 0;
        }
        self.version = table.version();

        let saved = Saved {
            peers: table.peers(),
            records: table.records(),
            stale: Some(table.stale()),
            answered: table.hosts_that_have_answered(),
            versions: table.versions().clone(),
        };
        let text = serde_json::to_string(&saved);
        drop(table);
        let text = text.expect("serialization cannot fail, because all map keys are strings");
        self.problems.set(file::persist_secret(&self.path, &text).err().map(|error| {
            let path = self.path.display();
            format!(
                "containers on other hosts will not resolve if overlayd starts while the store is \
                unreachable: {path} cannot be written: {error}"
            )
        }));
        text.len()
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        self.save();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_write_is_repeated_without_another_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        std::fs::create_dir(&path).unwrap();

        let table = watch::Sender::new(Table::default());
        let mut task = Box::pin(Saver::new(path.clone(), table.subscribe()).run());
        table.send_modify(Table::mark_as_complete);
        timeout(RETRY_DELAY / 2, &mut task).await.unwrap_err();

        std::fs::remove_dir(&path).unwrap();
        timeout(RETRY_DELAY * 2, &mut task).await.unwrap_err();
        assert!(state_file::load::<Loaded>(&path).is_some());
    }
}
