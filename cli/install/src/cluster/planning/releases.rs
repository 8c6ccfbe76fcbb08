//! Refuses hosts whose release is older than the oldest one that `cli cluster` supports. All other modules
//! rely on this check, and never ask what a host's binaries can do. This module performs no I/O.

use cli_protocol::version::{OLDEST_SUPPORTED, UPGRADE_WITH_CLI, Version, unsupported_host};
use cli_ssh::finding::Finding;

use super::{
    inspected::InspectedHost,
    layout::{Layout, Status},
};

/// The version of this binary, and of the binaries that it installs.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Parses a version such as `0.7.0`. An invalid one compares as older than all releases.
pub(super) fn parse(version: &str) -> Option<Version> {
    version.parse().ok()
}

/// Returns the release of the host's binaries, unless they are missing or left over from a former cluster.
pub(super) fn installed(machine: &InspectedHost) -> Option<&str> {
    if machine.needs_binaries() {
        return None;
    }
    Some(machine.facts.weft.version.as_deref()?.trim_start_matches("cli "))
}

pub(super) fn is_too_old(version: &str) -> bool {
    parse(version) < Some(OLDEST_SUPPORTED)
}

pub(super) fn refusal(machine: &InspectedHost, version: &str, how: &str) -> Finding {
    Finding::fatal("version", &machine.facts.name, unsupported_host(Some(version), how))
}

/// Reports the machines that a command may change, and whose release is too old.
pub(crate) fn unsupported(layout: &Layout) -> Vec<Finding> {
    let targets = layout.targets.iter().chain(&layout.departures).chain(&layout.other_members);
    let mut machines: Vec<&InspectedHost> = targets.map(|target| &target.machine).collect();

    // Without the store, the roster may lack hosts of the cluster, or have their former addresses.
    if layout.status == Status::Stopped {
        let ours = layout.survey.machines.iter().filter(|machine| machine.belongs_to_cluster);
        machines.extend(ours.map(|machine| &machine.inspected));
    }
    machines.sort_by_key(|machine| &machine.ssh);
    machines.dedup_by(|one, other| one.ssh == other.ssh);

    let check = |machine: &InspectedHost| {
        let version = installed(machine).filter(|version| is_too_old(version))?;
        let how = match machine.facts.weft.package {
            Some(_) => "install the package of that release",
            None => UPGRADE_WITH_CLI,
        };
        Some(refusal(machine, version, how))
    };
    machines.into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for version in ["0.1.0", "0.6.0", "0.7.12", ""] {
            assert!(is_too_old(version), "{version}");
        }
        for version in ["0.8.0", "0.8.1", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION")] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
