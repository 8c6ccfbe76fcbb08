//! Creates network namespaces for tests, runs commands and closures inside them, and removes them on drop.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command::{self, Output};
use crate::programs;
use crate::wait::TIMEOUT;

/// Every name starts with this prefix, followed by the PID of the process that created the namespace.
const PREFIX: &str = "weft-t";

/// A named network namespace whose loopback device is up.
#[derive(Debug)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates a namespace with a unique name that ends in `label`.
    ///
    /// # Errors
    /// Fails if not root, `ip` is missing, or the kernel refuses.
    pub fn new(label: &str) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        static SWEPT: OnceLock<()> = OnceLock::new();
        programs::require_root()?;
        SWEPT.get_or_init(sweep);
        let name = format!("{PREFIX}{}-{}-{label}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        command::run(Command::new(programs::tool("ip")?).args(["netns", "add", &name]))?.ok()?;
        let namespace = Self { name };
        namespace.ip("link set lo up")?;
        // Disable duplicate address detection, which takes seconds and tests none of our code.
        namespace.sysctl("net/ipv6/conf/default/accept_dad", "0")?;
        Ok(namespace)
    }

    /// The name under `/run/netns`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the namespace's file in `/run/netns`.
    pub fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Builds a command that runs `program` in the namespace. `nsenter` execs the program, so the child's pid
    /// is the program's. Unlike `ip netns exec`, it does not remount `/sys`, so the cgroups stay visible.
    ///
    /// # Errors
    /// Fails if `nsenter` is missing.
    pub fn command(&self, program: impl Into<PathBuf>) -> Result<Command> {
        let mut command = Command::new(programs::tool("nsenter")?);
        command.arg(format!("--net={}", self.path().display())).arg("--").arg(program.into());
        // No proxy is reachable from the namespace.
        command.env_remove("HTTPS_PROXY").env_remove("https_proxy");
        Ok(command)
    }

    /// Runs a system tool in the namespace. `args` is split at whitespace.
    ///
    /// # Errors
    /// Fails if it is missing, cannot be started or times out.
    pub fn run(&self, tool: &str, args: &str) -> Result<Output> {
        let mut command = self.command(programs::tool(tool)?)?;
        command::run(command.args(args.split_ascii_whitespace()))
    }

    /// Runs `ip ARGS` in the namespace, and returns its output.
    ///
    /// # Errors
    /// Fails if it fails.
    pub fn ip(&self, args: &str) -> Result<String> {
        let mut command = Command::new(programs::tool("ip")?);
        command.args(["-n", &self.name]).args(args.split_ascii_whitespace());
        Ok(command::run(&mut command)?.ok()?.to_owned())
    }

    /// Runs a system tool in the namespace, with `input` on its standard input.
    ///
    /// # Errors
    /// Fails if it fails.
    pub fn run_with_input(&self, tool: &str, args: &[&str], input: &str) -> Result<()> {
        let mut command = self.command(programs::tool(tool)?)?;
        command::run_with(command.args(args), input.as_bytes(), TIMEOUT)?.ok().map(drop)
    }

    /// Runs a shell script in the namespace.
    ///
    /// # Errors
    /// Fails if one of its commands fails.
    pub fn sh(&self, script: &str) -> Result<()> {
        self.run_with_input("sh", &["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")], "")
    }

    /// Runs these `nft` commands in the namespace.
    ///
    /// # Errors
    /// Fails if it refuses them.
    pub fn nft(&self, commands: &str) -> Result<()> {
        self.run_with_input("nft", &["-f", "-"], commands)
    }

    /// Replaces the ruleset with the output of `nft list`, as `nftables.service` does.
    ///
    /// # Errors
    /// Fails if `nft` rejects it.
    pub fn load_saved_rules(&self, listing: &str) -> Result<()> {
        self.nft(&format!("flush ruleset\n{listing}\n"))
    }

    /// Returns the packet count of the first counter in an nftables table. `table` is its family and name.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn nft_packet_count(&self, table: &str) -> Result<usize> {
        let out = self.run("nft", &format!("list table {table}"))?;
        let count = out.ok()?.split_once("counter packets ").and_then(|(_, rest)| rest.split(' ').next());
        Ok(count.with_context(|| format!("no counter: {out}"))?.parse()?)
    }

    /// Sets a kernel parameter of the namespace, named by its path below `/proc/sys`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn sysctl(&self, path: &str, value: &str) -> Result<()> {
        self.enter(|| {
            std::fs::write(format!("/proc/sys/{path}"), value)
                .with_context(|| format!("sysctl {path}={value}"))
        })?
    }

    /// Runs `f` on a new thread inside the namespace. Sockets that it opens stay in the namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    ///
    /// # Panics
    /// Panics if `f` does.
    pub fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        let file = File::open(self.path()).with_context(|| format!("namespace {}", self.name))?;
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                setns(&file, CloneFlags::CLONE_NEWNET)
                    .map_err(|e| anyhow!("entering {}: {e}", self.name))
                    .map(|()| f())
            });
            inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        remove(&self.name);
    }
}

/// Kills the remaining processes, such as a daemon's children, and removes the namespace with its devices.
fn remove(name: &str) {
    let Ok(ip) = programs::tool("ip") else { return };
    let pids = command::run(Command::new(&ip).args(["netns", "pids", name]));
    for pid in pids.iter().flat_map(|out| out.stdout.lines()).filter_map(|l| l.trim().parse().ok()) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
    }
    match command::run(Command::new(&ip).args(["netns", "del", name])) {
        Ok(out) if out.code == Some(0) => {}
        Ok(out) => eprintln!("left behind: namespace {name}: {out}"),
        Err(error) => eprintln!("left behind: namespace {name}: {error:#}"),
    }
}

/// Removes the namespaces of test processes that are gone (killed before they could clean up).
fn sweep() {
    for name in names() {
        let Some(rest) = name.strip_prefix(PREFIX) else { continue };
        let Some((pid, _)) = rest.split_once('-') else { continue };
        if pid.parse::<u32>().is_ok() && !PathBuf::from("/proc").join(pid).exists() {
            remove(&name);
        }
    }
}

/// Names of all namespaces on this machine.
pub fn names() -> BTreeSet<String> {
    let entries = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    entries.map(|e| e.file_name().to_string_lossy().into_owned()).collect()
}
