//! Boots the hosts that the manual's guides assume: web1, web2 and web3, each with Docker and Compose.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command::Output;
use crate::fabric::{Fabric, HOSTS};
use crate::machine::{Machine, Root};
use crate::manual::block;
use crate::operator::{Operator, boot, boot_again, host_disks};
use crate::prepared;

/// The default image of `cli ingress up`. The tests give this name to the oldest supported Caddy, because
/// conda-forge has no newer one.
pub const CADDY_IMAGE: &str = "caddy:2.11.9";

/// Three machines, and the operator who manages them.
#[derive(Debug)]
pub struct ComposeHosts<'f> {
    fabric: &'f Fabric,
    operator: Operator<'f>,
    /// An entry is `None` while that machine is powered off.
    machines: Vec<Option<Machine>>,
    disks: Vec<Root>,
}

impl<'f> ComposeHosts<'f> {
    /// Boots the fabric's hosts.
    ///
    /// # Errors
    /// Fails if a machine does not come up.
    pub fn new(fabric: &'f Fabric) -> Result<Self> {
        Self::from_recipes(fabric, &vec!["debian-docker"; fabric.hosts.len()])
    }

    /// Boots each of the fabric's hosts from its own recipe of `tests/tools/prepare`.
    ///
    /// # Errors
    /// Fails if a machine does not come up.
    pub fn from_recipes(fabric: &'f Fabric, recipes: &[&str]) -> Result<Self> {
        let operator = Operator::new(fabric)?;
        let disks = host_disks(&operator, recipes)?;
        disks.iter().try_for_each(install_compose)?;
        let machines = boot(fabric, &disks)?.into_iter().map(Some).collect();
        let hosts = Self { fabric, operator, machines, disks };
        let mut ssh_config = String::new();
        for (number, address) in (1..).zip(HOSTS) {
            writeln!(ssh_config, "Host web{number}\nHostName {address}")?;
        }
        hosts.run(&format!("echo '{ssh_config}' >>~/.ssh/config"))?.ok()?;
        Ok(hosts)
    }

    pub fn fabric(&self) -> &'f Fabric {
        self.fabric
    }

    /// Returns the operator's working directory.
    pub fn directory(&self) -> PathBuf {
        self.operator.directory()
    }

    /// Copies a file into the directory `/root` of a machine.
    ///
    /// # Errors
    /// Fails if the file is missing, or the disk is full.
    pub fn upload(&self, index: usize, file: &Path) -> Result<()> {
        let name = file.file_name().context("the path has no file name")?;
        fs::copy(file, self.disks[index].file("/root").join(name))?;
        Ok(())
    }

    /// Creates an image on a machine from a prepared archive, given as `RECIPE/FILE`, and Dockerfile
    /// instructions.
    ///
    /// # Errors
    /// Fails if the recipe or the import fails.
    pub fn import(&self, index: usize, archive: &str, image: &str, instructions: &[&str]) -> Result<()> {
        let (recipe, file) = archive.split_once('/').context("the archive has no recipe")?;
        self.upload(index, &prepared::directory(recipe)?.join(file))?;

        let changes = instructions.join("' --change '");
        let script = format!("cd /root; docker import --change '{changes}' {file} {image}; rm {file}");
        self.machine(index)?.run(&script)?.ok().map(drop)
    }

    /// Creates the image that `cli ingress up` runs.
    ///
    /// # Errors
    /// See [`Self::import`].
    pub fn import_caddy(&self, index: usize) -> Result<()> {
        self.import(index, "caddy/image.tar", CADDY_IMAGE, &["ENV PATH=/bin"])
    }

    /// Creates a Weft cluster with the command from the README.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn create_cluster(&self) -> Result<()> {
        let [up, _ingress, _deploy, _curl] = block("README.md#running-an-application", 0)?.commands()?;
        self.run(&format!("{up} --yes"))?.ok().map(drop)
    }

    /// Runs shell commands as the operator, and stops at the first failure.
    ///
    /// # Errors
    /// Fails if the commands time out.
    pub fn run(&self, lines: &str) -> Result<Output> {
        self.operator.run_with_weft(lines)
    }

    /// Returns the machine at this index.
    ///
    /// # Errors
    /// Fails if it is off.
    pub fn machine(&self, index: usize) -> Result<&Machine> {
        self.machines[index].as_ref().context("the machine is off")
    }

    /// Shuts a machine down cleanly.
    ///
    /// # Errors
    /// Fails if it does not power off in time.
    pub fn shut_down(&mut self, index: usize) -> Result<()> {
        self.machines[index].take().context("the machine is off")?.power_off()?;
        self.fabric.set_cable(index, false)
    }

    /// Cuts a machine's power. The link is disconnected first, because the network namespace outlives the
    /// machine.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn cut_power(&mut self, index: usize) -> Result<()> {
        self.fabric.set_cable(index, false)?;
        self.machines[index] = None;
        Ok(())
    }

    /// Boots a machine that is off.
    ///
    /// # Errors
    /// Fails if it does not come up.
    pub fn boot(&mut self, index: usize) -> Result<()> {
        let network = &self.fabric.hosts[index].ns;
        let plug_in = || self.fabric.set_cable(index, true);
        self.machines[index] = Some(boot_again(&self.disks[index], network, plug_in)?);
        Ok(())
    }
}

/// Installs Compose on a disk, as a plugin of Docker.
pub(crate) fn install_compose(disk: &Root) -> Result<()> {
    let plugins = disk.file("/usr/libexec/docker/cli-plugins");
    fs::create_dir_all(&plugins)?;
    fs::copy(prepared::directory("compose")?.join("bin/docker-compose"), plugins.join("docker-compose"))?;
    Ok(())
}
