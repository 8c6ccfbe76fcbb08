//! Writes an archive to a new snapshot.

use std::{
    fs::File,
    io::{self, Write as _},
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, bail};
use cli_protocol::projects::backups::{Contents, Order};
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
    pub fn upload(
        &'a self,
        host: &str,
        order: Order,
        follows_s: Option<i64>,
        contents: &Contents,
        head: &[u8],
    ) -> Result<Upload<'a>> {
        let mut upload = self.start_upload(host, order, follows_s, contents)?;
        match upload.begin(head) {
            Ok(()) => Ok(upload),
            Err(error) => Err(upload.abort(error)),
        }
    }

    fn start_upload(
        &'a self,
        host: &str,
        order: Order,
        follows_s: Option<i64>,
        contents: &Contents,
    ) -> Result<Upload<'a>> {
        let (reader, writer) = io::pipe()?;
        let mut command = self.command(&self.program);
        command.args(["backup", "--quiet", "--stdin", &format!("--stdin-filename={}", self.file_name())]);
        command.args(tags::of_origin(host, follows_s));
        command.args([self.tag(), format!("--tag={}", tags::of_order(order))]);
        command.args(tags::of_contents(contents).iter().map(|tag| format!("--tag={tag}")));
        let process = Process::spawn(command.stdin(reader))?;

        // The guard's input closes when this process ends.
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", r#"trap '' HUP INT TERM; read end; kill -9 "$0""#]);
        guard.arg(process.child.id().to_string()).process_group(0);
        let guard = Process::spawn(guard.stdin(Stdio::piped()).stdout(writer.try_clone()?))?;
        Ok(Upload { restic: self, process, guard, input: OwnedFd::from(writer).into() })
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
