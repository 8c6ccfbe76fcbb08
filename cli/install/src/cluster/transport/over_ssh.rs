//! The production implementation of [`Remote`]. It runs the agent `cli host serve` on each host through
//! `ssh`, and keeps one connection per host for the whole command.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, IsTerminal as _, Write as _},
    net::Ipv4Addr,
    path::Path,
    process::Stdio,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{
    hosts::{self, Host, Roster},
    run::Output,
    store_binary,
};
use cli_protocol::cluster::{
    files, requests,
    store_wire::{StoreChange, StoreState},
    wire::{Diagnosis, OpenedBackup, OptionalLine, Port, ProbeTarget},
};
use cli_ssh::{
    binaries::Binaries,
    connection::Connection,
    screen::Screen,
    ssh::{Login, LoginError, Ssh},
};
use futures_util::{StreamExt as _, stream};
use overlay_types::Subnet;
use tokio::sync::{Mutex, OwnedMutexGuard};
use weft_common::progress::Progress;

use super::{operations::Executor, probes};
use crate::cluster::{
    planning::{inspected::InspectedHost, ports::ProbeResult},
    remote::{BackupSummary, Operation, Remote},
};

/// The maximum number of concurrent logins.
const MAX_CONCURRENT_LOGINS: usize = 8;

pub(crate) struct OverSsh<'a> {
    ssh: Ssh,
    binaries: Binaries,
    screen: &'a Screen,
    started: Instant,
    /// The logins, by SSH destination.
    logins: RefCell<BTreeMap<String, Arc<Mutex<Login>>>>,
}

impl<'a> OverSsh<'a> {
    pub(crate) fn new(binaries: Binaries, screen: &'a Screen) -> io::Result<Self> {
        Ok(Self { ssh: Ssh::new()?, binaries, screen, started: Instant::now(), logins: RefCell::default() })
    }

    pub(crate) async fn close(self) {
        drop(self.logins);
        self.ssh.close().await;
    }

    async fn login(&self, destination: &str) -> Result<OwnedMutexGuard<Login>> {
        let login = self.logins.borrow().get(destination).cloned();
        Ok(login.context("there is no connection")?.lock_owned().await)
    }

    async fn inspect_one(&self, destination: &str) -> Result<InspectedHost, LoginError> {
        if !self.logins.borrow().contains_key(destination) {
            let login = self.ssh.connect(destination, &self.binaries).await?;
            self.logins.borrow_mut().insert(destination.to_owned(), Arc::new(Mutex::new(login)));
        }
        let Login { connection, time_to_root, client_address, .. } = &mut *self.login(destination).await?;
        let mut facts = connection.request(requests::Inspect).await?;
        // Reserve the operator's address: a container network that includes it would break the login.
        facts.networks.extend(
            client_address.map(|ip| (Subnet::host(ip), format!("{ip}, from where you have logged in"))),
        );
        // The host reads its clock at the end of the inspection, so the two readings are comparable.
        let clock_skew_ms = facts.unix_ms - unix_ms();
        Ok(InspectedHost {
            ssh: destination.to_owned(),
            facts,
            clock_skew_ms,
            time_to_root: *time_to_root,
            ..InspectedHost::default()
        })
    }
}

fn unix_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// Copies the backup that a host has saved or opened.
async fn download(from: &mut Connection, file: &Path) -> Result<()> {
    let mut out = File::options().write(true).truncate(true).open(file)?;
    let progress = Progress::start("fetching the backup");
    loop {
        let chunk = from.request(requests::ReadBackup).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        let bytes = BASE64_STANDARD.decode(chunk)?;
        progress.add(bytes.len());
        out.write_all(&bytes).context("cannot write the backup on this machine")?;
    }
}

