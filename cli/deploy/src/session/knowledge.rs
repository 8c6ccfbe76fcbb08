//! Combines the copies of a project's state, for a [`Session`](super::Session) and for the backup that a host
//! makes alone.

use std::{collections::BTreeSet, fs};

use anyhow::{Result, ensure};
use cli_protocol::projects::{
    Peer,
    probes::Baseline,
    project_dir,
    release::{Data, History, require_known_format},
    requests,
};
use nix::unistd::{User, getuid};
use overlay_api::{
    containers::Name,
    services::{
        Registry,
        deployment::{Deployment, Ledger},
    },
};

use crate::planning::{World, ledger, migration};

/// What is recorded about a project, before any host is inspected.
pub(crate) struct Knowledge {
    pub(crate) history: History,
    /// Whether a host has a history that is as new as the store's record. Otherwise `history` is empty.
    pub(crate) has_history: bool,
    pub(crate) record: Deployment,
    pub(crate) ledger: Ledger,
}

impl Knowledge {
    /// Chooses the newest of the hosts' `copies` of the history, and the newest ledger.
    pub(crate) fn newest(project: &Name, copies: Vec<History>, registry: &Registry) -> Result<Self> {
        copies.iter().try_for_each(|copy| require_known_format(copy.format))?;

        let record = registry.deployments.get(project).cloned().unwrap_or_default();
        let generation = record.generation;
        let newest = copies
            .into_iter()
            .max_by_key(|copy| copy.generation)
            .filter(|copy| copy.generation >= generation);
        let has_history = newest.is_some();
        let mut history = newest.unwrap_or(History { generation, ..History::default() });
        if !history.phase.is_unfinished() {
            // A baseline that an earlier command has left behind is outdated.
            history.baseline = Baseline::default();
        }

        let ledger =
            if history.ledger.version > record.ledger.version { &history.ledger } else { &record.ledger };
        Ok(Self { ledger: ledger.clone(), history, has_history, record })
    }
}

pub(crate) fn lock_request(project: &Name) -> requests::Lock {
    requests::Lock { project: project.clone(), holder: operator(), caller: Peer::own() }
}

/// Returns the user and the machine that run this command.
fn operator() -> String {
    let uid = getuid();
    let user = User::from_uid(uid).ok().flatten().map_or(uid.to_string(), |user| user.name);
    format!("{user}@{}", fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim())
}

pub(crate) fn require_complete_restore(history: &History) -> Result<()> {
    ensure!(
        !history.phase.is_restoring(),
        "a restore was interrupted, so the data may be from different times: repeat `cli volume restore`, or \
         run `cli deploy` with --accept-data to go on with that data"
    );
    Ok(())
}

/// Returns a world without hosts, and the names of the data that their surveys must look for.
pub(crate) fn begin_survey(
    project: &Name,
    history: &History,
    record: Deployment,
    ledger: Ledger,
) -> (World, BTreeSet<String>) {
    let mut data = ledger::names(&ledger);
    data.extend(record.services.values().flat_map(|service| service.data.iter().cloned()));
    let written = history.services().flat_map(|(_, service)| service.written_data());
    data.extend(written.filter_map(Data::local_name).map(str::to_owned));

    let world = World {
        project_dir: format!("{}/", project_dir(project)),
        record,
        ledger,
        current: history.current.clone(),
        ..World::default()
    };
    (world, data)
}

/// Converts an older project, and completes the ledger with the facts that the surveys have found.
pub(crate) fn end_survey(world: &mut World) {
    world.ignore_parents();
    migration::convert(world);
    world.ledger = ledger::observe(world);
}

#[cfg(test)]
mod tests {
    use cli_protocol::projects::release::FORMAT;

    use super::*;

    #[test]
    fn later_format_on_any_host_is_refused() -> Result<()> {
        let (project, registry) = ("shop".parse()?, Registry::default());
        let copy = |format, generation| History { format, generation, ..History::default() };
        Knowledge::newest(&project, vec![copy(0, 1), copy(FORMAT, 2)], &registry)?;

        let refused = Knowledge::newest(&project, vec![copy(FORMAT + 1, 1), copy(FORMAT, 2)], &registry);
        assert!(refused.is_err_and(|error| error.to_string().starts_with("a later release of Weft")));
        Ok(())
    }
}
