//! A daemon under test: started with its output in a file, killed and reaped when dropped.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command;
use crate::wait::{TIMEOUT, wait_for};

/// The unit of the kernel's CPU times: `USER_HZ` is 100 on every architecture Linux has today.
pub const CPU_TICK: Duration = Duration::from_millis(10);

/// Raises this process's limit on open files to the hard limit, and returns it.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn raise_file_limit() -> Result<u64> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    Ok(hard)
}

/// A running child process with its log.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command`; both outputs are appended to the file `log`.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn spawn(name: &str, mut command: Command, log: &Path) -> Result<Self> {
        let out = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("log of {name}: {}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::from(out.try_clone()?))
            .stderr(Stdio::from(out))
            .spawn()
            .with_context(|| format!("starting {name}: `{}`", command::line(&command)))?;
        Ok(Self { name: name.to_owned(), child, log: log.to_owned() })
    }

    /// The name given at the start, for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the log so far, including the output of earlier processes that used the same file.
    pub fn log(&self) -> String {
        std::fs::read(&self.log).map_or_default(|b| String::from_utf8_lossy(&b).into_owned())
    }

    /// Returns the last lines of the log, for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(25)..].join("\n");
        format!("--- last lines of {}'s log\n{tail}", self.name)
    }

    /// Waits for `probe` to succeed, at most `limit`, and gives up at once when the process exits.
    ///
    /// # Errors
    /// Fails if the process exits or `limit` expires. The error includes `what`, the probe's last error and
    /// the end of the log.
    pub fn wait_until<T>(
        &mut self,
        what: &str,
        limit: Duration,
        mut probe: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let mut ended = None;
        let outcome = wait_for(what, limit, || {
            if ended.is_none() {
                ended = self.child.try_wait()?;
            }
            if let Some(status) = ended {
                return Ok(Err(status));
            }
            probe(self).map(Ok)
        });
        match outcome {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(status)) => bail!("{} ended ({status}) before {what}\n{}", self.name, self.log_tail()),
            Err(reason) => Err(reason.context(self.log_tail())),
        }
    }

    /// Waits for a line of the log that contains `text`, and returns it.
    ///
    /// # Errors
    /// See [`Self::wait_until`].
    pub fn wait_for_log(&mut self, text: &str, limit: Duration) -> Result<String> {
        let find = |process: &Self| {
            process
                .log()
                .lines()
                .find(|line| line.contains(text))
                .map(str::to_owned)
                .context("not in the log")
        };
        // Check once more, because the process may have logged the text just before it exited.
        self.wait_until(&format!("`{text}` in the log"), limit, find)
            .or_else(|error| find(self).or(Err(error)))
    }

    /// Waits for the process to exit by itself.
    ///
    /// # Errors
    /// Fails if it has not exited within `limit`.
    pub fn wait_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let child = &mut self.child;
        let ended =
            wait_for(&format!("{} to end", self.name), limit, || child.try_wait()?.context("still running"));
        ended.map_err(|e| e.context(self.log_tail()))
    }

    /// Returns whether the process is still running.
    ///
    /// # Errors
    /// Fails if its status cannot be queried.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Sends a signal. With SIGSTOP, it returns once the process has stopped.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?);
        kill(pid, signal).with_context(|| format!("sending {signal} to {}", self.name))?;

        // The kernel hands the signal to one thread, and the others keep running until that one gets a CPU.
        if signal == Signal::SIGSTOP {
            wait_for(&format!("{} to stop", self.name), TIMEOUT, || self.check_stopped())?;
        }
        Ok(())
    }

    /// Fails unless the main thread has stopped or exited. The kernel stops all threads together.
    fn check_stopped(&self) -> Result<()> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let state = status.lines().find_map(|line| line.strip_prefix("State:\t")).unwrap_or_default();
        ensure!(state.starts_with(['T', 't', 'Z']), "its state is {state}");
        Ok(())
    }

    /// Kills the process with SIGKILL, and reaps it.
    ///
    /// # Errors
    /// Fails if it cannot be reaped.
    pub fn kill9(&mut self) -> Result<()> {
        self.child.kill().with_context(|| format!("kill -9 of {}", self.name))?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if it does not exit within `limit`.
    pub fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_exit(limit)
    }

    /// Returns the resident memory in KiB.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn resident_kib(&self) -> Result<u64> {
        self.memory_kib("VmRSS:")
    }

    /// Returns the peak resident memory in KiB.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn peak_kib(&self) -> Result<u64> {
        self.memory_kib("VmHWM:")
    }

    /// Returns the peak resident memory without file-backed pages, because the mapped share of the binary
    /// depends on the page cache.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn peak_data_kib(&self) -> Result<u64> {
        Ok(self.peak_kib()?.saturating_sub(self.memory_kib("RssFile:")?))
    }

    fn memory_kib(&self, field: &str) -> Result<u64> {
        let path = format!("/proc/{}/status", self.pid());
        let status = std::fs::read_to_string(&path).with_context(|| format!("{path} of {}", self.name))?;
        let line = status.lines().find_map(|l| l.strip_prefix(field)).context(field.to_owned())?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    }

    /// Returns the CPU time of all threads, including those that have exited. Its resolution is [`CPU_TICK`].
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn cpu_time(&self) -> Result<Duration> {
        let path = format!("/proc/{}/stat", self.pid());
        let stat = std::fs::read_to_string(&path).with_context(|| format!("{path} of {}", self.name))?;
        let ticks = stat_ticks(&stat).with_context(|| format!("{path}: {stat}"))?;
        Ok(CPU_TICK * ticks)
    }

    /// Returns the CPU time of the live threads in nanosecond resolution. [`Self::cpu_time`] instead charges
    /// a whole tick to the thread that runs when the clock ticks.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn threads_time(&self) -> Result<Duration> {
        let threads = format!("/proc/{}/task", self.pid());
        let mut nanoseconds = 0;
        for thread in std::fs::read_dir(&threads).with_context(|| format!("{threads} of {}", self.name))? {
            // The thread may have just exited.
            let time = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
            nanoseconds += time.split(' ').next().and_then(|time| time.parse().ok()).unwrap_or(0);
        }
        Ok(Duration::from_nanos(nanoseconds))
    }
}

/// Returns the sum of `utime` and `stime` from `/proc/PID/stat` (proc(5)). They are the 12th and 13th fields
/// after the name, which is in parentheses and may itself contain spaces and parentheses.
fn stat_ticks(stat: &str) -> Option<u32> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u32 = fields.next()?.parse().ok()?;
    let system: u32 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_any_process_name() {
        let stat = "7 (a) 9 (b) S 1 7 7 0 -1 4194560 201 0 0 0 31 11 5 6 20 0 3 0 1234 0 0";
        assert_eq!(stat_ticks(stat), Some(42));
        assert_eq!(stat_ticks("7 (a) S 1"), None);
    }
}
