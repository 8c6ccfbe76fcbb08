//! Says what the deployed projects lose with a host, and how to bring them back. These modules perform no
//! I/O.
//!
//! | Module | Responsibility |
//! |---|---|
//! | This one | Lists the host's services, data and roles, and the age of its backups |
//! | [`find`] | Finds the host and its successor in a layout |
//! | [`secrets`] | Names the secrets that stay on the host |
//! | [`steps`] | Writes the commands |

mod find;
mod secrets;
mod steps;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use cli_protocol::projects::{
    backups::{self, Schedule, Snapshot},
    data_names, project_dir,
};
use overlay_api::{
    backups::format_age,
    containers::Name,
    domains::INGRESS,
    services::{Registry, deployment::Deployment},
};

pub(crate) use self::find::lost_store_host;

/// A host that leaves the cluster, with the facts that the advice needs.
#[derive(Debug, Clone)]
pub(crate) struct Loss {
    host: String,
    kind: Kind,
    /// Whether the host ran a store member.
    was_store: bool,
    successor: Successor,
    /// The cluster's other hosts, without a new one.
    survivors: BTreeSet<String>,
    registry: Registry,
    /// The backups of the projects that [`Self::projects_with_data`] names.
    pub(crate) backups: BTreeMap<Name, Backups>,
    /// Those of [`Self::other_scheduled_projects`] whose credentials the other store hosts have, or may have.
    pub(crate) scheduled: BTreeSet<Name>,
    now_s: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    /// The host is dead, and the cluster goes on without it.
    Dead,
    /// The host still works. `ssh` is its destination.
    Running { ssh: String },
    /// The host had the store's only member, so the other hosts need a new cluster. `up` is the command that
    /// creates it.
    Store { up: String },
}

/// The host that takes over.
#[derive(Debug, Clone, Default)]
struct Successor {
    name: String,
    ssh: String,
    /// Whether the operator has named it as a new host. Otherwise, it is only a suggestion.
    is_new: bool,
    /// The commands that install Docker, if it has none.
    docker_fix: Option<String>,
    compose_fix: Option<String>,
    restic_fix: Option<String>,
}

/// The state of a project's scheduled backups.
#[derive(Debug, Clone)]
pub(crate) enum Backups {
    /// No host that responds has a schedule.
    Unscheduled,
    /// The schedule cannot be read, for this reason.
    Unknown(String),
    /// The schedule, and its snapshots or the reason why they cannot be listed.
    Scheduled(Schedule, Result<Vec<Snapshot>, String>),
}

/// The part of a project that is on the host.
struct Share<'a> {
    project: &'a Name,
    deployment: &'a Deployment,
    services: Vec<&'a str>,
    data: Vec<Data<'a>>,
    backups: &'a Backups,
}

struct Data<'a> {
    shown: String,
    /// The deployed services that write to it.
    writers: BTreeSet<&'a str>,
    /// Whether a replica on another host has its own copy.
    is_replicated: bool,
    /// Whether the backups leave it out.
    is_excluded: bool,
}

