//! What is done on a single host.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{
    authority::Authority,
    checks::Seen,
    connection::Connection,
    docker, files,
    hosts::{self, Host},
    plan::Work,
    programs::Release,
    tunnel,
    wire::{Facts, Request},
};

/// What a single step on a host may take. Installing waits for slow disks.
pub(super) const STEP: Duration = Duration::from_secs(120);
/// What the store may take until all its members are healthy, and overlayd until it has a subnet.
pub(super) const START: Duration = Duration::from_secs(60);

/// A host that is worked on.
pub(super) struct Site {
    pub(super) host: Host,
    pub(super) seen: Seen,
    pub(super) work: Work,
    pub(super) connection: Connection,
}

/// Takes a host out of its cluster.
pub(super) async fn take_leave(host: &mut Connection) -> Result<()> {
    host.shell("systemctl disable --now overlayd store", STEP).await?;
    host.ask::<()>(Request::ClearNetwork).await?;
    docker::release(host).await?;
    host.shell(files::TAKE_LEAVE, STEP).await.map(drop)
}

impl Site {
    /// Installs the programs, and what belongs to them.
    pub(super) async fn install(&mut self, programs: &Release) -> Result<()> {
        let systemd = self.seen.facts.systemd.unwrap_or_default();
        let to = &mut self.connection;
        let [others @ .., cli] = files::PROGRAMS;
        let present = &self.seen.facts.weft.sums;
        for (path, (from, sum)) in others.into_iter().zip(programs.paths.iter().zip(&programs.sums)) {
            if !present.contains(sum) {
                to.copy(path, 0o755, from).await?;
            }
        }
        for (path, contents) in files::of_package(systemd) {
            to.write(path, 0o644, contents.as_bytes()).await?;
        }
        to.shell(files::complete_installation(systemd), STEP).await?;
        to.ask(Request::InstallCli { path: cli.into() }).await
    }

    /// Has the certificates signed that the host lacks. `revoked` is for one that has no list yet.
    pub(super) async fn certify(&mut self, authority: &Authority, revoked: &str) -> Result<()> {
        let to = &mut self.connection;
        // First of all, so that the next command knows whose work it finds. A host that is not finished does not say yet who is in the cluster.
        if !self.seen.facts.weft.files.contains_key(files::HOSTS) {
            to.write(files::HOSTS, 0o644, hosts::print(&[]).as_bytes()).await?;
        }
        for &name in &self.work.certificates {
            let [certificate, key] = files::certificate(name);
            let request = to.key(&key).await?;
            let signed = authority.sign(name, &self.host, &request)?;
            to.write(&certificate, 0o644, signed.as_bytes()).await?;
        }
        if !self.seen.facts.weft.files.contains_key(files::CRL) {
            to.write(files::CRL, 0o644, revoked.as_bytes()).await?;
        }
        // Last, because a host without it gets all certificates anew.
        to.write(files::CA, 0o644, authority.pem.as_bytes()).await
    }

    /// Writes where the store is, which hosts there are, and which certificates are revoked.
    pub(super) async fn settle(&mut self, all: &[Host], revoked: &str) -> Result<()> {
        let present = |path: &str, example: &str| {
            self.seen.facts.weft.files.get(path).map_or(example, String::as_str).to_owned()
        };
        let overlayd = present(files::OVERLAYD_ENV, include_str!("../../../packaging/overlayd.env"));
        let mut settings = vec![("FLANNELD_ETCD_ENDPOINTS", files::endpoints(all))];
        settings.extend(tunnel::settings(&self.host, &self.seen.facts));
        let [name, file] = files::CNI_CONF;
        let Facts { docker, has_other_runtime, .. } = &self.seen.facts;
        if docker.is_none() && *has_other_runtime && files::variable(&overlayd, name).is_none() {
            settings.push((name, file.to_owned()));
        }
        let overlayd = files::with_variables(&overlayd, "", &settings);
        let cli = present(files::CLI_ENV, include_str!("../../../packaging/weft-cli.sh"));
        let cli = files::with_variables(&cli, "export ", &files::cli_settings(all));
        let to = &mut self.connection;
        to.write(files::OVERLAYD_ENV, 0o640, overlayd.as_bytes()).await?;
        if self.host.is_store {
            to.write(files::CLI_ENV, 0o644, cli.as_bytes()).await?;
        }
        if !revoked.is_empty() {
            to.write(files::CRL, 0o644, revoked.as_bytes()).await?;
        }
        to.write(files::HOSTS, 0o644, hosts::print(all).as_bytes()).await
    }

    /// Starts a member that has no data yet.
    pub(super) async fn start_member(&mut self, cluster: &str, is_new: bool) -> Result<()> {
        let present = self.seen.facts.weft.files.get(files::STORE_ENV).map(String::as_str);
        let present = present.unwrap_or(include_str!("../../../packaging/store.env"));
        let settings =
            files::with_variables(present, "", &files::store_settings(&self.host, cluster, is_new));
        self.connection.write(files::STORE_ENV, 0o640, settings.as_bytes()).await?;
        self.connection
            .shell("systemctl enable --quiet store; systemctl restart --no-block store", STEP)
            .await?;
        self.seen.facts.weft.has_data = true;
        Ok(())
    }

    /// Starts a service anew if it belongs on the host, and waits until it works: the store serves, or the host has a subnet.
    pub(super) async fn restart(&mut self, service: &str) -> Result<()> {
        if self.host.is_store || service != "store" {
            let script = format!(
                "systemctl enable --quiet {service}; timeout {} systemctl restart {service} || {{ {}; exit 1; }}",
                STEP.as_secs(),
                files::last_words(service)
            );
            let done = self.connection.shell(&script, START + STEP).await;
            done.with_context(|| format!("{service} does not start"))?;
        }
        Ok(())
    }
}