/// Verifies a backup with `store status`, and returns its output, which includes the values of `keys`.
fn backup_status(file: &Path, keys: &[&str]) -> Result<String> {
    let name = file.display();
    let mut args = vec!["status".into()];
    args.extend(keys.iter().map(|key| format!("--key={key}").into()));
    args.extend(["--".into(), file.into()]);
    let output = store_binary::run_store(&args, Stdio::piped())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        // The rest of the message is advice about flags that this command does not have.
        let why = stderr.trim().trim_start_matches("store status: ").split("; ").next().unwrap_or_default();
        bail!("{name} is damaged, or not a backup ({why})");
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Summarizes a backup. `run_status` returns the output of `store status` for the given keys.
fn summarize_backup(mut run_status: impl FnMut(&[&str]) -> Result<String>) -> Result<BackupSummary> {
    let status = run_status(&[files::CONFIG_KEY, hosts::KEY])?;
    let prefix = format!("key       {} ", files::CONFIG_KEY);
    let network = match status.lines().find_map(|line| line.strip_prefix(&prefix)) {
        Some(encoded) => decode_value(encoded),
        // A `store` from PATH may be release 0.3.0, which reads only the last key.
        None => parse_value(&run_status(&[files::CONFIG_KEY])?),
    };
    parse_summary(&status, network).context("the `store` binary is from a different release than `cli`")
}

/// Returns the value of the last requested key from the output of `store status`.
fn parse_value(status: &str) -> Option<String> {
    decode_value(status.lines().find_map(|line| line.strip_prefix("value"))?)
}

/// Decodes a value that `store status` has printed. Returns `None` for the `-` of a missing key.
fn decode_value(encoded: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()
}

/// Parses the output of `store status` for the key of the roster.
fn parse_summary(status: &str, network: Option<String>) -> Option<BackupSummary> {
    let line = status.lines().find_map(|line| line.strip_prefix("v3 API"))?;
    let (keys, revision) = line.trim().split_once(" keys at revision ")?;
    let roster = parse_value(status).and_then(|json| Roster::parse(&json).ok());
    let v2 =
        status.lines().find_map(|line| line.strip_prefix("v2 API")?.split_whitespace().next()?.parse().ok());
    Some(BackupSummary {
        keys: keys.parse().ok()?,
        v2_keys: v2.unwrap_or(0),
        revision: revision.parse().ok()?,
        roster,
        network,
        revoked: status
            .lines()
            .filter_map(|line| line.strip_prefix("revoked")?.trim().parse().ok())
            .collect(),
    })
}

impl Remote for OverSsh<'_> {
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost>> {
        let attempts = destinations.iter().map(|destination| self.inspect_one(destination));
        let mut all: Vec<_> = stream::iter(attempts).buffered(MAX_CONCURRENT_LOGINS).collect().await;
        // Hosts for which `ssh` needs to prompt get the terminal, one at a time.
        for (destination, inspected) in destinations.iter().zip(&mut all) {
            if matches!(inspected, Err(LoginError::Login(_)))
                && io::stdin().is_terminal()
                && self.ssh.login(destination).await.is_ok()
            {
                *inspected = self.inspect_one(destination).await;
            }
        }
        all.into_iter().map(|inspected| Ok(inspected?)).collect()
    }

    async fn find_nat(&self, machines: Vec<(&mut InspectedHost, Option<&Host>)>) -> Result<()> {
        let mut logins = Vec::new();
        for (machine, _) in &machines {
            logins.push(self.login(&machine.ssh).await?);
        }
        let (machines, recorded): (Vec<_>, Vec<_>) = machines.into_iter().unzip();
        let mut hosts: Vec<_> =
            machines.into_iter().zip(logins.iter_mut().map(|login| &mut login.connection)).collect();
        probes::find_nat(&mut hosts).await?;
        probes::find_sites(&mut hosts, &recorded).await
    }

    async fn test_ports(&self, hosts: &[(&Host, &InspectedHost)]) -> Result<Vec<ProbeResult>> {
        let mut logins = Vec::new();
        for (_, machine) in hosts {
            logins.push(self.login(&machine.ssh).await?);
        }
        let all = hosts.iter().zip(&mut logins);
        probes::test_ports(
            all.map(|(&(host, machine), login)| (host, machine, &mut login.connection)).collect(),
        )
        .await
    }

    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool> {
        if overlay_types::site::is_id_address(address) {
            return Ok(false);
        }
        let targets = [22, 2379, 2380].map(|port| ProbeTarget { address, port: Port::Tcp(port) }).to_vec();
        let reached = self.login(&from.ssh).await?.connection.request(requests::Reach { targets }).await?;
        Ok(reached.iter().any(|reached| reached.arrives))
    }

    fn has_different_binaries(&self, InspectedHost { facts, .. }: &InspectedHost) -> bool {
        let release = self.binaries.for_machine(&facts.machine);
        !facts.weft.sums.is_empty() && release.is_ok_and(|release| facts.weft.sums != release.sums)
    }

    async fn apply(&self, host: &Host, machine: &InspectedHost, operation: Operation<'_>) -> Result<()> {
        let binaries = self.binaries.for_machine(&machine.facts.machine)?;
        let executor = Executor { host, machine, binaries, screen: self.screen };
        executor.apply(&mut self.login(&machine.ssh).await?.connection, operation).await
    }

    async fn signing_request(&self, machine: &InspectedHost, key: &str) -> Result<String> {
        self.login(&machine.ssh).await?.connection.request(requests::Key { path: key.into() }).await
    }

    async fn read_store(&self, through: &InspectedHost, endpoints: &[String]) -> Result<StoreState> {
        let request = requests::ReadStore { endpoints: endpoints.to_vec() };
        self.login(&through.ssh).await?.connection.request(request).await
    }

    async fn change_store(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool> {
        let request = requests::ChangeStore { endpoints: endpoints.to_vec(), change: change.clone() };
        self.login(&through.ssh).await?.connection.request(request).await
    }

    async fn back_up(&self, through: &InspectedHost, endpoints: &[String]) -> Result<String> {
        let connection = &mut self.login(&through.ssh).await?.connection;
        let saved = connection.request(requests::KeepBackup { endpoints: endpoints.to_vec() }).await;
        let OptionalLine(file) = saved.context("the store's keys cannot be saved")?;
        Ok(file.unwrap_or_default())
    }

    async fn fetch_backup(&self, through: &InspectedHost, endpoints: &[String], file: &Path) -> Result<bool> {
        let connection = &mut self.login(&through.ssh).await?.connection;
        let is_current = connection.request(requests::SaveBackup { endpoints: endpoints.to_vec() }).await?;
        download(connection, file).await.map(|()| is_current)
    }

    async fn copy_backup(&self, from: &InspectedHost, path: Option<&Path>, file: &Path) -> Result<String> {
        let connection = &mut self.login(&from.ssh).await?.connection;
        let OpenedBackup { path, skipped } =
            connection.request(requests::OpenBackup { path: path.map(Path::to_owned) }).await?;
        for line in skipped {
            self.screen.print(&format!("{}:{line}", from.facts.name));
        }
        download(connection, file).await.map(|()| path)
    }

    fn check_backup(&self, file: &Path) -> Result<BackupSummary> {
        let name = file.display();
        ensure!(fs::metadata(file).with_context(|| name.to_string())?.is_file(), "{name} is not a file");
        summarize_backup(|keys| backup_status(file, keys))
    }

    async fn diagnose(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        what: Diagnosis,
    ) -> Result<Output> {
        self.login(&through.ssh)
            .await?
            .connection
            .request(requests::Diagnose { endpoints: endpoints.to_vec(), what })
            .await
    }

    async fn pause(&self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    fn elapsed_s(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn backup_is_read_twice_only_if_the_store_reads_one_key() {
        let key_line = |value| format!("key       {} {value}", files::CONFIG_KEY);
        for (outputs, network) in [
            (vec![key_line("e30=")], Some("{}")),
            (vec![key_line("-")], None),
            (vec!["value     W10=".to_owned(), "value     e30=".to_owned()], Some("{}")),
        ] {
            let mut outputs = outputs.iter();
            let summary = summarize_backup(|_| {
                Ok(format!("v3 API    2 keys at revision 3\n{}\n", outputs.next().unwrap()))
            });
            assert_eq!(summary.unwrap().network.as_deref(), network);
        }
    }
}
