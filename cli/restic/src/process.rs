//! Starts restic, and collects its messages.

use std::{
    fs::{self, File},
    io::{Read as _, Seek as _},
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use nix::{
    sched::{CloneFlags, unshare},
    sys::signal::{Signal, kill},
    unistd::{Pid, gethostname, sethostname},
};
use weft_common::host::boot_id;

use crate::messages::Ended;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The traffic that counts as progress. An idle restic still renews its lock, and pings its server.
const MIN_PROGRESS_BYTES: u64 = 64 << 10;
/// How long restic gets to remove its lock before it is killed.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A running program. Dropping it kills the process.
pub(crate) struct Process {
    pub(crate) child: Child,
    errors: File,
}

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        // A pipe that nobody reads would block the process.
        let errors = tempfile::tempfile_in("/run").or_else(|_| tempfile::tempfile())?;
        command.stderr(errors.try_clone()?);

        let spawn = || {
            // Without the permission for this, the host's own name is the best that there is.
            let _ = take_unique_name();
            command.spawn().context("cannot run restic")
        };
        let child = thread::scope(|scope| scope.spawn(spawn).join()).ok().context("cannot run restic")??;
        Ok(Self { child, errors })
    }

    /// Starts a *guard*, which keeps `output` open, and kills this process if the calling one dies.
    pub(crate) fn guard(&self, output: impl Into<Stdio>) -> Result<Self> {
        // The guard's input closes when the calling process ends.
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", r#"trap '' HUP INT TERM; read end; kill -9 "$0""#]);
        guard.arg(self.child.id().to_string()).process_group(0);
        Self::spawn(guard.stdin(Stdio::piped()).stdout(output))
    }

    /// Waits for the end, and fails if the process hardly reads or writes for `stall_timeout`. restic has no
    /// such limit for `sftp:`, and version 0.14 has none at all.
    pub(crate) fn wait_while_busy(&mut self, stall_timeout: Duration) -> Result<Ended> {
        self.wait_unless(stall_timeout, &|| false)
    }

    /// Works like [`Self::wait_while_busy`], but also fails as soon as the command `is_cancelled`.
    pub(crate) fn wait_unless(
        &mut self,
        stall_timeout: Duration,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Ended> {
        let (mut transferred, mut idle) = (0, Duration::ZERO);
        while self.child.try_wait()?.is_none() {
            match self.transferred_bytes() {
                Some(bytes) if bytes < transferred + MIN_PROGRESS_BYTES => idle += POLL_INTERVAL,
                bytes => (transferred, idle) = (bytes.unwrap_or_default(), Duration::ZERO),
            }
            if idle > stall_timeout {
                self.interrupt()?;
                bail!("restic has made no progress for {} s", stall_timeout.as_secs());
            }
            if is_cancelled() {
                self.interrupt()?;
                bail!("the command was interrupted");
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.wait()
    }

    fn interrupt(&self) -> Result<()> {
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGINT)?;
        thread::sleep(GRACE_PERIOD);
        Ok(())
    }

    /// Returns how much the process has read and written, including its sockets, if the kernel counts that.
    fn transferred_bytes(&self) -> Option<u64> {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.child.id())).ok()?;
        let counter = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        Some(counter("rchar: ")? + counter("wchar: ")?)
    }

    fn wait(&mut self) -> Result<Ended> {
        let status = self.child.wait()?;

        let mut errors = Vec::new();
        self.errors.rewind()?;
        self.errors.read_to_end(&mut errors)?;
        Ok(Ended::new(status, &String::from_utf8_lossy(&errors)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command to its end, and keeps its standard output.
pub(crate) fn wait_with_output(command: &mut Command) -> Result<Ended> {
    let mut process = Process::spawn(command.stdout(Stdio::piped()))?;

    let mut output = Vec::new();
    process.child.stdout.take().context("restic has no output")?.read_to_end(&mut output)?;
    let mut ended = process.wait()?;
    ended.output = output;
    Ok(ended)
}

/// Gives this thread and its children a host name that no other machine has.
///
/// restic takes a lock for stale if it has this host's name, but no process here has its PID. With the name
/// `web1`, it would remove the live lock of another cluster's `web1`, and then prune that backup's data.
fn take_unique_name() -> Result<()> {
    // A host name has at most 64 bytes, and the boot ID takes 36.
    let boot_id = boot_id().context("the kernel has no boot ID")?;
    let name = format!("weft-{:.22}-{boot_id}", gethostname()?.to_string_lossy());
    unshare(CloneFlags::CLONE_NEWUTS)?;
    Ok(sethostname(name)?)
}
