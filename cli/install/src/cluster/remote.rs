//! The [`Remote`] trait, through which `cli cluster` logs in to the hosts and sends requests to their agents.
//! The commands have no other access, so tests can replace SSH with a simulated cluster.

use std::{
    fmt,
    fs::{self, File},
    io::Write as _,
    net::Ipv4Addr,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::hosts::Roster;
use cli_protocol::{
    Call,
    cluster::{
        files,
        requests::{self, Request},
        wire::{Port, ProbeTarget},
    },
};
use cli_ssh::binaries::Release;
use pki::identity::Revocation;
use weft_common::progress::Progress;

use super::planning::inspected::InspectedHost;

/// A summary of a backup's contents.
#[derive(Debug, Clone)]
pub(crate) struct BackupSummary {
    /// The number of v3 keys.
    pub(crate) keys: u64,
    pub(crate) revision: i64,
    /// The number of v2 keys and directories.
    pub(crate) v2_keys: u64,
    /// The list of hosts stored in the backup, if there is one and it can be parsed.
    pub(crate) roster: Option<Roster>,
    pub(crate) revoked: Vec<Revocation>,
    /// The network config, if the backup has it as a v3 key.
    pub(crate) network: Option<String>,
}

impl fmt::Display for BackupSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} v3 keys at revision {}", self.keys, self.revision)?;
        if self.v2_keys > 0 {
            write!(f, ", {} v2 keys and directories", self.v2_keys)?;
        }
        Ok(())
    }
}

/// The receiver of requests: the agent on a host, or an installer that replays them there.
pub(crate) trait Agent {
    /// Sends a request that `payload` follows. After an error, the request may still have taken effect.
    async fn send<C: Call<Protocol = Request>>(
        &self,
        machine: &InspectedHost,
        call: C,
        payload: &[u8],
    ) -> Result<C::Response>;

    async fn request<C: Call<Protocol = Request>>(
        &self,
        machine: &InspectedHost,
        call: C,
    ) -> Result<C::Response> {
        self.send(machine, call, &[]).await
    }

    /// Replaces a file on a host.
    async fn write(&self, machine: &InspectedHost, path: &str, mode: u32, contents: &[u8]) -> Result<()> {
        self.send(machine, requests::Write { path: path.into(), mode, size: contents.len() as u64 }, contents)
            .await
    }

    /// Uploads the local file `from` to `path` on a host.
    async fn copy(&self, machine: &InspectedHost, path: &str, mode: u32, from: &Path) -> Result<()> {
        let contents = fs::read(from).with_context(|| from.display().to_string())?;
        self.write(machine, path, mode, &contents).await
    }

    /// Installs the binaries that differ, the units and the users. `cli` is not uploaded, because the running
    /// agent installs itself.
    async fn install(&self, machine: &InspectedHost, release: &Release) -> Result<()> {
        let systemd = machine.facts.systemd.unwrap_or_default();
        let [others @ .., _] = files::BINARIES;
        let Release { paths, sums, .. } = release;
        // overlayd comes first, because it reports its replaced binary if the upgrade is interrupted.
        for (path, (from, sum)) in others.into_iter().zip(paths.iter().zip(sums)).rev() {
            if !machine.facts.weft.sums.contains(sum) {
                self.copy(machine, path, 0o755, from).await?;
            }
        }
        for (path, contents) in files::package_files(systemd) {
            self.write(machine, path, 0o644, contents.as_bytes()).await?;
        }
        self.request(machine, requests::CompleteInstallation { systemd, sums: sums.to_vec() }).await
    }
}

/// Access to the hosts, and to the binaries and the clock of the operator's machine. Requests go only to
/// hosts that have been inspected.
pub(crate) trait Remote: Agent {
    /// Logs in to these hosts if necessary, and inspects them. An error is a message for the operator.
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost>>;

    /// Returns the binaries that this command installs on a host.
    fn binaries(&self, machine: &InspectedHost) -> Result<&Release>;

    /// Reads a whole backup on this machine, and verifies its checksum.
    fn check_backup(&self, file: &Path) -> Result<BackupSummary>;

    async fn sleep(&self, duration: Duration);

    /// Returns the seconds since the command started.
    fn elapsed_s(&self) -> u64;

    /// Waits for a second.
    async fn pause(&self) {
        self.sleep(Duration::from_secs(1)).await;
    }

    /// Returns whether a host's binaries differ from those that this command would install.
    fn has_different_binaries(&self, machine: &InspectedHost) -> bool {
        let sums = &machine.facts.weft.sums;
        !sums.is_empty() && self.binaries(machine).is_ok_and(|release| *sums != release.sums)
    }

    /// Returns whether the host `from` can reach `address`.
    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool> {
        if overlay_types::site::is_id_address(address) {
            return Ok(false);
        }
        let targets = [22, 2379, 2380].map(|port| ProbeTarget { address, port: Port::Tcp(port) }).to_vec();
        let reached = self.request(from, requests::Reach { targets }).await?;
        Ok(reached.iter().any(|reached| reached.arrives))
    }

    /// Copies the backup that a host has saved or opened into an existing local file.
    async fn download_backup(&self, from: &InspectedHost, file: &Path) -> Result<()> {
        let mut out = File::options().write(true).truncate(true).open(file)?;
        let progress = Progress::start("fetching the backup");
        loop {
            let chunk = self.request(from, requests::ReadBackup).await?;
            if chunk.is_empty() {
                return Ok(());
            }
            let bytes = BASE64_STANDARD.decode(chunk)?;
            progress.add(bytes.len());
            out.write_all(&bytes).context("cannot write the backup on this machine")?;
        }
    }
}
