//! Reads the facts about a running process from /proc.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use nix::time::{ClockId, clock_gettime};

use super::unit::{Unit, service_of_cgroup};

/// The unit of the times in /proc, which is the same on all architectures that Weft supports.
const TICK_MS: u64 = 10;

/// A process, by its directory in /proc.
pub(super) struct Process(pub(super) PathBuf);

impl Process {
    pub(super) fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let is_pid = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
        entries.filter(is_pid).map(|entry| Self(entry.path())).collect()
    }

    pub(super) fn text(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    pub(super) fn name(&self) -> String {
        self.text("comm").trim().to_owned()
    }

    /// Returns the name of the systemd service whose cgroup has the process.
    pub(super) fn unit(&self) -> Option<String> {
        service_of_cgroup(&self.text("cgroup"))
    }

    pub(super) fn is_main_of(&self, unit: &Unit) -> bool {
        self.0.ends_with(unit.get("MainPID"))
    }

    pub(super) fn arguments(&self) -> Vec<String> {
        self.text("cmdline").split_terminator('\0').skip(1).map(str::to_owned).collect()
    }

    pub(super) fn environment(&self) -> BTreeMap<String, String> {
        let text = self.text("environ");
        let pairs = text.split('\0').filter_map(|variable| variable.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Resolves a path in the process's settings.
    pub(super) fn resolve(&self, path: &str) -> Result<PathBuf> {
        Ok(fs::read_link(self.0.join("cwd"))?.join(path))
    }

    #[expect(clippy::disallowed_methods, reason = "/proc has only the time since the boot")]
    pub(super) fn started_at(&self) -> Option<SystemTime> {
        // This is the 22nd field. The second is the name in parentheses, which may have spaces.
        let stat = self.text("stat");
        let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;

        let uptime = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
        SystemTime::now().checked_sub(uptime.saturating_sub(Duration::from_millis(ticks * TICK_MS)))
    }
}