impl Loss {
    /// Returns the projects whose backups matter.
    pub(crate) fn projects_with_data(&self) -> Vec<Name> {
        let shares = self.shares().into_iter();
        let has_data = |share: &Share<'_>| match self.kind {
            Kind::Store { .. } => !share.deployment.ledger.data.is_empty(),
            Kind::Dead | Kind::Running { .. } => !share.data.is_empty(),
        };
        shares.filter(has_data).map(|share| share.project.clone()).collect()
    }

    /// Returns whether a host may get the credentials of a project's repository, because it has the project's
    /// data, or is about to.
    pub(crate) fn involves(&self, project: &Name, host: &str) -> bool {
        let mut records = self.registry.deployments[project].ledger.data.values();
        host == self.successor.name || records.any(|record| record.current.contains_key(host))
    }

    /// Returns the text that follows the plan. It is empty if no project is affected.
    pub(crate) fn describe(&self) -> String {
        let host = &self.host;
        let contents = self.describe_contents();
        let secrets = self.describe_secrets();
        let (verb, advice) = match self.kind {
            Kind::Store { .. } => ("had", self.way_back()),
            _ if contents.is_empty() => return secrets,
            Kind::Dead => ("had", self.way_back()),
            Kind::Running { .. } => ("has", self.way_to_move()),
        };
        if contents.is_empty() {
            secrets + &advice
        } else {
            format!("{host} {verb}\n{contents}{secrets}{advice}")
        }
    }

    /// Returns the text that ends the command, when the host has left. It repeats nothing of
    /// [`Self::describe`].
    pub(crate) fn describe_remaining_work(&self) -> String {
        let (host, rest) = (&self.host, self.way_back());
        match &self.kind {
            Kind::Running { ssh } if !self.projects_with_data().is_empty() => format!(
                "{host} still has its data, which is newer than any backup. To keep that data, add the host \
                 again with `cli cluster up {ssh}`, and move its services. The following steps do without \
                 it.\n{rest}"
            ),
            Kind::Dead if !rest.is_empty() && !self.describe_contents().is_empty() => {
                "To bring the applications back, follow the numbered steps below the plan now.".to_owned()
            }
            _ => rest,
        }
    }

    fn describe_contents(&self) -> String {
        let mut text = String::new();
        for share in self.shares() {
            let project = share.project;
            if !share.services.is_empty() {
                let _ = writeln!(text, "  services of {project}: {}", share.services.join(", "));
            }
            if !share.data.is_empty() {
                let names: Vec<String> = share.data.iter().map(Data::describe).collect();
                let age = self.describe_backups(share.backups);
                let _ = writeln!(text, "  data of {project}: {}. {age}", names.join(", "));
            }
        }

        if self.is_entry_host() && self.other_entry_hosts().is_empty() {
            text += "  the role of the only entry host, with the only key of its ACME account or internal \
                     CA\n";
        } else if self.is_entry_host() {
            text += "  the role of an entry host\n";
        }
        text
    }

    fn describe_backups(&self, backups: &Backups) -> String {
        let host = &self.host;
        match backups {
            Backups::Unscheduled => "No host that responds has a backup schedule for it".to_owned(),
            Backups::Unknown(why) => format!("Its backup schedule could not be read: {why}"),
            Backups::Scheduled(_, Err(why)) => {
                format!("The age of its backups is unknown, because the repository could not be read: {why}")
            }
            Backups::Scheduled(_, Ok(snapshots)) => match self.newest_snapshot(snapshots) {
                Some(newest) => {
                    format!("Its newest backup is {} old", format_age(self.now_s - newest.time_s))
                }
                None => format!("The repository has no backup from {host}"),
            },
        }
    }

    fn newest_snapshot<'a>(&self, snapshots: &'a [Snapshot]) -> Option<&'a Snapshot> {
        backups::newest(snapshots.iter().filter(|snapshot| snapshot.host == self.host))
    }

    /// Returns whether the backups are known to lack some data. Only the snapshots show what `x-backup`
    /// skips.
    fn is_left_out(&self, data: &str, backups: &Backups) -> bool {
        let Backups::Scheduled(schedule, snapshots) = backups else { return false };
        let snapshots = snapshots.as_deref().unwrap_or_default();
        let lacks_data =
            |snapshot: &Snapshot| snapshot.contents.as_ref().is_some_and(|own| !own.data.contains(data));

        schedule.excluded.iter().any(|name| name == data)
            || self.newest_snapshot(snapshots).is_some() && snapshots.iter().all(lacks_data)
    }

    fn is_entry_host(&self) -> bool {
        self.registry.entry_hosts().any(|name| *name == self.host)
    }

    fn other_entry_hosts(&self) -> BTreeSet<&str> {
        self.registry
            .entry_hosts()
            .filter(|name| self.survivors.contains(*name))
            .map(String::as_str)
            .collect()
    }

    /// Returns the share of each project, even if it is empty.
    fn shares(&self) -> Vec<Share<'_>> {
        let projects = self.registry.deployments.iter().filter(|(name, _)| name.as_str() != INGRESS);
        projects.map(|(project, deployment)| self.share(project, deployment)).collect()
    }

    fn share<'a>(&'a self, project: &'a Name, deployment: &'a Deployment) -> Share<'a> {
        let Deployment { services, ledger, .. } = deployment;
        let backups = self.backups.get(project).unwrap_or(&Backups::Unscheduled);
        let is_deployed = |name: &&String| services.get(*name).is_some_and(|own| !own.replicas.is_empty());

        let mut records: Vec<_> = ledger.data.iter().collect();
        records.retain(|(_, record)| !record.is_replaced && record.current.contains_key(&self.host));

        // Data inside other data is saved and restored with it.
        let mut data = Vec::new();
        for (key, record) in &records {
            if records.iter().any(|(outer, _)| key.is_inside(outer)) {
                continue;
            }

            let shown = data_names::shown(key, ledger, &format!("{}/", project_dir(project)));
            let parts = records.iter().filter(|(inner, _)| inner.is_within(key));
            let writers = parts.flat_map(|(_, part)| part.writers.keys()).filter(is_deployed);
            data.push(Data {
                writers: writers.map(String::as_str).collect(),
                is_replicated: record.current.keys().any(|host| self.survivors.contains(host)),
                is_excluded: self.is_left_out(&shown, backups),
                shown,
            });
        }

        let on_host = services.iter().filter(|(_, service)| service.replicas.contains_key(&self.host));
        let services = on_host.map(|(name, _)| name.as_str()).collect();
        Share { project, deployment, services, data, backups }
    }
}

impl Data<'_> {
    fn describe(&self) -> String {
        let shown = &self.shown;
        if self.is_excluded {
            format!("{shown} (excluded from the backups)")
        } else if self.is_replicated {
            format!("{shown} (another replica has its own copy)")
        } else {
            shown.clone()
        }
    }
}
