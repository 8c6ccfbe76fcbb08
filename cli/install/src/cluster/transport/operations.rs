//! Translates each [`Operation`] of `cli cluster` into requests to the agent on a host, and prints the
//! results.

use anyhow::{Context as _, Result};
use cli_common::hosts::Host;

use super::{connection::Connection, probes, programs::Release};
use crate::cluster::{
    planning::inspected::InspectedHost,
    protocol::{
        files,
        settings::Settings,
        wire::{Missing, Request, STEP, Said, Service, Working},
    },
    remote::Operation,
    screen::Screen,
};

/// Carries out operations on one host.
pub(crate) struct Executor<'a> {
    pub(crate) host: &'a Host,
    pub(crate) machine: &'a InspectedHost,
    pub(crate) programs: &'a Release,
    pub(crate) screen: &'a Screen,
}

impl Executor<'_> {
    pub(crate) async fn apply(&self, to: &mut Connection, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::OpenPorts(firewall, openings) => to
                .ask(Request::OpenPorts { firewall, openings: openings.to_vec() })
                .await
                .context("its ports were not opened"),
            Operation::ClosePorts => {
                self.report(&to.ask(Request::ClosePorts).await?);
                Ok(())
            }
            Operation::Install => self.install(to).await,
            Operation::Write { path, mode, contents } => to.write(path, mode, contents.as_bytes()).await,
            Operation::Delete { path } => to.ask(Request::Delete { path: path.to_owned() }).await,
            Operation::StartStore => {
                to.ask(Request::Restart { service: Service::Store, limit_s: None }).await
            }
            Operation::Restart(service) => {
                to.ask(Request::Restart { service, limit_s: Some(STEP.as_secs()) }).await
            }
            Operation::VerifyTunnel => probes::verify_tunnel(to, self.host, &self.machine.facts).await,
            Operation::Docker(work) => {
                if work.restart {
                    self.screen.wait(&format!("{}: restarting Docker", self.host.name));
                }
                if work.configure || work.restart {
                    let settings = work.settings.map(Settings::render);
                    self.report(&to.ask(Request::ConfigureDocker { restart: work.restart, settings }).await?);
                }
                if work.restart {
                    self.screen.step(&format!("{}: Docker uses the subnet", self.host.name));
                }
                Ok(())
            }
            Operation::Names(work) => {
                let services = work.start.iter().map(ToString::to_string).collect();
                let Working(working) = to.ask(Request::StartNames { services }).await?;
                if !working.is_empty() {
                    self.screen.step(&format!("{}: {working}", self.host.name));
                }
                Ok(())
            }
            Operation::WithdrawNames => to.ask(Request::WithdrawNames).await,
            Operation::StartBackups => {
                if let Said(Some(why)) = to.ask(Request::StartBackups).await? {
                    self.screen.step(&format!(
                        "{}: the backup has failed, and is tried again every hour: {why}",
                        self.host.name
                    ));
                }
                Ok(())
            }
            Operation::DisableStore => to.ask(Request::DisableMember).await,
            Operation::PutDataAside => {
                if let Said(Some(aside)) = to.ask(Request::PutDataAside).await? {
                    self.screen.step(&format!(
                        "{}: the old member is stopped, and its data is in {aside}",
                        self.host.name
                    ));
                }
                Ok(())
            }
            Operation::StageBackup { file, token, bump } => {
                let _progress = weft_common::progress::Progress::start("sending and unpacking the backup");
                to.copy(files::RESTORE, 0o600, file).await?;
                let (name, url) = (self.host.name.clone(), files::peer_url(self.host.reached_at()));
                to.ask(Request::StageBackup { name, url, token: token.to_owned(), bump }).await
            }
            Operation::UseBackup => to.ask(Request::UseBackup).await,
            Operation::PutAllAside => {
                self.report(&to.ask(Request::PutAllAside).await?);
                Ok(())
            }
        }
    }

    fn report(&self, Missing(lines): &Missing) {
        for line in lines {
            self.screen.fail(&format!("{}: {line}", self.host.name));
        }
    }

    /// Uploads the binaries that differ and the packaged files. `cli` is skipped, because the running agent
    /// installs itself.
    async fn install(&self, to: &mut Connection) -> Result<()> {
        let systemd = self.machine.facts.systemd.unwrap_or_default();
        let [others @ .., _] = files::PROGRAMS;
        let Release { paths, sums, .. } = self.programs;
        for (path, (from, sum)) in others.into_iter().zip(paths.iter().zip(sums)) {
            if !self.machine.facts.weft.sums.contains(sum) {
                to.copy(path, 0o755, from).await?;
            }
        }
        for (path, contents) in files::of_package(systemd) {
            to.write(path, 0o644, contents.as_bytes()).await?;
        }
        to.ask(Request::CompleteInstallation { systemd, sums: sums.to_vec() }).await
    }
}
