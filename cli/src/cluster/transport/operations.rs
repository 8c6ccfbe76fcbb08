//! How a host carries out each [`Operation`].

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result};

use super::{connection::Connection, probes, programs::Release};
use crate::{
    cluster::{
        planning::{inspected::InspectedHost, names, ports},
        protocol::{
            files,
            wire::{Missing, Request, Working},
        },
        remote::{Operation, Service},
        screen::Screen,
    },
    common::output::last_line,
    hosts::Host,
    on_host::network::settings::Settings,
};

/// The timeout for one step on a host. It allows for an installation on a slow disk.
pub(crate) const STEP: Duration = Duration::from_secs(120);

/// Stops the member, renames its data directory, and prints the new name. The unit creates the directory again.
const PUT_DATA_ASIDE: &str = "set -e
    systemctl stop store 2>/dev/null || ! systemctl is-active --quiet store
    path=/var/lib/weft/store
    aside=$path.$(date +%Y%m%d-%H%M%S)
    [ -z \"$(ls -A $path 2>/dev/null)\" ] || { mv -T $path $aside; echo $aside; }";

/// The timeout for restoring a backup.
const RESTORE: Duration = Duration::from_secs(1800);
/// Where the backup is kept while it is restored.
const BACKUP: &str = "/var/lib/weft/restore.db";
/// Where the restored data is kept until it is used.
const STAGED: &str = "/var/lib/weft/restored";

/// Renames all of Weft's files on a host that has left the cluster.
const PUT_ALL_ASIDE: &str = "set -e
    systemctl stop overlayd-filter overlayd-names 2>/dev/null || true
    rm -rf /run/flannel
    now=$(date +%Y%m%d-%H%M%S)
    # Move /etc/weft last: it identifies the cluster.
    for path in /etc/cni/net.d/10-weft.conflist /etc/profile.d/weft-cli.sh /var/lib/weft /etc/weft; do
        [ ! -e $path ] || mv $path $path.$now
    done
    # It is still there if containers mount it.
    [ ! -f /etc/weft.$now/resolv.conf ] || { mkdir -m 755 /etc/weft; mv /etc/weft.$now/resolv.conf /etc/weft; }
    systemd-tmpfiles --create weft.conf";

/// The host on which operations are carried out.
pub(crate) struct Executor<'a> {
    pub(crate) host: &'a Host,
    pub(crate) machine: &'a InspectedHost,
    pub(crate) programs: &'a Release,
    pub(crate) screen: &'a Screen,
}

impl Executor<'_> {
    pub(crate) async fn apply(&self, to: &mut Connection, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::OpenPorts(firewall, networks) => {
                let openings = ports::openings(ports::of(self.host), networks);
                to.ask(Request::OpenPorts { firewall, openings }).await.context("its ports were not opened")
            }
            Operation::ClosePorts => {
                self.report(&to.ask(Request::ClosePorts).await?);
                Ok(())
            }
            Operation::Install => self.install(to).await,
            Operation::Write { path, mode, contents } => to.write(path, mode, contents.as_bytes()).await,
            Operation::Delete { path } => to.shell(&format!("rm -f {path}"), STEP).await.map(drop),
            Operation::StartStore => {
                let script = "systemctl enable --quiet store; systemctl restart --no-block store";
                to.shell(script, STEP).await.map(drop)
            }
            Operation::Restart(service) => self.restart(to, service).await,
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
            Operation::DisableStore => to.shell("systemctl disable --quiet store", STEP).await.map(drop),
            Operation::PutDataAside => self.put_data_aside(to).await,
            Operation::StageBackup { file, token, bump } => self.stage_backup(to, file, token, bump).await,
            Operation::UseBackup => {
                // This fails if there is any data.
                to.shell(&format!("mv -T {STAGED} {} && sync", files::DATA), STEP).await.map(drop)
            }
            Operation::PutAllAside => {
                to.shell("systemctl disable --now overlayd store", STEP).await?;
                to.ask::<()>(Request::ClearNetwork).await?;
                self.report(&to.ask(Request::ReleaseDocker).await?);
                to.shell(PUT_ALL_ASIDE, STEP).await.map(drop)
            }
        }
    }

    fn report(&self, Missing(lines): &Missing) {
        for line in lines {
            self.screen.fail(&format!("{}: {line}", self.host.name));
        }
    }

    async fn install(&self, to: &mut Connection) -> Result<()> {
        let systemd = self.machine.facts.systemd.unwrap_or_default();
        let [others @ .., cli] = files::PROGRAMS;
        let Release { paths, sums, .. } = self.programs;
        for (path, (from, sum)) in others.into_iter().zip(paths.iter().zip(sums)) {
            if !self.machine.facts.weft.sums.contains(sum) {
                to.copy(path, 0o755, from).await?;
            }
        }
        for (path, contents) in files::of_package(systemd) {
            to.write(path, 0o644, contents.as_bytes()).await?;
        }
        to.shell(files::complete_installation(systemd), STEP).await?;
        to.ask::<()>(Request::InstallCli { path: cli.into() }).await?;
        for (path, sum) in files::PROGRAMS.iter().zip(sums) {
            let script = format!(
                "[ \"$(sha256sum <{path} | cut -c 1-64)\" = {sum} ] || {{ echo {path} differs from the program that was sent; exit 1; }}"
            );
            to.shell(&script, STEP).await?;
        }
        // These services run `cli`, and restarting them does not affect containers.
        to.shell(&format!("systemctl try-restart {}", names::SERVICES.join(" ")), STEP).await.map(drop)
    }

    async fn put_data_aside(&self, to: &mut Connection) -> Result<()> {
        let aside = to.shell(PUT_DATA_ASIDE, STEP).await?;
        if !aside.is_empty() {
            let (name, aside) = (&self.host.name, last_line(&aside));
            self.screen.step(&format!("{name}: the old member is stopped, and its data is in {aside}"));
        }
        Ok(())
    }

    async fn stage_backup(&self, to: &mut Connection, file: &Path, token: &str, bump: i64) -> Result<()> {
        let (name, url) = (&self.host.name, files::peer_url(self.host.reached_at()));
        to.copy(BACKUP, 0o600, file).await?;
        let script = format!(
            "set -e
            trap 'rm -f {BACKUP}' EXIT
            rm -rf {STAGED}
            install -d -m 0700 -o weft-store -g \"$(id -g weft-store)\" {STAGED}
            /usr/bin/store restore {BACKUP} --data-dir={STAGED} --name={name} --initial-advertise-peer-urls={url} \
            --initial-cluster={name}={url} --initial-cluster-token={token} --bump-revision={bump} --mark-compacted"
        );
        to.shell(&script, RESTORE).await.map(drop)
    }

    async fn restart(&self, to: &mut Connection, service: Service) -> Result<()> {
        let name = service.name();
        let script = format!(
            "systemctl enable --quiet {name}; timeout {} systemctl restart {name} || {{ {}; exit 1; }}",
            STEP.as_secs(),
            files::last_log_line(name)
        );
        to.shell(&script, 2 * STEP).await.with_context(|| format!("{name} does not start"))?;
        Ok(())
    }
}
