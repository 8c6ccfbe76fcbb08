//! Reads the archive of a snapshot.

use std::{
    io::{self, BufReader, Read},
    os::fd::{AsFd as _, BorrowedFd},
    process::{ChildStdout, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

use crate::{Restic, process::Process};

const BUFFER_BYTES: usize = 256 << 10;

/// The output of `restic dump`. Services may be stopped while it is read, so a read cannot block for ever.
struct Download<'a> {
    output: ChildStdout,
    cancel: BorrowedFd<'a>,
    stall_timeout: Duration,
    has_ended: bool,
}

impl Restic<'_> {
    /// Lets `consume` read a snapshot's archive. It must verify what it reads, and need not read all of it.
    /// Its reads fail as soon as `cancel` is readable or closed.
    ///
    /// This host's cache is not used, because it could hide damage that a restore on another host would meet.
    pub fn read<T>(
        &self,
        id: &str,
        cancel: BorrowedFd<'_>,
        consume: impl FnOnce(&mut dyn Read) -> Result<T>,
    ) -> Result<T> {
        self.dump(id, &format!("/{}", self.file_name()), cancel, consume)
    }

    /// Reads all files of a snapshot, which restic verifies.
    pub fn verify_files(&self, id: &str, cancel: BorrowedFd<'_>) -> Result<()> {
        self.dump(id, "/", cancel, |input| Ok(io::copy(input, &mut io::sink()).map(drop)?))
    }

    fn dump<T>(
        &self,
        id: &str,
        path: &str,
        cancel: BorrowedFd<'_>,
        consume: impl FnOnce(&mut dyn Read) -> Result<T>,
    ) -> Result<T> {
        let mut command = self.command(&self.program);
        command.args(["dump", "--no-lock", "--no-cache", "--", id, path]);
        let mut process = Process::spawn(command.stdout(Stdio::piped()))?;

        let output = process.child.stdout.take().context("restic has no output")?;
        let download = Download { output, cancel, stall_timeout: self.stall_timeout, has_ended: false };
        let mut output = BufReader::with_capacity(BUFFER_BYTES, download);
        let consumed = consume(&mut output);

        // Only restic knows whether the output has ended early, and why.
        if output.get_ref().has_ended {
            self.wait(&mut process)?;
        }
        consumed
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut sources = [self.cancel, self.output.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let limit = PollTimeout::try_from(self.stall_timeout).unwrap_or(PollTimeout::MAX);

        // An error of the operating system passes through the reader of the archive unchanged.
        if poll(&mut sources, limit)? == 0 {
            return Err(Errno::ETIMEDOUT.into());
        }
        if sources[0].any() != Some(false) {
            return Err(Errno::ECANCELED.into());
        }

        let length = self.output.read(buffer)?;
        self.has_ended = length == 0;
        Ok(length)
    }
}
