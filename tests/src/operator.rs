//! Simulates an administrator's workstation on the fabric, with a home directory and an ssh key for all
//! hosts. Also boots and power-cycles the machines that this operator manages.

use std::fmt::Write as _;
use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use crate::command::{self, Output};
use crate::fabric::Fabric;
use crate::machine::{Machine, Root};
use crate::ns::Namespace;
use crate::programs;
use crate::wait::{LONG, TIMEOUT, wait_for};

/// A script that runs its first argument in a shell on a pseudo-terminal. The other arguments are pairs of a
/// prompt and its answer.
const TERMINAL: &str = r#"
import os, pty, sys
command, *rest = sys.argv[1:]
waiting = list(zip(rest[::2], rest[1::2]))
process, terminal = pty.fork()
if process == 0:
    os.execvp("bash", ["bash", "-c", command])
seen = b""
while True:
    try:
        data = os.read(terminal, 4096)
    except OSError:
        break
    seen += data
    sys.stdout.buffer.write(data)
    if waiting and waiting[0][0].encode() in seen:
        os.write(terminal, waiting.pop(0)[1].encode() + b"\n")
        seen = b""
sys.exit(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
"#;

/// A wrapper for `ssh` that kills the calling command after a number of steps.
const INTERRUPTING_SSH: &str = include_str!("cuts.py");
/// The number of steps after which a command is first killed. It doubles with each further run.
const STEPS: usize = 8;
/// The exit code that a shell reports for a process that was killed by SIGKILL.
const SIGKILL: i32 = 128 + 9;

/// The simulated administrator, whose commands run in the underlay's router namespace.
#[derive(Debug)]
pub struct Operator<'f> {
    fabric: &'f Fabric,
    dir: TempDir,
}

impl<'f> Operator<'f> {
    /// Creates an operator with a new home directory and ssh key.
    ///
    /// # Errors
    /// Fails if the key cannot be generated.
    pub fn new(fabric: &'f Fabric) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let file = |path: &str| dir.path().join(path);
        std::fs::create_dir_all(file("home/.ssh"))?;
        std::fs::create_dir_all(file("work"))?;
        std::fs::write(file("home/.ssh/config"), "StrictHostKeyChecking accept-new\nLogLevel ERROR\n")?;
        let mut keygen = Command::new(programs::tool("ssh-keygen")?);
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(file("home/.ssh/id_ed25519"));
        command::run(&mut keygen)?.ok()?;
        Ok(Self { fabric, dir })
    }

    /// Returns the operator's working directory.
    pub fn directory(&self) -> PathBuf {
        self.dir.path().join("work")
    }

    /// Adds the operator's key to the `authorized_keys` of `root` and `ops` on a disk.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn authorize_on(&self, host: &Root) -> Result<()> {
        let key = self.dir.path().join("home/.ssh/id_ed25519.pub");
        for home in ["/root", "/home/ops"] {
            std::fs::create_dir_all(host.file(&format!("{home}/.ssh")))?;
            std::fs::copy(&key, host.file(&format!("{home}/.ssh/authorized_keys")))?;
        }
        Ok(())
    }

    /// Runs a script in the operator's shell.
    ///
    /// # Errors
    /// Fails if it does not finish within `limit`.
    pub fn run(&self, script: &str, limit: Duration) -> Result<Output> {
        command::run_with(&mut self.shell()?, script.as_bytes(), limit)
    }

    /// Runs shell commands with Weft's binaries on the `PATH`, and stops at the first failure.
    pub(crate) fn run_with_weft(&self, lines: &str) -> Result<Output> {
        let path = programs::directory()?.display();
        // Group the lines into one command, or `ssh` would consume the following lines from stdin.
        self.run(&format!("set -e; PATH={path}:$PATH; {{\n{lines}\n}} </dev/null"), LONG)
    }

    /// Runs a `cli cluster` command, kills it after some steps, and repeats that until it completes. Returns
    /// the output of all runs.
    ///
    /// `path` is the directory of the binaries. `after_kill` is called after each kill with the host of the
    /// last step. With `WEFT_CUT_STEPS=1`, the command is killed after every step.
    ///
    /// # Errors
    /// Fails if the command is never killed, or one run exceeds `limit`.
    pub fn run_with_interruptions(
        &self,
        path: &Path,
        command: &str,
        limit: Duration,
        after_kill: &mut dyn FnMut(Ipv4Addr) -> Result<()>,
    ) -> Result<Output> {
        let fixed_steps =
            std::env::var("WEFT_CUT_STEPS").ok().map(|steps| steps.parse::<usize>()).transpose()?;
        let dir = tempfile::tempdir_in(self.dir.path())?;
        let ssh = dir.path().join("ssh");
        let step_log = dir.path().join("steps");
        std::fs::write(&ssh, format!("#!/usr/bin/python3\n{INTERRUPTING_SSH}"))?;
        std::fs::set_permissions(&ssh, Permissions::from_mode(0o755))?;
        std::fs::write(&step_log, "")?;
        let mut steps = fixed_steps.unwrap_or(STEPS);
        let mut completed_steps = 0;
        let mut printed = String::new();
        loop {
            let dir = dir.path().display();
            let settings = format!(
                "CUTS={dir} STEPS={steps} BEFORE={completed_steps} PATH={dir}:{}:$PATH",
                path.display()
            );
            let output = self.run(&format!("export {settings}\n{command}"), limit)?;
            printed += &output.stdout;
            if output.code != Some(SIGKILL) {
                ensure!(completed_steps > 0, "`{command}` was done before it could be killed: {output}");
                return Ok(Output { stdout: printed, ..output });
            }
            let step_log = std::fs::read_to_string(&step_log)?;
            completed_steps = step_log.lines().count();
            let last = step_log.lines().last().unwrap_or_default();
            writeln!(printed, "killed after {completed_steps} steps: {last}")?;
            // The line begins with `root@ADDRESS`.
            after_kill(last.split(['@', ' ']).nth(1).unwrap_or_default().parse()?)
                .with_context(|| printed.clone())?;
            steps = fixed_steps.unwrap_or(2 * steps);
        }
    }

    /// Runs a command on a terminal, and types each answer when its prompt is seen.
    ///
    /// # Errors
    /// Fails if it does not finish within `limit`.
    pub fn run_interactive(
        &self,
        command: &str,
        answers: &[(&str, &str)],
        limit: Duration,
    ) -> Result<Output> {
        let mut shell = self.shell()?;
        let script = format!("exec python3 - \"$@\" <<'PYTHON'\n{TERMINAL}PYTHON\n");
        // The arguments of the shell, which reads the script from its input.
        shell.args(["bash", command]).args(answers.iter().flat_map(|(prompt, answer)| [prompt, answer]));
        command::run_with(&mut shell, script.as_bytes(), limit)
    }

    /// Builds a command for the operator's shell, which reads its script from standard input.
    ///
    /// # Errors
    /// Fails if a program is missing.
    pub fn shell(&self) -> Result<Command> {
        let mut shell = self.fabric.outside.command(programs::tool("unshare")?)?;
        // `ssh` takes the home directory from /etc/passwd and ignores `HOME`, so mount over /root.
        let home = "mount --bind home /root && cd work && exec bash -s -- \"$@\"";
        shell.args(["--mount", "bash", "-c", home]).env("HOME", "/root").current_dir(self.dir.path());
        // The temporary files of a killed command are then removed with the home directory.
        shell.env("TMPDIR", "/root");
        // This operator has a home directory of its own, and may select clusters there.
        shell.env_remove("WEFT_CLUSTER").env_remove("XDG_CONFIG_HOME");
        Ok(shell)
    }
}

