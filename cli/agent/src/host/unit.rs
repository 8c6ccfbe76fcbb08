//! Reads the properties of a systemd unit.

use cli_common::run::try_stdout;

/// Returns the name of the service that a process belongs to, from the text of its `/proc/PID/cgroup`.
pub(super) fn service_of_cgroup(cgroup: &str) -> Option<String> {
    // The innermost service counts, because a user's manager and a system container are services too.
    cgroup.rsplit(['/', '\n']).find_map(|part| part.strip_suffix(".service")).map(str::to_owned)
}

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
