//! Decides whether a packaged unit can stand in for the operator's own.

use std::collections::BTreeSet;

/// The directives that a packaged unit has too, whose effect shows in the daemon's process, or that have
/// none once the unit is retired.
const REPLACED: [&str; 27] = [
    "Alias",
    "Before",
    "Description",
    "Documentation",
    "Environment",
    "EnvironmentFile",
    "ExecStart",
    "Group",
    "KillMode",
    "LimitMEMLOCK",
    "LimitNOFILE",
    "NotifyAccess",
    "PermissionsStartOnly",
    "RequiredBy",
    "Restart",
    "RestartSec",
    "StartLimitBurst",
    "StartLimitInterval",
    "StartLimitIntervalSec",
    "SyslogIdentifier",
    "TimeoutSec",
    "TimeoutStartSec",
    "TimeoutStopSec",
    "Type",
    "User",
    "WantedBy",
    "WorkingDirectory",
];

/// How the names of the units begin that the packaged units wait for too, or that they replace.
const KNOWN_DEPENDENCIES: [&str; 8] =
    ["containerd.", "docker.", "etcd", "firewalld.", "flannel", "network", "overlayd", "store."];

/// The variables that systemd or a shell sets, that the packaged units set too, or that only Go programs,
/// etcdctl and the start scripts of flannel's packages read. A name that ends with `_` is a prefix.
const IRRELEVANT_VARIABLES: [&str; 24] = [
    "ETCDCTL_",
    "ETCD_UNSUPPORTED_ARCH",
    "FLANNEL_",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "HOME",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "LANG",
    "LANGUAGE",
    "LC_",
    "LOGNAME",
    "MEMORY_PRESSURE_",
    "NOTIFY_SOCKET",
    "PATH",
    "PWD",
    "SHELL",
    "SHLVL",
    "SYSTEMD_EXEC_PID",
    "USER",
    "WEFT_HANDOVER_SEC",
    "WEFT_WATCHDOG_SEC",
    "_",
];

/// The concatenated text of a unit and its drop-ins.
#[derive(Debug)]
pub struct UnitText(Vec<(String, String)>);

impl UnitText {
    pub fn parse(text: &str) -> Self {
        let lines: Vec<&str> =
            text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
        let joined = lines.join("\n").replace("\\\n", " ");
        let directives = joined.lines().filter_map(|line| line.split_once('='));
        Self(directives.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect())
    }

    /// Returns the directives whose effect would be lost, such as `MemoryMax=`.
    pub fn lost_directives(&self) -> BTreeSet<String> {
        let is_known = |unit: &&str| {
            let is_standard_target =
                ["local-fs.target", "remote-fs.target", "syslog.target", "time-sync.target"].contains(unit);
            is_standard_target || KNOWN_DEPENDENCIES.iter().any(|start| unit.starts_with(start))
        };

        let mut lost = BTreeSet::new();
        for (name, value) in &self.0 {
            // Weft's drop-in for Docker does the work of `mk-docker-opts.sh` and `cli docker-opts`.
            let writes_docker_options = name == "ExecStartPost" && value.contains("docker-opts");
            if name == "After" || name == "Wants" {
                let others = value.split_whitespace().filter(|unit| !is_known(unit));
                lost.extend(others.map(|unit| format!("{name}={unit}")));
            } else if !REPLACED.contains(&name.as_str()) && !writes_docker_options {
                lost.insert(format!("{name}="));
            }
        }
        lost
    }

    /// Returns whether a variable that sets no flag can be left out. That includes one that the command line
    /// expands, because the daemon's arguments already have its value.
    pub fn may_ignore(&self, variable: &str) -> bool {
        let is_listed = IRRELEVANT_VARIABLES
            .iter()
            .any(|name| variable == *name || name.ends_with('_') && variable.starts_with(name));

        let commands = self.0.iter().filter(|(name, _)| name == "ExecStart");
        let mut expanded = commands.flat_map(|(_, command)| command.split('$').skip(1)).filter_map(|rest| {
            rest.trim_start_matches('{')
                .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
                .next()
        });
        is_listed || expanded.any(|name| name == variable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLANNELD: &str = include_str!("../../../../../tests/tutorial/flanneld.service");

    #[test]
    fn tutorials_units_lose_nothing() {
        for unit in [include_str!("../../../../../tests/tutorial/etcd.service"), FLANNELD] {
            assert_eq!(UnitText::parse(unit).lost_directives(), BTreeSet::new());
        }
    }

    #[test]
    fn directives_of_etcds_packaged_units_lose_nothing() {
        let unit = "After=remote-fs.target time-sync.target\nPermissionsStartOnly=true\nAlias=etcd2.service";
        assert_eq!(UnitText::parse(unit).lost_directives(), BTreeSet::new());
    }

    #[test]
    fn dependency_on_another_program_is_noticed() {
        let unit = UnitText::parse(&format!("{FLANNELD}After=etcd.service vpn.service\nWants=vpn.service"));
        assert_eq!(Vec::from_iter(unit.lost_directives()), ["After=vpn.service", "Wants=vpn.service"]);
    }

    #[test]
    fn other_directives_and_variables_are_noticed() {
        let unit =
            UnitText::parse(&format!("{FLANNELD}MemoryMax=1G\n#Nice=1\nExecStartPost=/bin/hook \\\nA=1"));
        assert_eq!(Vec::from_iter(unit.lost_directives()), ["ExecStartPost=", "MemoryMax="]);

        for (variable, expected) in [("FLANNEL_OPTIONS", true), ("LC_ALL", true), ("FLANNEL", false)] {
            assert_eq!(unit.may_ignore(variable), expected, "{variable}");
        }
    }
}
