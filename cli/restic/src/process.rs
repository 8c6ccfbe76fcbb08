//! Starts restic, and collects its messages.

use std::{
    fs::File,
    io::{Read as _, Seek as _},
    process::{Child, Command, Stdio},
    thread,
};

use anyhow::{Context as _, Result};
use nix::{
    sched::{CloneFlags, unshare},
    unistd::sethostname,
};
use weft_common::host::boot_id;

use crate::messages::Ended;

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

    pub(crate) fn wait(&mut self) -> Result<Ended> {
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
    let name = format!("weft-{}", boot_id().context("the kernel has no boot ID")?);
    unshare(CloneFlags::CLONE_NEWUTS)?;
    Ok(sethostname(name)?)
}
