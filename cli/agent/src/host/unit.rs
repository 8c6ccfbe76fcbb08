//! Reads the properties of a systemd unit.

use cli_common::{process::Process, run::try_stdout};

/// The output of `systemctl show` for a unit.
pub(super) struct Unit(pub(super) String);

impl Unit {
    pub(super) async fn loaded(name: &str) -> Option<Self> {
        let properties = "--property=LoadState,ActiveState,SubState,ExecStart,FragmentPath,DropInPaths,\
            Environment,EnvironmentFiles,MainPID,Transient,BoundBy";
        let unit = Self(try_stdout(&["systemctl", "show", properties, name]).await?);
        (unit.get("LoadState") == "loaded").then_some(unit)
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    pub(super) fn has_main(&self, process: &Process) -> bool {
        process.0.ends_with(self.get("MainPID"))
    }

    /// Returns the path of each environment file, and whether the file may be missing.
    pub(super) fn optional_environment_files(&self) -> impl Iterator<Item = (&str, bool)> {
        // systemd 219 prints this property in the singular.
        let lines = self.all("EnvironmentFiles").chain(self.all("EnvironmentFile"));
        lines.filter_map(|line| line.split_once(" (")).map(|(path, note)| (path, note.contains("=yes")))
    }

    pub(super) fn environment_files(&self) -> impl Iterator<Item = &str> {
        self.optional_environment_files().map(|(path, _)| path)
    }
}
