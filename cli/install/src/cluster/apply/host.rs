//! The operations on one host of which the steps consist. Each is idempotent.

use anyhow::{Context as _, Result, ensure};
use cli_common::hosts::{self, Host};
use cli_protocol::{
    Call,
    cluster::{
        files,
        requests::{self, Request},
        settings::Settings,
        wire::{AllowRule, OptionalLine, STEP_TIMEOUT, Service, VerifiedFeatures},
    },
};

use crate::cluster::{
    planning::{
        adoption::record,
        discovery::Discovery,
        docker,
        inspected::InspectedHost,
        step::{OverlaySettings, RuntimeSetup},
        target::Target,
        tunnel,
    },
    probes,
    remote::{Agent, Remote},
    session::Session,
};

impl Target {
    pub(crate) async fn request<C: Call<Protocol = Request>>(
        &self,
        agent: &impl Agent,
        call: C,
    ) -> Result<C::Response> {
        agent.request(&self.machine, call).await
    }

    /// Inspects the host again, and returns its current state.
    pub(crate) async fn inspect_again(&self, remote: &impl Remote) -> Result<InspectedHost> {
        let inspected = remote.inspect(std::slice::from_ref(&self.machine.ssh)).await.pop();
        inspected.context("it was not inspected")?
    }

    /// Writes a file on the host, unless it already has these contents.
    pub(crate) async fn write(
        &mut self,
        agent: &impl Agent,
        path: &str,
        mode: u32,
        contents: &str,
    ) -> Result<()> {
        if self.machine.file(path) != Some(contents) {
            agent.write(&self.machine, path, mode, contents.as_bytes()).await?;
            self.machine.facts.weft.files.insert(path.to_owned(), contents.to_owned());
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, agent: &impl Agent, path: &str) -> Result<()> {
        self.request(agent, requests::Delete { path: path.to_owned() }).await
    }

    /// Writes the files of [`settings`].
    pub(crate) async fn write_settings(
        &mut self,
        agent: &impl Agent,
        all_hosts: &[Host],
        changes: &OverlaySettings,
    ) -> Result<()> {
        for (path, mode, contents) in settings(self, all_hosts, changes) {
            self.write(agent, path, mode, &contents).await?;
        }
        Ok(())
    }

    pub(crate) async fn install(&self, remote: &impl Remote) -> Result<()> {
        remote.install(&self.machine, remote.binaries(&self.machine)?).await
    }

    /// Adds rules to the host's firewall, if it has one.
    pub(crate) async fn open_ports(&self, agent: &impl Agent, rules: &[AllowRule]) -> Result<()> {
        let Some(firewall) = self.machine.facts.firewall else { return Ok(()) };
        let request = requests::OpenPorts { firewall, openings: rules.to_vec() };
        self.request(agent, request).await.context("its ports were not opened")
    }

    /// Starts the store member without waiting for it, because it may need other members for a quorum.
    pub(crate) async fn start_store(&self, agent: &impl Agent) -> Result<()> {
        self.request(agent, requests::Restart { service: Service::Store, limit_s: None }).await
    }

    /// Restarts a service, and waits until the store serves or the host has a subnet.
    pub(crate) async fn restart(&self, agent: &impl Agent, service: Service) -> Result<()> {
        self.request(agent, requests::Restart { service, limit_s: Some(STEP_TIMEOUT.as_secs()) }).await
    }

    /// Restarts overlayd, and verifies that it uses the host's address.
    pub(super) async fn restart_overlayd(&self, remote: &impl Remote) -> Result<()> {
        self.restart(remote, Service::Overlayd).await?;
        probes::verify_tunnel(remote, self).await
    }

    /// Turns the daily backups on, and saves one if it is due.
    pub(crate) async fn start_backups<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        if let OptionalLine(Some(why)) = self.request(session.remote, requests::StartBackups).await? {
            let name = &self.host.name;
            session
                .screen
                .step(&format!("{name}: the backup has failed, and is tried again every hour: {why}"));
        }
        Ok(())
    }

