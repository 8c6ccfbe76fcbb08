//! Sets up `docs/guides/traefik.md` on three booted machines: Traefik on web1 and web2, and a replica of the
//! application on every host.
//!
//! A replica is an nginx that responds with its project and its address. Like most applications, it keeps
//! Traefik's connections open.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::command::Output;
use crate::compose_hosts::ComposeHosts;
use crate::fabric::{Fabric, HOSTS};
use crate::http_load::{self, Outcome, Request};
use crate::manual::{self, Block, block};
use crate::prepared;
use crate::wait::{TIMEOUT, wait_for};

/// The indexes of the hosts that run Traefik.
pub const PROXY_HOSTS: [usize; 2] = [0, 1];
/// The index of the host that runs no Traefik.
pub const WEB3: usize = 2;
/// The application's Compose file, in the operator's directory.
pub const SHOP_FILE: &str = "shop/compose.yaml";

/// How the setup differs from the guide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    Documented,
    /// Traefik does not retry, because a retry would hide a request that was sent to a stopped replica. All
    /// timeouts are generous, so that a busy machine does not cause failures.
    Strict,
}

/// The version of the next image of an application.
static VERSIONS: AtomicU32 = AtomicU32::new(1);

/// A cluster that runs the guide's projects `edge` and `shop`.
#[derive(Debug)]
pub struct Ingress<'f> {
    pub hosts: ComposeHosts<'f>,
    variant: Variant,
}

