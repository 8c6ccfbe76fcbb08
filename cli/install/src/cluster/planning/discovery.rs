//! Plans the setting of the discovery API on each host. This module performs no I/O.
//!
//! The label prefixes are a variable in `overlayd.env`, so upgrades and restores keep them, and no host can
//! make another share more labels. `cli watch-containers` notices a change by itself.

use cli_protocol::cluster::files;
use cli_ssh::finding::Finding;
use overlay_api::{
    config::DEFAULT_DISCOVERY_SOCKET,
    containers::discovery::{Prefixes, VARIABLE},
};

use super::{dns, inspected::InspectedHost, target::Target};

/// The setting of the discovery API in a host's `overlayd.env`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Discovery {
    Off,
    On(Prefixes),
}

impl Discovery {
    fn parse(value: Option<&str>) -> Option<Self> {
        Some(Prefixes::parse_setting(value.unwrap_or_default()).ok()?.map_or(Self::Off, Self::On))
    }

    /// Returns the variable for `overlayd.env`.
    pub(crate) fn variable(&self) -> (&'static str, String) {
        match self {
            Self::Off => (VARIABLE, String::new()),
            Self::On(prefixes) => (VARIABLE, prefixes.to_string()),
        }
    }

    /// Describes the change to this setting for the printed plan.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Off => "disable the discovery API".to_owned(),
            Self::On(prefixes) => format!(
                "share the labels \"{prefixes}\" with all hosts, and serve the discovery API at \
                 {DEFAULT_DISCOVERY_SOCKET}"
            ),
        }
    }
}

fn setting(machine: &InspectedHost) -> Option<&str> {
    files::variable(machine.facts.weft.file(files::OVERLAYD_ENV), VARIABLE)
}

/// Returns the most common setting, for the hosts that have none. `Off` wins a tie.
pub(crate) fn of_cluster(targets: &[Target]) -> Option<Discovery> {
    let all: Vec<_> =
        targets.iter().filter_map(|target| Discovery::parse(Some(setting(&target.machine)?))).collect();
    let rank = |one: &&Discovery| (all.iter().filter(|other| other == one).count(), **one == Discovery::Off);
    all.iter().max_by_key(rank).cloned()
}

/// Returns the setting with which the host's overlayd must be restarted, if any.
pub(crate) fn work(
    machine: &InspectedHost,
    dns: &dns::Work,
    requested: Option<&Discovery>,
    inherited: Option<&Discovery>,
) -> Option<Discovery> {
    let written = Discovery::parse(setting(machine));
    let wanted = requested.or(if setting(machine).is_some() { written.as_ref() } else { inherited })?;
    // An interrupted command may have written the setting without the restart.
    let in_force = Discovery::parse(machine.facts.weft.in_force.get(VARIABLE).map(String::as_str));
    let is_done = written.as_ref() == Some(wanted) && (!machine.runs("overlayd") || in_force == written);
    let is_possible = *wanted == Discovery::Off || dns.results_in_dns(machine);
    (is_possible && !is_done).then(|| wanted.clone())
}

/// Reports the hosts on which `--discovery` cannot take effect.
pub(crate) fn check(Target { host, machine, .. }: &Target, dns: &dns::Work) -> Option<Finding> {
    let text = "it gets no discovery API, because it has no container runtime or DNS is disabled there";
    (!dns.results_in_dns(machine)).then(|| Finding::warning("names", &host.name, text))
}