    /// Stops the member, and renames its data directory.
    pub(crate) async fn move_data_aside<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        if let OptionalLine(Some(aside)) = self.request(session.remote, requests::MoveDataAside).await? {
            let name = &self.host.name;
            session.screen.step(&format!("{name}: the old member is stopped, and its data is in {aside}"));
        }
        Ok(())
    }

    /// Configures Docker for the host's subnet, and restarts it if `work` requires that.
    pub(super) async fn configure_docker<R: Remote>(
        &self,
        session: &Session<'_, R>,
        work: &docker::Work,
    ) -> Result<()> {
        let name = &self.host.name;
        if work.restart {
            session.screen.progress(&format!("{name}: restarting Docker"));
        }
        if work.configure || work.restart {
            let settings = work.settings.map(Settings::render);
            let request = requests::ConfigureDocker { restart: work.restart, settings };
            session.report(&self.host, &self.request(session.remote, request).await?);
        }
        if work.restart {
            session.screen.step(&format!("{name}: Docker uses the subnet"));
        }
        Ok(())
    }

    /// Configures Docker, starts the services for DNS and for the network `weft`, and verifies both.
    pub(super) async fn configure_runtimes<R: Remote>(
        &self,
        session: &Session<'_, R>,
        RuntimeSetup { docker, dns }: &RuntimeSetup,
    ) -> Result<()> {
        self.configure_docker(session, docker).await?;
        if dns.is_pending() || docker.restart && self.machine.network_settings().is_some() {
            let request =
                requests::StartNames { services: dns.start.iter().map(ToString::to_string).collect() };
            let VerifiedFeatures(working) = self.request(session.remote, request).await?;
            if !working.is_empty() {
                session.screen.step(&format!("{}: {working}", self.host.name));
            }
        }
        Ok(())
    }

    /// Stops the cluster's services on the host, moves its files aside, and verifies both.
    pub(super) async fn take_down<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        session.report(&self.host, &self.request(session.remote, requests::TearDown).await?);
        let machine = self.inspect_again(session.remote).await?;
        for service in ["store", "overlayd"] {
            ensure!(!machine.runs(service), "{service} is still running");
        }
        ensure!(!machine.has_data() && machine.file(files::HOSTS).is_none(), "its files are still in place");
        Ok(())
    }

    /// Closes the host's firewall ports and calls [`Self::take_down`], for a host that does not rejoin
    /// immediately. The ports are closed first, because no command would find the host after its files have
    /// been moved.
    pub(crate) async fn leave<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        session.report(&self.host, &self.request(session.remote, requests::ClosePorts).await?);
        self.take_down(session).await
    }

    /// Calls [`Self::leave`] for a host that is removed, and so must not keep any secret of the cluster.
    pub(super) async fn leave_for_good<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        session.report(&self.host, &self.request(session.remote, requests::DeleteSecrets).await?);
        if let Some(path) = &record::ca_key(&self.machine) {
            self.delete(session.remote, path).await?;
        }
        self.leave(session).await
    }
}

/// Returns the path, mode and contents of a host's settings files for overlayd and `cli`, and of its copy of
/// the host list. The operator's own settings in these files are preserved.
pub(crate) fn settings(
    Target { host, machine, .. }: &Target,
    all_hosts: &[Host],
    changes: &OverlaySettings,
) -> Vec<(&'static str, u32, String)> {
    let overlayd =
        machine.file(files::OVERLAYD_ENV).unwrap_or(include_str!("../../../../../packaging/overlayd.env"));
    let mut variables = vec![(files::ENDPOINTS, files::endpoints(all_hosts))];
    variables.extend(tunnel::settings(host, &machine.facts));
    variables.extend(changes.prefix.clone().map(|prefix| (files::PREFIX, prefix)));
    variables.extend(changes.dns.clone());
    variables.extend(machine.cni_setting());
    variables.extend(changes.discovery.as_ref().map(Discovery::variable));
    variables.extend(changes.metrics.iter().cloned());
    if files::variable(overlayd, files::RESERVE_SUBNET).is_none() {
        variables.push((files::RESERVE_SUBNET, true.to_string()));
    }

    let mut all_files = vec![(files::OVERLAYD_ENV, 0o640, files::with_variables(overlayd, "", &variables))];
    if host.is_store {
        let cli =
            machine.file(files::CLI_ENV).unwrap_or(include_str!("../../../../../packaging/weft-cli.sh"));
        let cli = files::with_variables(cli, "export ", &files::cli_settings(files::endpoints(all_hosts)));
        all_files.push((files::CLI_ENV, 0o644, cli));
    }
    all_files.push((files::HOSTS, 0o644, hosts::print(all_hosts)));
    all_files
}
