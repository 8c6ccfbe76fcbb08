//! Writes an archive to a new snapshot.

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::OwnedFd,
    process::Command,
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, bail};
use cli_protocol::projects::backups::Description;
use rustix::io::ioctl_fionread;

use crate::{
    Restic,
    process::{POLL_INTERVAL, Process},
    tags,
};

/// A snapshot in the making. It exists only after [`Self::commit`].
///
/// restic takes the end of its input for the end of the archive, and saves a snapshot even after a read
/// error. A *guard* process therefore keeps the pipe open, and kills restic if this process dies.
pub struct Upload<'a> {
    pub(crate) restic: &'a Restic<'a>,
    // The fields are dropped in this order, so restic is dead before its input ends.
    process: Process,
    guard: Process,
    pub input: File,
}

impl<'a> Restic<'a> {
    /// Begins a snapshot whose archive begins with `head`. When this returns, restic has its lock.
    pub fn upload(&'a self, description: &Description, time_s: i64, head: &[u8]) -> Result<Upload<'a>> {
        let (reader, writer) = io::pipe()?;
        let process = Process::spawn(self.archive_command(description, time_s)?.stdin(reader))?;
        let guard = process.guard(writer.try_clone()?)?;

        let mut upload = Upload { restic: self, process, guard, input: OwnedFd::from(writer).into() };
        match upload.begin(head) {
            Ok(()) => Ok(upload),
            Err(error) => Err(upload.abort(error)),
        }
    }

    /// Returns the command that saves a snapshot, without its source.
    pub(crate) fn backup_command(&self, description: &Description, time_s: i64) -> Result<Command> {
        let mut command = self.command(&self.program);
        command.args(["backup", "--quiet", &self.tag()]).args(tags::options(description, time_s)?);
        Ok(command)
    }

    /// Returns the command that saves its standard input as a snapshot's archive.
    pub(crate) fn archive_command(&self, description: &Description, time_s: i64) -> Result<Command> {
        let mut command = self.backup_command(description, time_s)?;
        command.args(["--stdin", &format!("--stdin-filename={}", self.file_name())]);
        Ok(command)
    }
}

impl Upload<'_> {
    /// restic reads its input only when it has its lock and has loaded the index, so it is ready when the
    /// first byte has left the pipe.
    fn begin(&mut self, head: &[u8]) -> Result<()> {
        let (first, rest) = head.split_at(head.len().min(1));
        self.input.write_all(first)?;

        let mut waited = Duration::ZERO;
        while ioctl_fionread(&self.input)? > 0 {
            if self.process.child.try_wait()?.is_some() {
                return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
            }
            if waited > self.restic.stall_timeout {
                bail!("restic has not opened the repository within {} s", waited.as_secs());
            }
            sleep(POLL_INTERVAL);
            waited += POLL_INTERVAL;
        }
        Ok(self.input.write_all(rest)?)
    }

    /// Ends the archive, and waits until restic has saved the snapshot.
    pub fn commit(self) -> Result<()> {
        let Self { restic, mut process, guard, input } = self;
        drop(guard);
        drop(input);
        restic.wait(&mut process)
    }

    /// Gives the snapshot up after `error`. If restic has failed first, returns its error instead.
    pub fn abort(mut self, error: anyhow::Error) -> anyhow::Error {
        let is_closed = |cause: &(dyn std::error::Error + 'static)| {
            cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        };
        if !error.chain().any(is_closed) {
            return error;
        }
        self.restic.wait(&mut self.process).err().unwrap_or(error)
    }
}