/// Creates a disk from each of these recipes of `tests/tools/prepare`, and authorizes the operator's key on
/// it. A `debian-docker` disk has Docker, a `busybox` image, and a user `ops` who may use `sudo` with the
/// password `secret`.
///
/// # Errors
/// Fails if Debian's packages cannot be installed.
pub fn host_disks(operator: &Operator<'_>, recipes: &[&str]) -> Result<Vec<Root>> {
    let disk = |recipe: &&str| {
        let disk = Root::prepared(recipe)?;
        operator.authorize_on(&disk)?;
        Ok(disk)
    };
    recipes.iter().map(disk).collect()
}

/// Boots these disks as the fabric's hosts `web1`, `web2` and so on, each with its own machine ID.
///
/// # Errors
/// Fails if a machine does not come up.
pub fn boot(fabric: &Fabric, disks: &[Root]) -> Result<Vec<Machine>> {
    let hosts = (1..).zip(fabric.hosts.iter().zip(disks));
    hosts
        .map(|(number, (host, disk))| {
            let write = |path: &str, text: String| std::fs::write(disk.file(path), text);
            write("/etc/hostname", format!("web{number}\n"))?;
            write("/etc/hosts", format!("127.0.0.1 localhost\n127.0.1.1 web{number}\n"))?;
            write("/etc/machine-id", format!("{number:032x}\n"))?;
            let machine = disk.boot(&host.ns)?;
            machine.run("[ ! -e /usr/bin/docker ] || docker import /root/busybox.tar busybox")?.ok()?;
            Ok(machine)
        })
        .collect()
}

/// Cuts the power of a machine, and boots it again from its disk.
///
/// # Errors
/// Fails if it does not come up.
pub fn cut_power(machine: Machine, disk: &Root, network: &Namespace) -> Result<Machine> {
    // This kills all processes at once, without a chance to clean up.
    drop(machine);
    boot_again(disk, network, || Ok(()))
}

/// Boots a machine that was stopped. `plug_in` is called once the network state of its previous boot has been
/// removed.
///
/// # Errors
/// Fails if it does not come up.
pub fn boot_again(disk: &Root, network: &Namespace, plug_in: impl FnOnce() -> Result<()>) -> Result<Machine> {
    // The namespace outlives the machine, and still has the devices and rules that the machine created.
    for device in ["docker0", "docker_gwbridge", "weft0", "flannel.1"] {
        network.run("ip", &format!("link delete {device}"))?;
    }
    network.run("nft", "flush ruleset")?.ok()?;
    plug_in()?;
    let machine = disk.boot(network)?;
    wait_for("ssh", TIMEOUT, || machine.run("systemctl is-active ssh")?.ok().map(drop))?;
    Ok(machine)
}