impl<'f> Ingress<'f> {
    /// Boots the hosts, and writes the guide's Compose files. Weft is not installed yet.
    ///
    /// # Errors
    /// Fails if a machine does not come up, or a command fails.
    pub fn boot(fabric: &'f Fabric, variant: Variant) -> Result<Self> {
        let ingress = Self { hosts: ComposeHosts::new(fabric)?, variant };
        ingress.import(PROXY_HOSTS[0], "traefik.tar", "traefik:v3.7", &[r#"ENTRYPOINT ["/traefik"]"#])?;
        ingress.import_application(WEB3, "shop")?;
        ingress
            .write("edge/compose.yaml", &manual::file("docs/guides/traefik.md#starting-traefik", "yaml")?)?;
        ingress
            .write(SHOP_FILE, &manual::file("docs/guides/traefik.md#routing-to-the-application", "yaml")?)?;
        // Each project needs an image of its own, whose pages name it.
        ingress.edit(SHOP_FILE, "nginxinc/nginx-unprivileged:alpine", "my-shop")?;
        if variant == Variant::Strict {
            ingress.edit("edge/compose.yaml", "dialtimeout=1s", "dialtimeout=10s")?;
            ingress.edit(SHOP_FILE, r#"attempts: "3""#, r#"attempts: "1""#)?;
        }
        Ok(ingress)
    }

    /// Boots the hosts, and follows the guide until both Traefiks route to all replicas.
    ///
    /// # Errors
    /// Fails if a machine does not come up, or a command fails.
    pub fn start(fabric: &'f Fabric, variant: Variant) -> Result<Self> {
        let ingress = Self::boot(fabric, variant)?;
        ingress.hosts.create_cluster()?;
        let enable = block("docs/guides/traefik.md#enabling-discovery", 0)?.command()?;
        ingress.run(&format!("{enable} --yes"))?.ok()?;
        ingress.deploy(&block("docs/guides/traefik.md#starting-traefik", 0)?.command()?)?;
        let [deploy, curl] = block("docs/guides/traefik.md#routing-to-the-application", 0)?
            .with("//web1", &format!("//{}", HOSTS[0]))?
            .commands()?;
        ingress.deploy(&deploy)?;
        ingress.wait_for_replicas("shop.example.com", HOSTS.len())?;
        ingress.run(&curl)?.ok()?;
        Ok(ingress)
    }

    /// Creates an image on a host from an archive of the recipe `debian-ingress` and Dockerfile instructions.
    ///
    /// # Errors
    /// Fails if Docker fails.
    pub fn import(&self, host: usize, archive: &str, image: &str, instructions: &[&str]) -> Result<()> {
        self.hosts.upload(host, &prepared::directory("debian-ingress")?.join(archive))?;
        let changes = instructions.join("' --change '");
        let import = format!("cd /root; docker import --change '{changes}' {archive} {image}; rm {archive}");
        self.hosts.machine(host)?.run(&import)?.ok().map(drop)
    }

    /// Creates a new version of the image `my-PROJECT` on a host.
    ///
    /// # Errors
    /// Fails if Docker fails.
    pub fn import_application(&self, host: usize, project: &str) -> Result<()> {
        let command = format!(r#"CMD ["/bin/sh", "/serve", "{project}"]"#);
        let image = match project {
            // The recipe for an external proxy network names a public image.
            "wiki" => "nginxinc/nginx-unprivileged".to_owned(),
            _ => format!("my-{project}"),
        };

        // `cli deploy` keeps the replicas if the new image has the same layers and the same configuration.
        let version = format!("LABEL version={}", VERSIONS.fetch_add(1, Ordering::Relaxed));
        self.import(host, "web.tar", &image, &[&command, &version])
    }

    /// Writes a file in the operator's directory.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.hosts.directory().join(path);
        fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        Ok(fs::write(path, text)?)
    }

    /// Reads a file in the operator's directory.
    ///
    /// # Errors
    /// Fails if it is missing.
    pub fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(self.hosts.directory().join(path)).context(path.to_owned())
    }

    /// Replaces a string in a file in the operator's directory.
    ///
    /// # Errors
    /// Fails if the file does not contain `from`.
    pub fn edit(&self, path: &str, from: &str, to: &str) -> Result<()> {
        let text = self.read(path)?;
        ensure!(text.contains(from), "{path} has no `{from}` in\n{text}");
        self.write(path, &text.replace(from, to))
    }

    /// Runs commands in a shell of the operator.
    ///
    /// # Errors
    /// Fails if the commands time out.
    pub fn run(&self, lines: &str) -> Result<Output> {
        self.hosts.run(&format!("export no_proxy='*'\n{lines}"))
    }

    /// Runs a `cli deploy` command, and confirms its plan.
    ///
    /// # Errors
    /// Fails if the deployment fails.
    pub fn deploy(&self, command: &str) -> Result<()> {
        self.run(&format!("{command} --yes"))?.ok().map(drop)
    }

    /// Runs a block of the guide.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn run_block(&self, commands: &Block) -> Result<()> {
        self.run(&commands.to_string())?.ok().map(drop)
    }

    /// Waits until each Traefik balances the requests for `domain` over exactly `count` replicas.
    ///
    /// # Errors
    /// Fails if the wait times out. The error includes Traefik's log.
    pub fn wait_for_replicas(&self, domain: &str, count: usize) -> Result<()> {
        for host in PROXY_HOSTS {
            let curl =
                format!("curl -fsS --fail-early -m 10 -H 'Host: {domain}' 'http://{}/?[1-12]'", HOSTS[host]);
            let found = wait_for(&format!("{count} replicas of {domain}"), TIMEOUT, || {
                let responses = self.run(&curl)?;
                ensure!(responses.ok()?.lines().collect::<BTreeSet<_>>().len() == count, "{responses}");
                Ok(())
            });
            if found.is_err() {
                return found.context(self.hosts.machine(host)?.run("docker logs --tail 20 edge-traefik-1")?);
            }
        }
        Ok(())
    }

    /// Replaces the application's replicas with a new version, one host after the other.
    ///
    /// # Errors
    /// Fails if a command fails, or a replica is not replaced.
    pub fn redeploy(&self) -> Result<()> {
        let replicas = || -> Result<BTreeSet<String>> {
            let ids =
                self.run("for host in web1 web2 web3; do ssh root@$host docker ps -qf name=shop; done")?;
            Ok(ids.ok()?.lines().map(str::to_owned).collect())
        };
        let before = replicas()?;
        self.import_application(WEB3, "shop")?;
        self.deploy(&block("docs/guides/traefik.md#updating-the-application", 0)?.command()?)?;
        ensure!(replicas()?.is_disjoint(&before), "a replica was not replaced");
        Ok(())
    }

    /// Stops a systemd unit on all hosts, and then starts it on all.
    ///
    /// # Errors
    /// Fails if the unit does not start.
    pub fn restart_everywhere(&self, unit: &str) -> Result<()> {
        // A store member is not ready until a second one has started.
        for action in ["stop", "start --no-block", "start"] {
            for host in 0..HOSTS.len() {
                self.hosts.machine(host)?.run(&format!("systemctl {action} {unit}"))?.ok()?;
            }
        }
        Ok(())
    }

    /// Returns a request for the application through each Traefik.
    pub fn shop_requests(&self) -> [Request; 2] {
        PROXY_HOSTS.map(|host| Request {
            server: (HOSTS[host], 80).into(),
            host: "shop.example.com",
            timeout: Duration::from_secs(if self.variant == Variant::Strict { 30 } else { 3 }),
            expected: "shop at",
            foreign: "blog at",
        })
    }

    /// Waits until all replicas are in use, and then sends [`Self::shop_requests`] during an event.
    ///
    /// # Errors
    /// Fails if the event fails, or requests keep failing.
    pub fn under_load(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Outcome> {
        self.wait_for_replicas("shop.example.com", HOSTS.len())?;
        http_load::during(&self.hosts.fabric().outside, &self.shop_requests(), || event(self))
    }
}
