//! Runs the host's restic for one project. The credentials reach it only through its environment.

use std::{
    env, fmt,
    fs::File,
    io::{self, BufReader, Read, Seek as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::process::CommandExt as _,
    },
    path::Path,
    process::{Child, ChildStdout, Command, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::output::to_error_line;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, unshare},
    unistd::sethostname,
};
use overlay_api::containers::Name;
use serde::Deserialize;
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_common::host::boot_id;

use super::{Listing, Order, Repository, Retention, Snapshot, overtaken_orders};
use crate::cluster::packages::{PackageManager, Software};

/// How long a command that transfers no data may take, in seconds. restic 0.17 and later would retry an
/// unreachable repository for 15 minutes.
const TIMEOUT_S: u32 = 50;
/// How long a transfer may make no progress. restic has no such limit for `sftp:`.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The exit code of `timeout` when the time is up.
const TIMED_OUT: i32 = 124;
const ORDER_TAG: &str = "weft-order:";
/// The snapshots of this period before the newest one always stay. A backup right after an accident would
/// otherwise replace that day's good snapshot.
const KEEP_WITHIN: &str = "2d";
const BUFFER_BYTES: usize = 256 << 10;
/// The types of file systems that can be on another machine: NFS, CIFS, SMB2, Ceph, 9P and FUSE.
const REMOTE_FILE_SYSTEMS: [&str; 6] = ["6969", "ff534d42", "fe534d42", "c36400", "1021997", "65735546"];

pub struct Restic<'a> {
    repository: &'a Repository,
    project: &'a Name,
}

/// The error of a command that has found the repository locked by another one.
#[derive(Debug)]
pub struct Locked(String);

/// A running restic. Dropping it kills the process.
struct Process {
    child: Child,
    errors: File,
}

/// A snapshot in the making. It exists only after [`Self::commit`].
///
/// restic takes the end of its input for the end of the archive, and saves a snapshot even after a read
/// error. A *guard* process therefore keeps the pipe open, and kills restic if this process dies.
pub struct Upload<'a> {
    restic: &'a Restic<'a>,
    // The fields are dropped in this order, so restic is dead before its input ends.
    process: Process,
    guard: Process,
    pub input: File,
}

/// The output of `restic dump`. Services may be stopped while it is read, so a read cannot block for ever.
struct Download {
    output: ChildStdout,
    has_ended: bool,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl fmt::Display for Locked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Locked {}

/// Fails with the command that installs restic, unless this host has it.
pub fn require_installed() -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    if env::split_paths(&path).any(|directory| directory.join("restic").is_file()) {
        return Ok(());
    }

    let manager = PackageManager::detect(|path| Path::new(path).exists());
    bail!("restic is not installed. Run there: {}", Software::Restic.install_advice(manager))
}

/// Fails unless a directory is on another machine. A share that is not mounted looks like a local directory.
fn require_remote(directory: &str) -> Result<()> {
    ensure!(directory.starts_with('/'), "the repository {directory} is neither a URL nor an absolute path");

    let existing = Path::new(directory).ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let kind = Command::new("stat").args(["-f", "-c", "%t"]).arg(existing).output().context("stat")?.stdout;
    ensure!(
        REMOTE_FILE_SYSTEMS.contains(&String::from_utf8_lossy(&kind).trim()),
        "the repository {directory} is on this host's own disk, and would be lost with it: mount a network \
         file system there, or choose another location"
    );
    Ok(())
}

impl<'a> Restic<'a> {
    /// Prepares to read a repository.
    pub fn new(repository: &'a Repository, project: &'a Name) -> Result<Self> {
        require_installed()?;
        Ok(Self { repository, project })
    }

    /// Prepares to write to a repository, which must be outside this host.
    pub fn for_writing(repository: &'a Repository, project: &'a Name) -> Result<Self> {
        repository.local_path().map_or(Ok(()), require_remote)?;
        Self::new(repository, project)
    }

    fn tag(&self) -> String {
        format!("--tag=weft:{}", self.project)
    }

    fn file_name(&self) -> String {
        format!("{}.tar", self.project)
    }

