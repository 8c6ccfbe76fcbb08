//! Refuses a release in which a service would start without its current data, according to the [`ledger`].
//! `docs/dev/deployments.md` has the table of the rules, for each kind of data and each event.

mod mounts;

use std::collections::BTreeSet;

use cli_common::section::english_list;
use cli_protocol::projects::{
    Container,
    release::{Release, Service},
};
use overlay_api::services::deployment::CopyIdentity;

use super::{
    HostState, Problems, World, dumps,
    homes::homes,
    ledger::{self, Presence},
    moves::{self, Move},
    usage::{Records, Usage, Usages},
};

/// The step of a command for which a release is checked.
#[derive(Debug, Clone, Copy)]
pub(super) enum Intent<'a> {
    /// A deployment, which may move data.
    Deploy,
    /// The rest of a deployment that has copied the data of these moves, and copies no more.
    AfterMoves(&'a [Move]),
    /// A rollback or a start, which returns to a recorded release, and moves nothing.
    Return,
}

/// Returns the problems of a release, and the moves that it still needs.
pub(super) fn check(
    release: &Release,
    world: &World,
    accepted: &BTreeSet<String>,
    intent: Intent<'_>,
) -> (Problems, Vec<Move>) {
    let services = &release.services;
    let usages = Usages::new(services);

    let (mut problems, mut moves) = (dumps::check(release, world, accepted), Vec::new());
    for group in usages.groups() {
        let is_accepted = group.iter().any(|name| accepted.contains(*name));
        let mut names: Vec<&str> =
            group.iter().copied().filter(|name| services[*name].total_replicas() > 0).collect();
        // A refusal names the database rather than its backup job.
        names.sort_by_key(|name| !services[*name].has_local_data());

        let moving = match intent {
            Intent::Deploy if !is_accepted => moves::find(&names, release, &usages, world),
            Intent::AfterMoves(finished) => {
                finished.iter().find(|moved| names.iter().any(|name| moved.services.contains(*name))).cloned()
            }
            Intent::Deploy | Intent::Return => None,
        };
        problems.extend(names.into_iter().find_map(|name| {
            let (service, usage) = (&services[name], usages.of(name));
            let records = usage.records(world);
            let check =
                Check { name, service, usage, records, moving: moving.as_ref(), release, world, intent };

            // Consent to one service's move does not cover the anonymous volumes of another.
            let is_accepted = is_accepted && (accepted.contains(name) || !check.loses_volumes());
            let why = if is_accepted { check.outdated_move() } else { check.any_problem() };
            Some(format!("{name}: {}", check.omitted_user().or(why)?))
        }));

        if matches!(intent, Intent::Deploy) {
            moves.extend(moving);
        }
    }
    (problems, moves)
}

struct Check<'a> {
    name: &'a str,
    service: &'a Service,
    usage: &'a Usage,
    /// The records of the data that the service can see.
    records: Records<'a>,
    /// The move of the service's data, which the `intent` shows to be planned or finished.
    moving: Option<&'a Move>,
    release: &'a Release,
    world: &'a World,
    intent: Intent<'a>,
}

