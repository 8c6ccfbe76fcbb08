//! Starts a private `dockerd` on a host of the fabric, with the unit from the etcd and flannel tutorial. It
//! shares nothing with the test machine's own Docker.
//!
//! It runs in a PID namespace, so the kernel always kills its descendants (containerd, shims, containers)
//! when it dies. It uses the `/run` and `/var/lib` of its simulated host; see [`Installation`].

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{self, Output};
use crate::process::Process;
use crate::programs;
use crate::tutorial::{DOCKER_UNIT, Installation};
use crate::wait::{LONG, TIMEOUT, wait_for};

/// The name of the image made by [`Dockerd::import_busybox`].
pub const IMAGE: &str = "weft-busybox";

/// A running `dockerd`. Dropping it removes its containers and kills it.
#[derive(Debug)]
pub struct Dockerd {
    process: Process,
    socket: PathBuf,
    /// The PID of dockerd, which is the init process of its PID namespace.
    init: Option<u32>,
}

impl Dockerd {
    /// Runs the `ExecStart` command of the documented `docker.service`, with `DOCKER_NETWORK_OPTIONS` from
    /// the file that `docker-opts` wrote, and waits until dockerd responds.
    ///
    /// # Errors
    /// Fails if docker is missing or does not come up in time.
    pub fn start(installation: &Installation<'_>, log: &Path) -> Result<Self> {
        let inner = installation.unit_command(DOCKER_UNIT, "ExecStart")?;
        let mut command = Command::new(programs::tool("unshare")?);
        command.args(["--pid", "--fork", "--kill-child=SIGKILL", "--mount-proc"]);
        command.arg(inner.get_program()).args(inner.get_args());
        for (name, value) in inner.get_envs() {
            command.env(name, value.unwrap_or_default());
        }
        let process = Process::spawn(&format!("dockerd on {}", installation.host.address), command, log)?;
        let mut dockerd = Self { process, socket: installation.file("/run/docker.sock"), init: None };
        let client = dockerd.client()?;
        dockerd.process.wait_until("dockerd to respond", TIMEOUT, |_| {
            let mut version = Command::new(&client.0);
            command::run(version.args(["-H", &client.1, "version"]))?.ok().map(|_| ())
        })?;
        dockerd.init = child_of(dockerd.process.pid());
        Ok(dockerd)
    }

    /// Returns the path of the `docker` client and the URL of the daemon's socket.
    fn client(&self) -> Result<(PathBuf, String)> {
        Ok((programs::tool("docker")?, format!("unix://{}", self.socket.display())))
    }

    /// Runs `docker ARGS`, and returns its output without the trailing newline.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its output and dockerd's log.
    pub fn docker(&self, args: &[&str]) -> Result<String> {
        let out = self.docker_with(args, b"")?;
        Ok(out.ok().with_context(|| self.process.log_tail())?.trim_end().to_owned())
    }

    fn docker_with(&self, args: &[&str], input: &[u8]) -> Result<Output> {
        let (program, socket) = self.client()?;
        command::run_with(Command::new(program).args(["-H", &socket]).args(args), input, TIMEOUT)
    }

    /// Builds [`IMAGE`] from Debian's static busybox.
    ///
    /// # Errors
    /// Fails if `busybox-static` is missing (or a dynamic busybox is installed), or the import fails.
    pub fn import_busybox(&self) -> Result<()> {
        let root = tempfile::tempdir()?;
        let bin = root.path().join("bin");
        std::fs::create_dir(&bin)?;
        std::fs::copy(programs::tool("busybox")?, bin.join("busybox"))?;
        for applet in ["sh", "ping", "nc", "sleep", "cat", "ip"] {
            std::os::unix::fs::symlink("busybox", bin.join(applet))?;
        }
        let tar = root.path().join("image.tar");
        let mut pack = Command::new("tar");
        pack.arg("-C").arg(root.path()).arg("-cf").arg(&tar).arg("bin");
        command::run(&mut pack)?.ok()?;
        let path = tar.to_str().context("the temporary path is not valid UTF-8")?;
        self.docker(&["import", path, IMAGE])?;
        Ok(())
    }

    /// Starts a container that idles; returns its address.
    ///
    /// # Errors
    /// Fails if it does not start.
    pub fn run_idle(&self, name: &str) -> Result<std::net::Ipv4Addr> {
        self.docker(&["run", "-d", "--name", name, IMAGE, "sleep", &LONG.as_secs().to_string()])?;
        let format = "{{.NetworkSettings.IPAddress}}";
        let address = self.docker(&["inspect", "-f", format, name])?;
        address.parse().with_context(|| format!("address of container {name}: `{address}`"))
    }

    /// Runs `docker exec CONTAINER ARGS`, and returns its output.
    ///
    /// # Errors
    /// Fails if it fails.
    pub fn exec(&self, container: &str, args: &[&str]) -> Result<String> {
        self.docker(&[&["exec", container], args].concat())
    }

    /// Opens the network namespace of a container, for `setns`.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub fn network_namespace(&self, container: &str) -> Result<std::fs::File> {
        let init = self.init.context("dockerd has no process")?;
        let pid = self.docker(&["inspect", "-f", "{{.State.Pid}}", container])?;
        Ok(std::fs::File::open(format!("/proc/{init}/root/proc/{pid}/ns/net"))?)
    }

    /// Returns dockerd's command line, as `ps` would show it.
    ///
    /// # Errors
    /// Fails if dockerd has exited.
    pub fn command_line(&self) -> Result<String> {
        let init = self.init.context("dockerd has no process")?;
        let line = std::fs::read(format!("/proc/{init}/cmdline"))?;
        ensure!(!line.is_empty(), "dockerd has exited");
        Ok(String::from_utf8_lossy(&line).trim_end_matches('\0').replace('\0', " "))
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        // Remove the containers cleanly first, because their cgroups would outlive a kill.
        if let Ok(all) = self.docker(&["ps", "-aq"]) {
            for id in all.lines() {
                self.docker(&["rm", "-f", id]).ok();
            }
        }
        self.process.kill9().ok();
        if let Some(init) = self.init {
            let gone = wait_for("dockerd's processes to exit", TIMEOUT, || {
                ensure!(!Path::new("/proc").join(init.to_string()).exists(), "process {init} is still there");
                Ok(())
            });
            if let Err(error) = gone {
                eprintln!("left behind: {error:#}");
            }
        }
    }
}

fn child_of(pid: u32) -> Option<u32> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    children.split_ascii_whitespace().next()?.parse().ok()
}