    /// Returns a command that has the same environment in a login as under systemd.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", "/root");
        command.envs(self.repository.variables()).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Runs a command that transfers no data, and returns its output. Unlike SIGKILL, SIGINT lets restic
    /// remove its lock.
    fn run_briefly(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = self.command("timeout");
        command.args(["--signal=INT", "--kill-after=5", &TIMEOUT_S.to_string(), "restic"]).args(arguments);
        let mut process = Process::spawn(command.stdout(Stdio::piped()))?;

        let mut output = Vec::new();
        process.child.stdout.take().context("restic has no output")?.read_to_end(&mut output)?;
        self.wait(&mut process)?;
        Ok(output)
    }

    fn check(&self, status: ExitStatus, errors: &str) -> Result<()> {
        if status.success() {
            return Ok(());
        }

        let has_timed_out = status.code() == Some(TIMED_OUT);
        let mut why = cause(errors, has_timed_out).unwrap_or_else(|| status.to_string());
        if has_timed_out {
            why = format!("no answer within {TIMEOUT_S} s: {why}");
        }

        let message = format!("restic: {}", to_error_line(&self.repository.redact(&why)));
        if errors.contains("repository is already locked") {
            return Err(Locked(message).into());
        }
        if !has_timed_out && errors.contains("Is there a repository at the following location?") {
            return Err(io::Error::new(io::ErrorKind::NotFound, message).into());
        }
        Err(anyhow!(message))
    }

    fn wait(&self, process: &mut Process) -> Result<()> {
        let status = process.child.wait()?;

        let mut errors = Vec::new();
        process.errors.rewind()?;
        process.errors.read_to_end(&mut errors)?;
        self.check(status, &String::from_utf8_lossy(&errors))
    }

    pub fn init(&self) -> Result<()> {
        self.run_briefly(&["init"]).map(drop)
    }

    /// Lists the project's snapshots. Like all reads, it takes no lock, so that no other command can block a
    /// restore.
    pub fn list(&self) -> Result<Listing> {
        let json = match self.run_briefly(&["snapshots", "--no-lock", "--json", &self.tag()]) {
            Err(error) if is_missing(&error) => return Ok(Listing::Missing(error.to_string())),
            listed => listed?,
        };

        let listed: Option<Vec<Listed>> =
            serde_json::from_slice(&json).context("restic's list is invalid")?;
        let snapshots = listed.into_iter().flatten().map(Listed::into_snapshot);
        let mut snapshots = snapshots.collect::<Result<Vec<_>>>()?;
        snapshots.sort_by_key(|snapshot| snapshot.time_s);
        Ok(Listing::Snapshots(snapshots))
    }

    /// Removes the locks of dead processes, and checks that a backup could take its own.
    pub fn prepare(&self) -> Result<()> {
        self.run_briefly(&["unlock"])?;
        self.run_briefly(&["cat", "config"]).map(drop)
    }

    /// Lets `consume` read a snapshot's archive. It must verify what it reads, and need not read all of it.
    /// This is for the agent, whose operator waits without a word. It gives up if that operator has gone.
    pub fn read<T>(&self, id: &str, consume: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        let mut command = self.command("restic");
        command.args(["dump", "--no-lock", "--", id, &format!("/{}", self.file_name())]);
        let mut process = Process::spawn(command.stdout(Stdio::piped()))?;

        let output = process.child.stdout.take().context("restic has no output")?;
        let mut output = BufReader::with_capacity(BUFFER_BYTES, Download { output, has_ended: false });
        let consumed = consume(&mut output);

        // If the output has ended early, restic knows why.
        if consumed.is_err() && output.get_ref().has_ended {
            self.wait(&mut process)?;
        }
        consumed
    }

