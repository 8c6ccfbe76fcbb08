//! Decides which hosts a command cannot do without. A host that is down may be left out only if the store's
//! record, the history and the ledger show that the command has nothing to do there.
//! `docs/dev/deployments.md` explains why that is safe.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cli_protocol::projects::release::{History, Release, Service};
use overlay_api::services::deployment::{Deployment, Ledger};

use super::{World, item::Item, volumes};

/// The needed hosts. Each text completes the sentence "The host is needed, because ...".
pub(crate) type Needs = BTreeMap<String, String>;

/// A host that has a project's lock, or may have one.
pub(crate) struct Voter<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_store: bool,
    /// Whether this command can take that lock.
    pub(crate) is_locked: bool,
}

/// Returns whether any other command for which this holds must wait for one of the same locks.
pub(crate) fn has_majority(voters: &[Voter<'_>]) -> bool {
    let locked = voters.iter().filter(|voter| voter.is_locked).count();
    if 2 * locked != voters.len() {
        return 2 * locked > voters.len();
    }

    // A store member breaks the tie, because a cluster of two hosts cannot work without that host anyway.
    let first = voters.iter().min_by_key(|voter| (!voter.is_store, voter.name));
    first.is_some_and(|voter| voter.is_locked)
}

/// Returns why every host is needed, if the records do not show what the hosts have. `history` is `None` if
/// the responding hosts have only older ones than the store's record.
pub(crate) fn doubt(history: Option<&History>, world: &World) -> Option<&'static str> {
    let Some(history) = history else {
        return Some("it may have the project's newest history");
    };
    if history.phase.is_unfinished() {
        return Some("the unfinished deployment may have changed it");
    }
    if history.phase.is_restoring() {
        return Some("the interrupted restore may have changed it");
    }
    if world.record.generation == 0 && world.record.ledger.version == 0 {
        return Some("the store has no record of the project");
    }
    None
}

/// Returns the hosts of the selected services, or `None` if the record has no such service.
pub(crate) fn recorded_hosts(
    record: &Deployment,
    selects: impl Fn(&str) -> bool,
) -> Option<BTreeSet<&String>> {
    let services = record.services.iter().filter(|(name, _)| selects(name));
    let hosts: BTreeSet<&String> = services.flat_map(|(_, service)| service.replicas.keys()).collect();
    if hosts.is_empty() { None } else { Some(hosts) }
}

/// Returns the hosts that a command needs in order to stop, start or restart services. It leaves jobs alone.
pub(crate) fn of_services(names: &BTreeSet<String>, history: &History, world: &World) -> Needs {
    // A rollback leaves no other trace than this if it is interrupted.
    let may_be_rolling_back = history.generation > world.record.generation;
    let previous = if may_be_rolling_back { history.previous.as_ref() } else { None };

    let mut needs = Needs::new();
    for name in names {
        let releases = history.current.iter().chain(previous);
        let released = releases.filter_map(|release| release.services.get(name));
        let recorded = world.record.services.get(name).filter(|service| !service.is_job);

        let counts = released
            .filter(|service| !service.is_job)
            .flat_map(|service| &service.replicas)
            .chain(recorded.into_iter().flat_map(|service| &service.replicas));
        for (host, _) in counts.filter(|(_, count)| **count > 0) {
            needs.entry(host.clone()).or_insert_with(|| format!("it has a replica of {name}"));
        }
    }
    needs
}

/// Returns the hosts of those dependencies of which no replica is known to run.
pub(crate) fn of_dependencies(names: &BTreeSet<String>, history: &History, world: &World) -> Needs {
    let stopped = names.iter().filter(|name| !world.is_running(name)).cloned().collect();
    let mut needs = of_services(&stopped, history, world);
    for reason in needs.values_mut() {
        *reason += ", which is a dependency that --no-deps would leave out";
    }
    needs
}

/// Returns the host of a service's one-off container, among those that the operator `allows`.
pub(crate) fn one_off_host<'a>(
    name: &str,
    allows: impl Fn(&str) -> bool,
    world: &'a World,
) -> Option<&'a String> {
    let service = world.current_service(name)?;
    let replicas = service.replicas.iter().filter(|(_, count)| **count > 0);
    let hosts: Vec<&String> =
        replicas.map(|(host, _)| host).filter(|host| world.has_host(host) && allows(host)).collect();

    // Each host has its own data, so an outage must not decide which data the command gets.
    let sees_local_data = service.mounts.iter().any(|mount| mount.data.local_name().is_some());
    if sees_local_data || can_write_files(service) {
        return hosts.first().copied();
    }
    hosts.iter().find(|host| world.hosts.contains_key(**host)).or(hosts.first()).copied()
}

/// Returns the hosts that have some of the project's data, or may have.
pub(crate) fn of_data(world: &World) -> Needs {
    let mut needs = Needs::new();
    for item in volumes::items(&world.ledger) {
        let shown = volumes::shown(&item.key, &world.ledger, &world.project_dir);
        needs.entry(item.host).or_insert_with(|| format!("it has {shown}"));
    }

    // The ledger learns of a written file only when a command inspects its host.
    let services = world.current.iter().flat_map(|release| &release.services);
    for (name, service) in
        services.filter(|(_, service)| service.has_local_data() || can_write_files(service))
    {
        for (host, _) in service.replicas.iter().filter(|(_, count)| **count > 0) {
            needs.entry(host.clone()).or_insert_with(|| format!("{name} can write data there"));
        }
    }
    needs
}

/// Returns the hosts that have data according to the ledger, or on which one of the releases can write some.
pub(crate) fn hosts_with_data<'a>(
    ledger: &Ledger,
    releases: impl Iterator<Item = &'a Release>,
) -> BTreeSet<String> {
    let services = releases.flat_map(|release| release.services.values());
    let writers = services.filter(|service| service.has_local_data() || can_write_files(service));
    let replicas = writers.flat_map(|service| &service.replicas).filter(|(_, count)| **count > 0);

    let recorded = volumes::items(ledger).into_iter().map(|item| item.host);
    recorded.chain(replicas.map(|(host, _)| host.clone())).collect()
}

/// Returns the hosts with the project's data, and those to which the `saved` data may go instead. `chosen` is
/// as in [`volumes::destinations`].
pub(crate) fn of_restore(saved: &[Item], chosen: &BTreeMap<Option<String>, String>, world: &World) -> Needs {
    let mut needs = of_data(world);
    let present = volumes::items(&world.ledger);
    for item in saved {
        if present.iter().any(|own| own.key == item.key && world.hosts.contains_key(&own.host)) {
            continue;
        }

        let host = chosen.get(&Some(item.host.clone())).or(chosen.get(&None)).unwrap_or(&item.host);
        needs.entry(host.clone()).or_insert_with(|| "the restored data goes there".to_owned());
    }
    needs
}

fn can_write_files(service: &Service) -> bool {
    service.copies.iter().any(|copy| copy.is_writable)
}
