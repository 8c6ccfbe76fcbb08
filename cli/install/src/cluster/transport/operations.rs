//! Translates each [`Operation`] of `cli cluster` into requests to the agent on a host, and prints the
//! results.

use anyhow::{Context as _, Result};
use cli_common::hosts::Host;
use cli_protocol::cluster::{
    files, requests,
    settings::Settings,
    wire::{OptionalLine, PartialFailures, STEP_TIMEOUT, Service, VerifiedFeatures},
};
use cli_ssh::{binaries::Release, connection::Connection, screen::Screen};

use super::probes;
use crate::cluster::{planning::inspected::InspectedHost, remote::Operation};

/// Carries out operations on one host.
pub(crate) struct Executor<'a> {
    pub(crate) host: &'a Host,
    pub(crate) machine: &'a InspectedHost,
    pub(crate) binaries: &'a Release,
    pub(crate) screen: &'a Screen,
}

impl Executor<'_> {
    pub(crate) async fn apply(&self, connection: &mut Connection, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::OpenPorts(firewall, openings) => connection
                .request(requests::OpenPorts { firewall, openings: openings.to_vec() })
                .await
                .context("its ports were not opened"),
            Operation::ClosePorts => {
                self.report(&connection.request(requests::ClosePorts).await?);
                Ok(())
            }
            Operation::RemoveRules(rules) => {
                self.report(&connection.request(requests::RemoveRules { rules: rules.to_vec() }).await?);
                Ok(())
            }
            Operation::Install => self.install(connection).await,
            Operation::Write { path, mode, contents } => {
                connection.write(path, mode, contents.as_bytes()).await
            }
            Operation::Delete { path } => {
                connection.request(requests::Delete { path: path.to_owned() }).await
            }
            Operation::StartStore => {
                connection.request(requests::Restart { service: Service::Store, limit_s: None }).await
            }
            Operation::Restart(service) => {
                connection.request(requests::Restart { service, limit_s: Some(STEP_TIMEOUT.as_secs()) }).await
            }
            Operation::StopOverlayd => connection.request(requests::StopOverlayd).await,
            Operation::VerifyTunnel => {
                probes::verify_tunnel(connection, self.host, &self.machine.facts).await
            }
            Operation::Docker(work) => {
                if work.restart {
                    self.screen.progress(&format!("{}: restarting Docker", self.host.name));
                }
                if work.configure || work.restart {
                    let settings = work.settings.map(Settings::render);
                    self.report(
                        &connection
                            .request(requests::ConfigureDocker { restart: work.restart, settings })
                            .await?,
                    );
                }
                if work.restart {
                    self.screen.step(&format!("{}: Docker uses the subnet", self.host.name));
                }
                Ok(())
            }
            Operation::StartDns(work) => {
                let services = work.start.iter().map(ToString::to_string).collect();
                let VerifiedFeatures(working) = connection.request(requests::StartNames { services }).await?;
                if !working.is_empty() {
                    self.screen.step(&format!("{}: {working}", self.host.name));
                }
                Ok(())
            }
            Operation::DrainDns => connection.request(requests::WithdrawNames).await,
            Operation::StartBackups => {
                if let OptionalLine(Some(why)) = connection.request(requests::StartBackups).await? {
                    self.screen.step(&format!(
                        "{}: the backup has failed, and is tried again every hour: {why}",
                        self.host.name
                    ));
                }
                Ok(())
            }
            Operation::DisableStore => connection.request(requests::DisableMember).await,
            Operation::MoveDataAside => {
                if let OptionalLine(Some(aside)) = connection.request(requests::MoveDataAside).await? {
                    self.screen.step(&format!(
                        "{}: the old member is stopped, and its data is in {aside}",
                        self.host.name
                    ));
                }
                Ok(())
            }
            Operation::StageBackup { file, token, bump } => {
                let _progress = weft_common::progress::Progress::start("sending and unpacking the backup");
                connection.copy(files::RESTORE, 0o600, file).await?;
                let name = self.host.name.clone();
                let url = files::peer_url(self.host.reached_at());
                connection.request(requests::StageBackup { name, url, token: token.to_owned(), bump }).await
            }
            Operation::UseBackup => connection.request(requests::UseBackup).await,
            Operation::DeleteSecrets => {
                self.report(&connection.request(requests::DeleteSecrets).await?);
                Ok(())
            }
            Operation::Purge => {
                self.report(&connection.request(requests::Purge).await?);
                Ok(())
            }
            Operation::TearDown => {
                self.report(&connection.request(requests::TearDown).await?);
                Ok(())
            }
        }
    }

    fn report(&self, PartialFailures(lines): &PartialFailures) {
        for line in lines {
            self.screen.fail(&format!("{}: {line}", self.host.name));
        }
    }

    /// Uploads the binaries that differ and the packaged files. `cli` is skipped, because the running agent
    /// installs itself.
    async fn install(&self, connection: &mut Connection) -> Result<()> {
        let systemd = self.machine.facts.systemd.unwrap_or_default();
        let [others @ .., _] = files::BINARIES;
        let Release { paths, sums, .. } = self.binaries;
        // overlayd comes first, because it reports its replaced binary if the upgrade is interrupted.
        for (path, (from, sum)) in others.into_iter().zip(paths.iter().zip(sums)).rev() {
            if !self.machine.facts.weft.sums.contains(sum) {
                connection.copy(path, 0o755, from).await?;
            }
        }
        for (path, contents) in files::package_files(systemd) {
            connection.write(path, 0o644, contents.as_bytes()).await?;
        }
        connection.request(requests::CompleteInstallation { systemd, sums: sums.to_vec() }).await
    }
}
