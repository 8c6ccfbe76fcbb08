//! The steps that make a cluster. Each can be done again, and does nothing where it is done.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use overlay::types::Subnet;

use super::{
    authority::Authority,
    checks::Finding,
    files,
    hosts::Host,
    look::Look,
    plan::{Work, newest_crl},
    ports,
    programs::Programs,
    screen::Screen,
    site::{STEP, Site, take_leave},
};
use crate::{exit::Exit, output::with_causes};

/// The hosts that were looked at, without any work for them.
pub(super) fn sites(look: Look) -> (Vec<Host>, Vec<Site>) {
    let site = |(host, seen, connection)| Site { host, seen, work: Work::default(), connection };
    (look.hosts, look.reached.into_iter().map(site).collect())
}

/// All that the steps know.
pub(super) struct Cluster<'a> {
    pub(super) screen: &'a Screen,
    /// Every host, reached or not.
    pub(super) hosts: &'a [Host],
    pub(super) sites: Vec<Site>,
    pub(super) network: Subnet,
    /// The IPv6 addresses that containers are to have as well.
    pub(super) ipv6: Option<Subnet>,
    /// The longest packet between hosts, if their interfaces take longer ones.
    pub(super) path_mtu: Option<u16>,
    /// Whether a new network is to encrypt packets.
    pub(super) encrypt: bool,
    /// The hosts on which a step has failed.
    pub(super) unfinished: BTreeSet<String>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(screen: &'a Screen, hosts: &'a [Host], sites: Vec<Site>) -> Self {
        Self {
            screen,
            hosts,
            sites,
            network: Subnet::ANY,
            ipv6: None,
            path_mtu: None,
            encrypt: false,
            unfinished: BTreeSet::new(),
        }
    }
}

fn on_hosts(count: usize) -> String {
    if count == 1 { "1 host".to_owned() } else { format!("{count} hosts") }
}

