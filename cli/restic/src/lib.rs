//! Runs the host's restic for one project. The credentials reach it only through its environment.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `host` | Checks that this host has restic, and that a repository is outside it | |
//! | `process` | Starts restic, and collects its messages | |
//! | `messages` | Says what those messages mean | Yes |
//! | `tags` | Describes a snapshot in its tags | Yes |
//! | `upload`, `download` | Write and read a snapshot's archive | |
//! | `kept` | Keeps an archive on the host, and uploads it later | |
//! | `files`, `view` | Save and restore the files of live copies, and show restic nothing else of them | |
//! | `upkeep` | Checks the repository, and deletes old snapshots | |
//!
//! restic's exit code is not enough: it may warn about a failure, and exit with 0. The tests run the oldest
//! supported release and the newest one.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod download;
mod files;
mod host;
mod kept;
mod messages;
mod process;
mod tags;
#[cfg(test)]
mod tests;
mod upkeep;
mod upload;
mod view;

use std::{
    env,
    ffi::OsStr,
    path::PathBuf,
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, anyhow, bail, ensure};
use cli_common::output::to_error_line;
use cli_protocol::projects::backups::{Listing, Repository};
use overlay_api::containers::Name;

pub use self::{
    files::Files,
    host::require_installed,
    kept::{discard_incomplete, keep},
    upkeep::DATA_PARTS,
    upload::Upload,
    view::Tree,
};
use self::{
    messages::Ended,
    process::{Process, wait_with_output},
};

/// How long a command that transfers no data may take. restic 0.17 and later would retry an unreachable
/// repository for 15 minutes.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a transfer may make no progress. restic has no such limit for `sftp:`.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a backup for which an operator waits tries to get its lock, while another host is pruning.
const LOCK_ATTEMPTS: u32 = 60;
const LOCK_INTERVAL: Duration = Duration::from_secs(2);

pub struct Restic<'a> {
    program: PathBuf,
    repository: &'a Repository,
    project: &'a Name,
    brief_timeout: Duration,
    stall_timeout: Duration,
}

/// The error of a command that has found the repository locked by another one.
#[derive(Debug, thiserror::Error)]
#[error(
    "the repository is locked by {holder}. If that process has died, a backup or `restic unlock` removes \
     its lock after 30 minutes"
)]
pub struct Locked {
    holder: String,
}

impl<'a> Restic<'a> {
    /// Prepares to read a repository.
    pub fn new(repository: &'a Repository, project: &'a Name) -> Result<Self> {
        Ok(Self::with_program(require_installed()?, repository, project))
    }

    /// Prepares to write to a repository, which must be outside this host.
    pub fn for_writing(repository: &'a Repository, project: &'a Name) -> Result<Self> {
        repository.local_path().map_or(Ok(()), host::require_remote)?;
        Self::new(repository, project)
    }

    fn with_program(program: PathBuf, repository: &'a Repository, project: &'a Name) -> Self {
        Self { program, repository, project, brief_timeout: BRIEF_TIMEOUT, stall_timeout: STALL_TIMEOUT }
    }

    /// Creates the repository, but only on proof that there is none. restic 0.14 takes any error for an empty
    /// place, and would replace the key of all earlier backups.
    pub fn create(&self) -> Result<()> {
        let ended = self.run_briefly(&["cat", "config", "--no-lock"])?;
        if !self.is_absent(&ended) {
            self.require_success(&ended)?;
            bail!("the repository exists already");
        }
        self.require_success(&self.run_briefly(&["init"])?)
    }

    /// Lists the project's snapshots. Like all reads, it takes no lock, so that no other command can block a
    /// restore.
    pub fn list(&self) -> Result<Listing> {
        self.list_with(&["--no-lock"])
    }

    fn list_with(&self, options: &[&str]) -> Result<Listing> {
        let ended = self.run_briefly(&[&["snapshots", "--json", &self.tag()], options].concat())?;
        if self.is_absent(&ended) {
            return Ok(Listing::Missing(self.shown(&ended.cause())));
        }
        self.require_success(&ended)?;

        let snapshots = tags::parse_list(&ended.output)?;
        match ended.warning() {
            None => Ok(Listing::Snapshots(snapshots)),
            Some(why) => Ok(Listing::Incomplete { snapshots, why: self.shown(&why) }),
        }
    }

    /// Removes the locks of dead processes, and checks that a backup could take its own.
    pub fn prepare(&self) -> Result<()> {
        self.remove_stale_locks()?;
        self.require_success(&self.run_briefly(&["cat", "config"])?)
    }

    fn remove_stale_locks(&self) -> Result<()> {
        self.require_success(&self.run_briefly(&["unlock"])?)
    }

    /// Repeats an `attempt` for a while if the repository is locked.
    fn when_unlocked<T>(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        attempt: impl Fn() -> Result<T>,
    ) -> Result<T> {
        for _ in 1..LOCK_ATTEMPTS {
            match attempt() {
                Err(error) if error.is::<Locked>() && !is_cancelled() => self.remove_stale_locks()?,
                result => return result,
            }
            sleep(LOCK_INTERVAL);
        }
        attempt()
    }

    fn is_absent(&self, ended: &Ended) -> bool {
        ended.proves_absence(self.repository.uses_rclone())
    }

    fn tag(&self) -> String {
        format!("--tag=weft:{}", self.project)
    }

    fn file_name(&self) -> String {
        format!("{}.tar", self.project)
    }

    /// Returns a command that has the same environment in a login as under systemd.
    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", "/root");
        command.env("TZ", "UTC");
        command.envs(self.repository.variables()).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Runs a command that transfers no data. Unlike SIGKILL, SIGINT lets restic remove its lock.
    fn run_briefly(&self, arguments: &[&str]) -> Result<Ended> {
        let seconds = self.brief_timeout.as_secs();
        let mut command = self.command("timeout");
        command.args(["--signal=INT", "--kill-after=5", &seconds.to_string()]);

        let ended = wait_with_output(command.arg(&self.program).args(arguments))?;
        ensure!(!ended.has_timed_out(), "no answer within {seconds} s: {}", self.shown(&ended.cause()));
        Ok(ended)
    }

    /// Runs a command whose duration depends on the size of the repository.
    fn run(&self, arguments: &[&str]) -> Result<Ended> {
        Process::spawn(self.command(&self.program).args(arguments))?.wait_while_busy(self.stall_timeout)
    }

    fn require_success(&self, ended: &Ended) -> Result<()> {
        if ended.status.success() {
            return Ok(());
        }
        if let Some(holder) = ended.lock_holder() {
            return Err(Locked { holder: to_error_line(&self.repository.redact(&holder)) }.into());
        }
        Err(anyhow!(self.shown(&ended.cause())))
    }

    fn wait(&self, process: &mut Process) -> Result<()> {
        self.require_success(&process.wait_while_busy(self.stall_timeout)?)
    }

    /// Quotes one of restic's messages, without any secret.
    fn shown(&self, message: &str) -> String {
        format!("restic: {}", to_error_line(&self.repository.redact(message)))
    }
}
