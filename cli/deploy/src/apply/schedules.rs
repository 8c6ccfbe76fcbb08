//! Keeps a project's backup schedule on the hosts that have its data, and starts its backups.
//!
//! The store hosts have a copy too, which outlives a host with data, and says which copy is the true one.
//! Only the hosts with data get the repository's credentials, unless a host may run an older release.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use cli_common::output::{to_line, with_causes};
use cli_protocol::projects::{
    backups::{Assignment, Repository, Schedule, Versioned},
    release::{BackupMethod, Release},
    requests,
};
use cli_ssh::screen::Screen;
use futures_util::future::join_all;
use overlay_api::{backups::Status, containers::Name};
use tokio::sync::watch;

use crate::{
    cluster::{Cluster, Host, all},
    planning::needs,
    session::Session,
};

/// The reason why a schedule's repository cannot be opened.
pub(crate) const NO_CREDENTIALS: &str = "no host that responds has the repository's credentials";

/// What the responding hosts know of a project's backups.
pub(crate) struct Copies {
    pub(crate) newest: Versioned,
    pub(crate) statuses: BTreeMap<String, Status>,
}

pub(crate) async fn read(cluster: &Cluster, project: &Name) -> Result<Copies> {
    let read = async |host: &Host| host.request(requests::ReadSchedule { project: project.clone() }).await;
    let answers = all(cluster.docker_hosts().map(read)).await?;

    // A schedule says where the data goes, and is the environment of a program that runs as root. A worker
    // host must not decide that for the others.
    let has_store_host = cluster.docker_hosts().any(|host| host.listed.is_store);

    let mut copies = Copies { newest: Versioned::default(), statuses: BTreeMap::new() };
    let mut repositories = Vec::new();
    for (host, (assignment, status)) in cluster.docker_hosts().zip(answers) {
        copies.statuses.extend(status.map(|status| (host.name().to_owned(), status)));
        let Some(Assignment { versioned, .. }) = assignment else { continue };

        repositories.extend(versioned.schedule.iter().map(|schedule| schedule.repository.clone()));
        if (host.listed.is_store || !has_store_host) && versioned.version > copies.newest.version {
            copies.newest = versioned;
        }
    }

    if let Some(schedule) = &mut copies.newest.schedule
        && let Some(complete) = repositories.into_iter().find(|own| own.completes(&schedule.repository))
    {
        schedule.repository = complete;
    }
    Ok(copies)
}

/// Returns the hosts that have the project's data, or get some with the `upcoming` release.
pub(crate) fn data_hosts(session: &Session<'_>, upcoming: Option<&Release>) -> BTreeSet<String> {
    needs::hosts_with_data(&session.ledger(), session.history.current.iter().chain(upcoming))
}

/// Gives the schedule to the hosts that need it, and takes it from the others. Returns the reasons why a
/// host's backups would fail.
pub(crate) async fn distribute(
    session: &Session<'_>,
    versioned: &Versioned,
    data_hosts: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let (holders, others): (Vec<&Host>, Vec<&Host>) =
        session.cluster.docker_hosts().partition(|host| data_hosts.contains(host.name()));
    if let Some(schedule) = &versioned.schedule {
        // The last copy of the credentials must not be deleted.
        if holders.is_empty() {
            return Ok(Vec::new());
        }
        if !schedule.repository.has_credentials() {
            return Ok(vec![NO_CREDENTIALS.to_owned()]);
        }
    }

    let strips = versioned.schedule.is_some() && may_strip(session, data_hosts).await;
    let assign = async |host: &&Host| {
        let name = host.name().to_owned();
        let has_data = data_hosts.contains(&name);
        let versioned = if strips && !has_data { versioned.without_credentials() } else { versioned.clone() };
        let assignment = Assignment { versioned, host: name.clone(), has_data };

        let assignment = if has_data || host.listed.is_store { Some(assignment) } else { None };
        Ok(host.request(requests::Assign { assignment }).await?.map(|why| format!("{name}: {why}")))
    };
    let obstacles: Vec<String> = all(holders.iter().map(assign)).await?.into_iter().flatten().collect();
    all(others.iter().map(assign)).await?;
    Ok(obstacles)
}