impl Cluster<'_> {
    /// Does something on all hosts that have such work, at once. One that fails is told, and left out from then on. Returns how many did it.
    ///
    /// # Errors
    /// No host is left.
    pub(super) async fn each(
        &mut self,
        has_work: impl Fn(&Site) -> bool,
        step: impl AsyncFn(&mut Site) -> Result<()>,
    ) -> Result<usize> {
        let done = join_all(
            self.sites
                .iter_mut()
                .map(async |site| if has_work(site) { step(site).await.map(|()| true) } else { Ok(false) }),
        );
        let mut done = done.await.into_iter();
        let mut count = 0;
        let (screen, unfinished) = (self.screen, &mut self.unfinished);
        self.sites.retain(|site| match done.next() {
            Some(Err(error)) => {
                screen.step(&format!("{}: {}", site.host.name, with_causes(&error)));
                unfinished.insert(site.host.name.clone());
                false
            }
            worked => {
                count += usize::from(matches!(worked, Some(Ok(true))));
                true
            }
        });
        ensure!(
            !self.sites.is_empty(),
            "every host has failed. Run the same command again when this is fixed"
        );
        Ok(count)
    }

    /// Opens ports in the hosts' firewalls, and tests them again. Returns what that finds.
    pub(super) async fn open_ports(&mut self) -> Result<Vec<Finding>> {
        let networks: Vec<Subnet> = [self.network].into_iter().chain(self.ipv6).collect();
        let open = async |site: &mut Site| {
            let Some(firewall) = site.work.open else { return Ok(()) };
            let command = ports::opening(firewall, ports::of(&site.host), &networks);
            site.connection.shell(&command, STEP).await.map(drop).context("its ports were not opened")
        };
        let count = self.each(|site| site.work.open.is_some(), open).await?;
        if count == 0 {
            return Ok(Vec::new());
        }
        self.screen.step(&format!("ports are opened on {}", on_hosts(count)));
        let sites = self.sites.iter_mut().map(|site| (&site.host, &site.seen, &mut site.connection));
        let sent = ports::test(sites.collect()).await?;
        let known = std::mem::replace(&mut self.path_mtu, ports::path_mtu(&sent));
        let seen: Vec<_> = self.sites.iter().map(|site| (&site.host, &site.seen)).collect();
        let mut found = ports::findings(&seen, &sent);
        // The same length was told before.
        found.retain(|finding| finding.is_problem || known != self.path_mtu);
        Ok(found)
    }

    /// Installs the programs where they are missing.
    pub(super) async fn install(&mut self, programs: &Programs) -> Result<()> {
        self.each(|site| site.work.tidy, async |site| take_leave(&mut site.connection).await).await?;
        if self.sites.iter().any(|site| site.work.install) {
            self.screen.wait("copying the programs");
        }
        let count = self.each(
            |site| site.work.install,
            async |site| site.install(programs.for_machine(&site.seen.facts.machine)?).await,
        );
        let count = count.await?;
        if count > 0 {
            self.screen.step(&format!("the programs are on {}", on_hosts(count)));
        }
        Ok(())
    }

    /// Gives the hosts the certificates that they lack, for keys that they make themselves.
    pub(super) async fn certify(&mut self, authority: &Authority) -> Result<()> {
        let list = authority.revoke(None, None)?;
        let lacks = |site: &Site| !site.work.certificates.is_empty();
        self.each(lacks, async |site| site.certify(authority, &list).await).await.map(drop)
    }

    /// Lets every host trust these CAs, and refuse what is revoked.
    pub(super) async fn trust(&mut self, authorities: &str, revoked: &str) -> Result<()> {
        let write = async |site: &mut Site| {
            site.connection.write(files::CRL, 0o644, revoked.as_bytes()).await?;
            site.connection.write(files::CA, 0o644, authorities.as_bytes()).await
        };
        self.each(|_| true, write).await.map(drop)
    }

    /// Writes where the store is, and which hosts there are.
    pub(super) async fn settle(&mut self) -> Result<()> {
        let all = self.hosts;
        let revoked = newest_crl(self.sites.iter().map(|site| &site.seen)).to_owned();
        let is_old = |site: &Site| site.work.settings || site.work.list;
        self.each(is_old, async |site| site.settle(all, &revoked).await).await.map(drop)
    }

    /// Installs other programs on these hosts, in their order, and waits until each works again. All members of the store come before the
    /// first overlayd.
    pub(super) async fn upgrade(&mut self, programs: &Programs, order: &[String]) -> Result<()> {
        for service in ["store", "overlayd"] {
            for name in order {
                self.screen.wait(&format!("{name}: {service}"));
                let restart = async |site: &mut Site| {
                    if site.work.install {
                        site.install(programs.for_machine(&site.seen.facts.machine)?).await?;
                        site.work.install = false;
                    }
                    site.restart(service).await
                };
                self.each(|site| site.host.name == *name, restart).await?;
                if service == "store"
                    && self.sites.iter().any(|site| site.host.is_store && site.host.name == *name)
                {
                    let healthy = self.wait_for_store().await?;
                    self.screen.step(&format!("{name}: new programs. {healthy}"));
                }
                // Another one must not be stopped as long as this one is missing.
                ensure!(
                    self.unfinished.is_empty(),
                    "the other hosts are left as they are. Run the same command again when {name} is fixed"
                );
            }
        }
        self.screen.step(&format!("the new programs run on {}", on_hosts(order.len())));
        Ok(())
    }

    /// The network's configuration, or nothing if there is none yet.
    pub(super) async fn network_config(&mut self) -> Result<String> {
        let present = self.cli(&["kv", "get", "--print-value-only", files::CONFIG_KEY]).await?;
        if !present.trim().is_empty() {
            return Ok(present);
        }
        // Somebody may have written it with the older API.
        Ok(self.run_cli(&["get", files::CONFIG_KEY]).await?.stdout)
    }

    /// Writes the network's configuration, unless there is one.
    pub(super) async fn configure_network(&mut self) -> Result<()> {
        if !self.network_config().await?.trim().is_empty() {
            return Ok(());
        }
        let config = files::network_config(self.network, self.ipv6, self.path_mtu, self.encrypt);
        self.cli(&["kv", "put", files::CONFIG_KEY, &config]).await.map(drop)
    }

    /// Starts overlayd where it does not run, or where its settings have changed.
    pub(super) async fn start_overlay(&mut self) -> Result<()> {
        let is_due = |site: &Site| site.work.start_overlayd || site.work.settings;
        if self.sites.iter().any(is_due) {
            self.screen.wait("waiting until every host has a subnet");
        }
        let count = self.each(is_due, async |site| {
            site.restart("overlayd").await?;
            super::address::verify_tunnel(&mut site.connection, &site.host, &site.seen.facts).await
        });
        let count = count.await?;
        if count > 0 {
            self.screen.step(&format!("network: containers have a subnet on {}", on_hosts(count)));
        }
        Ok(())
    }

    /// Gives Docker the host's subnet, on one host after the other.
    pub(super) async fn configure_docker(&mut self) -> Result<()> {
        for Site { host, work, connection, .. } in &mut self.sites {
            if work.docker.restart {
                self.screen.wait(&format!("{}: restarting Docker", host.name));
            }
            if let Some(done) = work.docker.apply(connection).await.with_context(|| host.name.clone())? {
                self.screen.step(&format!("{}: {done}", host.name));
            }
        }
        Ok(())
    }

    /// Ends a command that has nothing more to do on the hosts that were reached, and names the others.
    pub(super) fn end(&self) -> Exit {
        let is_away = |host: &&Host| !self.sites.iter().any(|site| site.host == **host);
        let away: Vec<&str> = self.hosts.iter().filter(is_away).map(|host| host.name.as_str()).collect();
        if away.is_empty() {
            return Exit::Success;
        }
        self.screen.print(&format!(
            "not reached: {}. Run the same command again when they are back",
            away.join(", ")
        ));
        Exit::Failure
    }

    /// Tests all paths between the hosts. Returns whether they work.
    pub(super) async fn test_paths(&mut self) -> Result<bool> {
        if self.hosts.len() < 2 {
            return Ok(true);
        }
        self.screen.wait("testing whether the hosts reach each other");
        let format = self.screen.format();
        let output = self.run_cli(&["ping-mesh", "-o", format]).await?;
        if format == "json" {
            self.screen.answer("mesh", &output.stdout);
            return Ok(output.code == Some(0));
        }
        match output.stdout.lines().last() {
            Some(line) if output.code == Some(0) => {
                self.screen.step(line);
                Ok(true)
            }
            _ => {
                self.screen.step("not all hosts reach each other:");
                self.screen.print((output.stdout + &output.stderr).trim_end());
                Ok(false)
            }
        }
    }

    /// Shows what `cli health` says. Returns whether the store is healthy.
    pub(super) async fn show_health(&mut self) -> Result<bool> {
        let health = self.run_cli(&["health", "-o", self.screen.format()]).await?;
        self.screen.answer("health", &(health.stdout + &health.stderr));
        Ok(health.code == Some(0))
    }

    /// A host that has a store, and not one that is only to get it, if there is another.
    pub(super) fn member(&mut self) -> Result<&mut Site> {
        let stores = self.sites.iter_mut().filter(|site| site.host.is_store);
        stores.min_by_key(|site| !site.seen.facts.weft.has_data).context("no host with a store is reached")
    }

    /// Runs `cli` on a host that has a store.
    pub(super) async fn run_cli(&mut self, arguments: &[&str]) -> Result<super::wire::Output> {
        let settings =
            files::cli_settings(self.hosts).into_iter().map(|(name, value)| format!("{name}={value}"));
        let mut command: Vec<String> = vec!["/usr/bin/env".to_owned()];
        command.extend(settings);
        command.push(files::CLI.to_owned());
        command.extend(arguments.iter().map(|&word| word.to_owned()));
        let site = self.member()?;
        site.connection.run(&command, STEP).await.with_context(|| site.host.name.clone())
    }

    pub(super) async fn cli(&mut self, arguments: &[&str]) -> Result<String> {
        let output = self.run_cli(arguments).await?;
        if output.code != Some(0) {
            bail!("cli {}: {}", arguments.join(" "), (output.stderr + &output.stdout).trim());
        }
        Ok(output.stdout)
    }
}