    pub fn upload(&'a self, host: &str, order: Order) -> Result<Upload<'a>> {
        let (reader, writer) = io::pipe()?;
        let mut command = self.command("restic");
        command.args(["backup", "--quiet", "--stdin", &format!("--stdin-filename={}", self.file_name())]);
        command.args([format!("--host={host}"), self.tag()]);
        command.arg(format!("--tag={}", order_tag(order)));
        let process = Process::spawn(command.stdin(reader))?;

        // The guard's input closes when this process ends.
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", r#"trap '' HUP INT TERM; read end; kill -9 "$0""#]);
        guard.arg(process.child.id().to_string()).process_group(0);
        let guard = Process::spawn(guard.stdin(Stdio::piped()).stdout(writer.try_clone()?))?;
        Ok(Upload { restic: self, process, guard, input: OwnedFd::from(writer).into() })
    }

    /// Deletes the host's snapshots that the retention does not keep.
    pub fn forget(&self, host: &str, retention: Retention) -> Result<()> {
        self.run_briefly(&["unlock"])?;

        let Retention { daily, weekly, monthly } = retention;
        let mut command = self.command("restic");
        command.args(["forget", "--quiet", "--prune", &format!("--host={host}"), &self.tag()]);
        command.args([
            format!("--keep-within={KEEP_WITHIN}"),
            format!("--keep-daily={daily}"),
            format!("--keep-weekly={weekly}"),
            format!("--keep-monthly={monthly}"),
        ]);

        // restic keeps a day's last snapshot, even if a replaced host of the same name has made that one.
        if let Listing::Snapshots(snapshots) = self.list()? {
            let protected = overtaken_orders(&snapshots, host).into_iter().map(order_tag);
            command.args(protected.map(|tag| format!("--keep-tag={tag}")));
        }
        self.wait(&mut Process::spawn(&mut command)?)
    }
}

fn order_tag(order: Order) -> String {
    format!("{ORDER_TAG}{}.{}", order.schedule, order.ledger)
}

fn is_missing(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns the line of restic's messages that names the cause of a failure.
fn cause(errors: &str, has_timed_out: bool) -> Option<String> {
    // With `--json`, later releases write their last words as an object.
    let unwrap = |line: &str| match serde_json::from_str::<Value>(line) {
        Ok(object) => object["message"].as_str().unwrap_or(line).lines().next().unwrap_or(line).to_owned(),
        Err(_) => line.trim().to_owned(),
    };
    let lines: Vec<String> = errors.lines().map(unwrap).filter(|line| !line.is_empty()).collect();

    // After a timeout, the fatal error is only the interruption. The first retry has the cause.
    let fatal = lines.iter().find_map(|line| line.strip_prefix("Fatal: ")).filter(|_| !has_timed_out);

    // ssh also prints the server's banner, so its last line counts, and only if it has failed.
    let mut from_ssh = lines.iter().rev().filter_map(|line| line.strip_prefix("subprocess "));
    let ssh_failure = from_ssh.next().filter(|_| errors.contains("unable to start the sftp session"));
    let own = lines.iter().find(|line| !line.starts_with("subprocess "));
    ssh_failure.or(fatal).or(own.map(String::as_str)).map(str::to_owned)
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let operator = io::stdin();
        let mut sources =
            [operator.as_fd(), self.output.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let limit = PollTimeout::try_from(STALL_TIMEOUT).unwrap_or(PollTimeout::MAX);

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

impl Listed {
    fn into_snapshot(self) -> Result<Snapshot> {
        let parse = |tag: &String| {
            let (schedule, ledger) = tag.strip_prefix(ORDER_TAG)?.split_once('.')?;
            Some(Order { schedule: schedule.parse().ok()?, ledger: ledger.parse().ok()? })
        };
        let time = OffsetDateTime::parse(&self.time, &Rfc3339).context("a snapshot has an invalid time")?;
        let order = self.tags.iter().find_map(parse).unwrap_or_default();
        Ok(Snapshot { id: self.id, host: self.hostname, time_s: time.unix_timestamp(), order })
    }
}

impl Process {
    fn spawn(command: &mut Command) -> Result<Self> {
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

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Upload<'_> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_found_among_other_messages() {
        let banner = "subprocess ssh: Authorized use only";
        let sftp = "subprocess ssh: Permission denied\nFatal: unable to start the sftp session, error: EOF";
        let retry = "Stat(<config/>) returned error, retrying after 1s: connection refused";
        for (rest, has_timed_out, expected) in [
            ("Fatal: wrong password or no key found", false, "wrong password or no key found"),
            (r#"{"code":12,"message":"Fatal: wrong password\nmore"}"#, false, "wrong password"),
            (sftp, false, "ssh: Permission denied"),
            (&format!("{retry}\nFatal: context canceled"), true, retry),
        ] {
            assert_eq!(cause(&format!("{banner}\n{rest}\n"), has_timed_out).as_deref(), Some(expected));
        }
    }
}