/// Returns whether the store hosts can do without the credentials. The `cli` of release 0.8.0 passes their
/// copy on, so every host that has the data, or may get it, must refuse such a copy.
async fn may_strip(session: &Session<'_>, data_hosts: &BTreeSet<String>) -> bool {
    let cluster = &session.cluster;
    if data_hosts.iter().any(|name| cluster.down.contains_key(name) || cluster.skipped.contains(name)) {
        return false;
    }
    all(cluster.docker_hosts().map(|host| require_recent_agent(host, &session.project))).await.is_ok()
}

/// Fails if a host's agent is that of release 0.8.0 or older. A later build may have the same version number,
/// so this sends a request that changes nothing, and that those releases reject.
pub(crate) async fn require_recent_agent(host: &Host, project: &Name) -> Result<()> {
    host.request(requests::ReadHistory { project: project.clone() }).await.map(drop)
}

/// Lets the schedule follow the project's data. A failure does not stop the command, but sets its exit
/// code.
pub(crate) async fn follow(session: &Session<'_>, upcoming: Option<&Release>) {
    follow_with(session, upcoming, None).await;
}

/// Works like [`follow`]. The operator has `given` the settings of a repository, which the schedule takes
/// over if it has lost the credentials for that place with its hosts.
pub(crate) async fn follow_with(
    session: &Session<'_>,
    upcoming: Option<&Release>,
    given: Option<&Repository>,
) {
    let followed = async {
        let Copies { mut newest, .. } = read(&session.cluster, &session.project).await?;
        if newest.version == 0 {
            return Ok(Vec::new());
        }

        if let (Some(schedule), Some(given)) = (&newest.schedule, given)
            && !schedule.repository.has_credentials()
            && schedule.repository.place() == given.place()
        {
            newest = newest.successor(Some(Schedule { repository: given.clone(), ..schedule.clone() }), 0);
        }
        distribute(session, &newest, &data_hosts(session, upcoming)).await
    };

    let obstacles = followed.await.unwrap_or_else(|error| vec![with_causes(&error)]);
    let project = &session.project;
    for why in obstacles {
        let text = format!(
            "the scheduled backups will fail ({why}). When that is fixed, run `cli volume schedule {project}`"
        );
        session.print_shortfall("failing-schedule", text);
    }
}

/// Makes a backup on these hosts as their timers do, and returns the failures. The project must not be
/// locked. After a failure, the connections to the hosts are of no further use.
pub(crate) async fn back_up_now(
    cluster: &Cluster,
    screen: &Screen,
    project: &Name,
    hosts: &[String],
) -> Vec<String> {
    screen.progress("making a backup, which goes on even if you interrupt this command");
    let has_failed = watch::Sender::new(false);
    let back_up = async |name: &String| {
        let (host, project) = (cluster.host(name)?, project.clone());
        let mut status =
            host.request(requests::BackUpNow { project: project.clone(), reports_wait: true }).await?;
        if let Some(why) = &status.waiting {
            screen.step(&format!("{name} is waiting, because {}", to_line(why.as_str())));

            // A host with live copies would wait an hour for one that has failed.
            let mut failure = has_failed.subscribe();
            let ended = host.request(requests::AwaitBackup { project, attempts: status.attempts });
            status = tokio::select! {
                status = ended => status?,
                _ = failure.wait_for(|has_failed| *has_failed) => return Ok(()),
            };
        }

        let why = status.failure.as_ref().map(|why| to_line(why.as_str()));
        ensure!(why.is_none(), "{name}: {}", why.unwrap_or_default());
        screen.step(&format!("{name} has completed its backup"));
        Ok(())
    };

    let backups = hosts.iter().map(async |name| {
        let error = back_up(name).await.err()?;
        has_failed.send_replace(true);
        Some(with_causes(&error))
    });
    join_all(backups).await.into_iter().flatten().collect()
}

/// Fails if a host's agent could not read the release's `x-backup`.
pub(crate) fn require_methods(cluster: &Cluster, release: &Release) -> Result<()> {
    let is_new = |method: &BackupMethod| match method {
        BackupMethod::Live => false,
        BackupMethod::Dump(commands) => commands.in_place,
        BackupMethod::Skip => true,
    };
    if !release.backup_methods().any(|(_, _, method)| is_new(method)) {
        return Ok(());
    }
    cluster.docker_hosts().try_for_each(Host::require_own_release)
}
