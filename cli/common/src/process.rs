//! Reads the facts about a running process from /proc.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use nix::time::{ClockId, clock_gettime};

/// The unit of the times in /proc, which is the same on all architectures that Weft supports.
const TICK_MS: u64 = 10;

/// Returns the name of the service that a process belongs to, from the text of its `/proc/PID/cgroup`.
fn service_of_cgroup(cgroup: &str) -> Option<String> {
    // The innermost service counts, because a user's manager and a system container are services too.
    cgroup.rsplit(['/', '\n']).find_map(|part| part.strip_suffix(".service")).map(str::to_owned)
}

/// A process, by its directory in /proc.
pub struct Process(pub PathBuf);

impl Process {
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.map(|entry| Self(entry.path())).filter(|process| process.id().is_some()).collect()
    }

    pub fn with_id(id: impl Display) -> Self {
        Self(format!("/proc/{id}").into())
    }

    pub fn id(&self) -> Option<i32> {
        self.0.file_name()?.to_str()?.parse().ok()
    }

    pub fn text(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    pub fn name(&self) -> String {
        self.text("comm").trim().to_owned()
    }

    /// Returns the name of the systemd service whose cgroup has the process.
    pub fn unit(&self) -> Option<String> {
        service_of_cgroup(&self.text("cgroup"))
    }

    /// Returns the path of the binary, even if that has been replaced since the start.
    pub fn program(&self) -> Result<String> {
        let path = fs::read_link(self.0.join("exe"))?.display().to_string();
        Ok(path.trim_end_matches(" (deleted)").to_owned())
    }

    /// Returns whether the process is in this thread's network namespace.
    pub fn shares_network(&self) -> bool {
        let own = fs::read_link("/proc/thread-self/ns/net").ok();
        own.is_some() && fs::read_link(self.0.join("ns/net")).ok() == own
    }

    pub fn arguments(&self) -> Vec<String> {
        self.text("cmdline").split_terminator('\0').skip(1).map(str::to_owned).collect()
    }

    pub fn environment(&self) -> BTreeMap<String, String> {
        let text = self.text("environ");
        let pairs = text.split('\0').filter_map(|variable| variable.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Resolves a path in the process's settings.
    pub fn resolve(&self, path: &str) -> Result<PathBuf> {
        Ok(fs::read_link(self.0.join("cwd"))?.join(path))
    }

    #[expect(clippy::disallowed_methods, reason = "/proc has only the time since the boot")]
    pub fn started_at(&self) -> Option<SystemTime> {
        // This is the 22nd field. The second is the name in parentheses, which may have spaces.
        let stat = self.text("stat");
        let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;

        let uptime = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
        SystemTime::now().checked_sub(uptime.saturating_sub(Duration::from_millis(ticks * TICK_MS)))
    }
}