impl Check<'_> {
    fn any_problem(&self) -> Option<String> {
        let homes = homes(self.name, self.service, self.usage, self.world);
        self.started_elsewhere(&homes)
            .or_else(|| match (self.moving, self.intent) {
                (Some(_), Intent::AfterMoves(_)) => self.outdated_move(),
                (Some(moving), _) => moving.problem(self.world, &self.flag()),
                (None, _) => homes.iter().find_map(|homes| self.new_host(homes)),
            })
            .or_else(|| self.lost_data())
            .or_else(|| self.changed_mount())
    }

    fn flag(&self) -> String {
        format!("--accept-data {}", self.name)
    }

    /// Returns the reachable hosts on which the service is to run.
    fn wanted_hosts(&self) -> impl Iterator<Item = (&String, &HostState)> {
        self.world.hosts.iter().filter(|(host, _)| self.service.replicas.contains_key(*host))
    }

    /// A service whose profile is not enabled would stay behind with the outdated copy.
    fn omitted_user(&self) -> Option<String> {
        let stays_behind = |(host, container): &(&String, &Container)| {
            let Some(other) = self.world.current_service(&container.service) else { return false };
            self.world.disabled.contains(&container.service)
                && !other.is_job
                && self.usage.shares_data(&Usage::of_service(&container.service, other))
                && !self.service.replicas.contains_key(*host)
        };

        let (host, container) = self.world.containers().find(stays_behind)?;
        Some(format!(
            "it shares its data with {}, which would stay on {host}. Enable that service's profile with \
             --profile, or remove the container {} there",
            container.service, container.name
        ))
    }

    /// The ledger cannot know what someone has done with Compose since the service was removed.
    fn started_elsewhere(&self, homes: &[BTreeSet<String>]) -> Option<String> {
        let homes = homes.first()?;
        let replicas = || self.world.replicas(self.name);
        if replicas().any(|(host, _)| homes.contains(host)) {
            return None;
        }

        let (host, _) =
            replicas().find(|(_, container)| container.is_adopted() && container.has_opened_data())?;
        Some(format!(
            "its data was on {}, but it has been started by hand on {host}. Set its x-hosts to the host \
             whose data is current, and add {}",
            english_list(homes),
            self.flag()
        ))
    }

    fn new_host(&self, homes: &BTreeSet<String>) -> Option<String> {
        let (target, _) = self.wanted_hosts().find(|(host, _)| !homes.contains(*host))?;
        let abandoned = homes.iter().find(|home| !self.service.replicas.contains_key(*home));

        // An interrupted first deployment has seeded the data on only some of its hosts.
        let is_established = !self.records.is_empty() || self.world.replicas(self.name).next().is_some();
        if abandoned.is_none() && !is_established {
            return None;
        }

        // A restore cannot add a copy beside that of another replica.
        let has_other_copy = homes.iter().any(|home| self.world.hosts.contains_key(home));
        let (homes, flag) = (english_list(homes), self.flag());
        let Some(source) = abandoned else {
            return Some(format!(
                "its data is on {homes}, and a replica on {target} would not have it. Weft does not \
                 replicate volumes. If the service does that itself, or needs no data, add {flag}"
            ));
        };
        if !self.world.hosts.contains_key(source) {
            let state =
                if self.world.skipped.contains(source) { "is skipped" } else { "has left the cluster" };
            let fix = if has_other_copy {
                format!("To start the replica on {target} without that data, add {flag}")
            } else {
                format!(
                    "To restore its backup, run `{} --host {target}`, and name the file if it is an archive. \
                     To start with whatever data {target} has, add {flag}",
                    self.world.restore_command()
                )
            };
            return Some(format!("its data is on {source}, which {state}. {fix}"));
        }

        let fix = match self.intent {
            Intent::Deploy => format!(
                "Data moves only from one host to one other, so change x-hosts in several deployments, or \
                 add {flag}"
            ),
            Intent::AfterMoves(_) => "It has appeared during this command: repeat the command".to_owned(),
            Intent::Return => {
                "A rollback moves no data: deploy the Compose file with the x-hosts that you want".to_owned()
            }
        };
        Some(format!("its data is on {source}, so it cannot simply start on {target}. {fix}"))
    }

    fn loses_volumes(&self) -> bool {
        self.wanted_hosts()
            .any(|(host, _)| !ledger::abandoned_volumes(self.name, self.service, host, self.world).is_empty())
    }

    /// An outdated copy is acceptable only if the current one is out of reach.
    fn outdated_move(&self) -> Option<String> {
        for (&key, &record) in &self.records {
            let is_outdated = |host: &str, state: &HostState| {
                // Only the operator knows which is newer, the recorded copy or that of a container started by
                // hand.
                let is_adopted = state.replicas(self.name).any(Container::is_adopted);
                !is_adopted && ledger::is_outdated(key, record, host, self.world)
            };
            let Some((target, _)) = self.wanted_hosts().find(|(host, state)| is_outdated(host, state)) else {
                continue;
            };

            // A copy that has vanished or was created anew cannot move.
            let can_move = |host: &String, identity: &CopyIdentity| {
                let is_intact = |state: &HostState| {
                    ledger::presence(key, identity, state, &self.world.ledger) == Presence::Intact
                };
                !self.service.replicas.contains_key(host) && self.world.hosts.get(host).is_some_and(is_intact)
            };
            let Some((source, _)) = record.current.iter().find(|(host, identity)| can_move(host, identity))
            else {
                continue;
            };

            let fix = if matches!(self.intent, Intent::AfterMoves(_)) && self.moving.is_some() {
                "repeat this command".to_owned()
            } else {
                format!(
                    "deploy without --accept-data. If other data is lost, first accept that with \
                     x-hosts: {source}"
                )
            };
            return Some(format!(
                "the copy of {key} on {target} is outdated, because the data has been in use on {source} \
                 since. To copy it again, {fix}"
            ));
        }
        None
    }

    fn lost_data(&self) -> Option<String> {
        let flag = self.flag();
        for (&key, &record) in &self.records {
            let shown = key.local_name().unwrap_or("its anonymous volume");
            for (host, state) in self.wanted_hosts() {
                let is_replaced = self.moving.is_some_and(|moving| moving.brings(key, host));
                if !is_replaced && ledger::is_outdated(key, record, host, self.world) {
                    return Some(format!(
                        "{host} has only an outdated copy of {shown}. Delete it, or add {flag} to start with \
                         it"
                    ));
                }

                let identity =
                    record.current.get(host).filter(|identity| **identity != CopyIdentity::Pending);
                let Some(identity) = identity else { continue };
                match ledger::presence(key, identity, state, &self.world.ledger) {
                    Presence::Intact => {}
                    Presence::Missing => {
                        return Some(format!(
                            "{host} no longer has {shown}. Run `{}`, or add {flag} to start with whatever \
                             data is there",
                            self.world.restore_command()
                        ));
                    }
                    Presence::Recreated => {
                        return Some(format!(
                            "{shown} on {host} has been created anew since the last deployment, so it may be \
                             empty or outdated. If it has the right data, add {flag}"
                        ));
                    }
                }
            }
        }
        None
    }
}
