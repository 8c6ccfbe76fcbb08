//! The production implementation of [`Remote`]. It runs the agent `cli host serve` on each host through
//! `ssh`, and keeps one connection per host for the whole command.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::File,
    io::{self, IsTerminal as _, Write as _},
    net::Ipv4Addr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{hosts::Host, known_clients::MemberTable, run::Output};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore, Installation, Switch},
    requests,
    store_wire::{StoreChange, StoreState},
    wire::{Diagnosis, OpenedBackup, OptionalLine, Port, ProbeTarget},
};
use cli_protocol::projects::backups::{Listing, Repository, Versioned};
use cli_ssh::{
    binaries::Binaries,
    connection::Connection,
    screen::Screen,
    ssh::{Login, LoginError, Ssh},
};
use futures_util::{StreamExt as _, stream};
use overlay_api::containers::Name;
use overlay_types::Subnet;
use tokio::sync::{Mutex, OwnedMutexGuard};
use weft_common::progress::Progress;

use super::{backup_status, operations::Executor, probes};
use crate::cluster::{
    planning::{inspected::InspectedHost, ports::ProbeResult},
    remote::{Adopting, BackupSummary, Operation, Remote},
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

    async fn read_clients(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
    ) -> Result<BTreeMap<u64, MemberTable>> {
        let request = requests::ReadClients { endpoints: endpoints.to_vec() };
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
        backup_status::check(file)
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

    async fn read_schedule(&self, from: &InspectedHost, project: &Name) -> Result<Option<Versioned>> {
        let request = requests::ReadSchedule { project: project.clone() };
        self.login(&from.ssh).await?.connection.request(request).await
    }

    async fn list_snapshots(
        &self,
        through: &InspectedHost,
        project: &Name,
        repository: &Repository,
    ) -> Result<Listing> {
        let request = requests::ListSnapshots { project: project.clone(), repository: repository.clone() };
        self.login(&through.ssh).await?.connection.request(request).await
    }

    async fn pause(&self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    fn elapsed_s(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

impl Adopting for OverSsh<'_> {
    async fn find_daemons(&self, machine: &InspectedHost) -> Result<Installation> {
        self.login(&machine.ssh).await?.connection.request(requests::FindDaemons).await
    }

    async fn read_existing_store(&self, through: &InspectedHost, member: &Daemon) -> Result<ExistingStore> {
        let request = requests::ReadExistingStore { member: member.clone() };
        self.login(&through.ssh).await?.connection.request(request).await
    }

    async fn back_up_existing_store(&self, through: &InspectedHost, member: &Daemon) -> Result<String> {
        let request = requests::BackUpExistingStore { member: member.clone() };
        let saved = self.login(&through.ssh).await?.connection.request(request).await;
        let OptionalLine(file) = saved.context("the store's keys cannot be saved")?;
        Ok(file.unwrap_or_default())
    }

    async fn prepare_adoption(&self, machine: &InspectedHost, daemons: &[Daemon]) -> Result<()> {
        let request = requests::PrepareAdoption { daemons: daemons.to_vec() };
        self.login(&machine.ssh).await?.connection.request(request).await
    }

    async fn switch_daemon(&self, machine: &InspectedHost, switch: &Switch) -> Result<()> {
        let request = requests::SwitchDaemon { switch: switch.clone() };
        self.login(&machine.ssh).await?.connection.request(request).await
    }
}
