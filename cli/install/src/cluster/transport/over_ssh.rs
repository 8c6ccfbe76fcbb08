//! The production implementation of [`Remote`]. It runs the agent `cli host serve` on each host through
//! `ssh`, and keeps one connection per host for the whole command.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, IsTerminal as _},
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use cli_protocol::{
    Call,
    cluster::requests::{self, Request},
};
use cli_ssh::{
    binaries::{Binaries, Release},
    ssh::{Login, LoginError, Ssh},
};
use futures_util::{StreamExt as _, stream};
use overlay_types::Subnet;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::backup_status;
use crate::cluster::{
    planning::inspected::InspectedHost,
    remote::{Agent, BackupSummary, Remote},
};

/// The maximum number of concurrent logins.
const MAX_CONCURRENT_LOGINS: usize = 8;

pub(crate) struct OverSsh {
    ssh: Ssh,
    binaries: Binaries,
    started: Instant,
    /// The logins, by SSH destination.
    logins: RefCell<BTreeMap<String, Arc<Mutex<Login>>>>,
}

impl OverSsh {
    pub(crate) fn new(binaries: Binaries) -> io::Result<Self> {
        Ok(Self { ssh: Ssh::new()?, binaries, started: Instant::now(), logins: RefCell::default() })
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

impl Agent for OverSsh {
    async fn send<C: Call<Protocol = Request>>(
        &self,
        machine: &InspectedHost,
        call: C,
        payload: &[u8],
    ) -> Result<C::Response> {
        self.login(&machine.ssh).await?.connection.request_with_payload(call, payload).await
    }
}

impl Remote for OverSsh {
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

    fn binaries(&self, machine: &InspectedHost) -> Result<&Release> {
        self.binaries.for_machine(&machine.facts.machine)
    }

    fn check_backup(&self, file: &Path) -> Result<BackupSummary> {
        backup_status::check(file)
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn elapsed_s(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}
