//! Finds the host that a cluster loses, and chooses its successor.

use std::{fmt::Write as _, path::Path};

use cli_common::{hosts::Host, output::shell_word};
use cli_protocol::cluster::{files, packages::Software};
use overlay_api::{config::network::NetworkConfig, services::Registry};

use super::{Kind, Loss, Successor};
use crate::cluster::planning::{
    inspected::InspectedHost,
    layout::{Layout, Status},
    target::Target,
};

/// The placeholder for a host that the operator has yet to provide.
const NEW: &str = "NEW";

/// Returns the host of the store's only member, if it is unreachable.
pub(crate) fn lost_store_host(layout: &Layout) -> Option<Host> {
    let mut members = layout.survey.current_roster().list();
    members.retain(|host| host.is_store);

    let [only] = &members[..] else { return None };
    if layout.status == Status::Stopped && !layout.is_reached(only) { Some(only.clone()) } else { None }
}

impl Loss {
    /// Describes the host that `remove` or `replace` takes out of a working cluster. The operator has called
    /// it `name`.
    pub(crate) fn of_departure(layout: &Layout, name: &str) -> Option<Self> {
        if layout.status != Status::Working {
            return None;
        }

        let named = layout.targets.iter().find(|target| layout.survey.named.contains(&target.machine.ssh));
        let host = match (&layout.departing, named) {
            (Some(entry), _) => entry.host.name.clone(),
            // A host that has kept its binaries has probably lost only its keys.
            (None, Some(target)) if target.is_reinstalled && target.machine.needs_binaries() => {
                target.renamed_from.as_ref().unwrap_or(&target.host.name).clone()
            }
            (None, _) if layout.roster.hosts.iter().any(|entry| entry.host.is_called(name)) => return None,
            // An earlier run has removed the host.
            (None, _) => name.to_owned(),
        };

        let running = layout.departures.iter().find(|target| target.host.name == host);
        let kind = running.map_or(Kind::Dead, |target| Kind::Running { ssh: target.machine.ssh.clone() });
        let successor = match named {
            Some(target) => Successor::new(&target.host.name, &target.machine, true),
            None => suggestion(layout.targets.iter())?,
        };
        Some(Self::new(layout, host, kind, successor, layout.store.services.clone()))
    }

    /// Describes the loss of the store's only host. The new cluster is to be listed in `inventory`.
    pub(crate) fn of_store(layout: &Layout, inventory: &Path) -> Option<Self> {
        let lost = lost_store_host(layout)?;
        let mut machines = layout.survey.machines.iter();
        let new = machines.find(|machine| machine.is_named && !machine.belongs_to_cluster);

        // The store cannot be behind NAT.
        let successor = match new.map(|machine| &machine.inspected) {
            Some(machine) => Some(Successor::new(&machine.facts.name, machine, true)),
            None => suggestion(layout.targets.iter().filter(|target| target.host.site.is_none())),
        };
        let successor = successor.unwrap_or_else(|| Successor {
            name: NEW.to_owned(),
            ssh: format!("root@{NEW}"),
            is_new: true,
            ..Successor::default()
        });

        let mut up = format!("cli cluster up {}", shell_word(&successor.ssh));
        for Target { machine, .. } in layout.targets.iter().filter(|other| other.machine.ssh != successor.ssh)
        {
            let _ = write!(up, " {}", shell_word(&machine.ssh));
        }
        let _ = write!(up, " --list {}{}", shell_word(&inventory.to_string_lossy()), network_options(layout));

        let saved = layout.targets.iter().filter_map(|target| target.machine.file(files::SAVED_SERVICES));
        let saved = saved.filter_map(|json| serde_json::from_str(json).ok());
        let registry = saved.max_by_key(Registry::version).unwrap_or_default();
        Some(Self::new(layout, lost.name, Kind::Store { up }, successor, registry))
    }

    fn new(layout: &Layout, host: String, kind: Kind, successor: Successor, registry: Registry) -> Self {
        let names = layout.roster.hosts.iter().map(|entry| entry.host.name.clone());
        let survivors = names.filter(|name| *name != host).collect();

        let clocks = layout.targets.iter().map(|target| &target.machine);
        let now_ms = clocks.map(|machine| machine.facts.unix_ms - machine.clock_skew_ms).max();
        let now_s = now_ms.unwrap_or_default() / 1000;

        let was_store = matches!(kind, Kind::Store { .. })
            || layout.departing.as_ref().is_some_and(|entry| entry.host.is_store);
        let (backups, scheduled) = Default::default();
        Self { host, kind, was_store, successor, survivors, registry, backups, scheduled, now_s }
    }
}

/// Chooses the host that needs the least preparation. A tie goes to one without a store member.
fn suggestion<'a>(targets: impl Iterator<Item = &'a Target>) -> Option<Successor> {
    let best = targets.min_by_key(|Target { host, machine, .. }| {
        (machine.facts.docker.is_none(), host.site.is_some(), machine.facts.lacks_restic, host.is_store)
    })?;
    Some(Successor::new(&best.host.name, &best.machine, false))
}

/// Returns the options of `cli cluster up` that give a new cluster the present network and its protections.
fn network_options(layout: &Layout) -> String {
    let mut configs = layout.targets.iter().filter_map(|target| target.machine.file(files::CONFIG_IN_USE));
    let Some(config) = configs.find_map(|json| NetworkConfig::parse(json).ok()) else { return String::new() };

    let mut options = format!(" --network {}", config.network);
    if let Some((network, _)) = config.ipv6 {
        let _ = write!(options, " --ipv6-network {network}");
    }
    if config.backend.is_encrypted() {
        options += " --encrypt";
    }
    if config.is_isolated {
        options += " --isolate";
    }
    options
}

impl Successor {
    fn new(name: &str, InspectedHost { ssh, facts, .. }: &InspectedHost, is_new: bool) -> Self {
        let mut successor = Self { name: name.to_owned(), ssh: ssh.clone(), is_new, ..Self::default() };
        if facts.docker.is_none() {
            successor.docker_fix = Some(facts.docker_source.docker_advice(facts.package_manager));
        } else if facts.lacks_compose {
            successor.compose_fix = Some(facts.docker_source.compose_advice(facts.package_manager));
        }
        if facts.lacks_restic {
            successor.restic_fix = Some(Software::Restic.install_advice(facts.package_manager));
        }
        successor
    }
}
