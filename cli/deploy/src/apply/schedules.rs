//! Keeps a project's backup schedule on the hosts that have its data, and starts its backups.
//!
//! The store hosts have a copy too, so that the schedule outlives a host with data. It contains secrets, so
//! no other host gets it, and neither does the store.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use cli_common::output::{to_line, with_causes};
use cli_protocol::projects::{
    backups::{Assignment, Versioned},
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
    for (host, (assignment, status)) in cluster.docker_hosts().zip(answers) {
        let trusted = assignment.filter(|_| host.listed.is_store || !has_store_host);
        if let Some(newer) = trusted.filter(|own| own.versioned.version > copies.newest.version) {
            copies.newest = newer.versioned;
        }
        copies.statuses.extend(status.map(|status| (host.name().to_owned(), status)));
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
    let (holders, others): (Vec<&Host>, Vec<&Host>) = session
        .cluster
        .docker_hosts()
        .partition(|host| host.listed.is_store || data_hosts.contains(host.name()));

    let assign = async |host: &&Host| {
        let name = host.name().to_owned();
        let has_data = data_hosts.contains(&name);
        let assignment = Some(Assignment { versioned: versioned.clone(), host: name.clone(), has_data });
        Ok(host.request(requests::Assign { assignment }).await?.map(|why| format!("{name}: {why}")))
    };
    let obstacles: Vec<String> = all(holders.iter().map(assign)).await?.into_iter().flatten().collect();

    // The last copy must not be deleted.
    if !holders.is_empty() || versioned.schedule.is_none() {
        all(others.iter().map(|host| host.request(requests::Assign { assignment: None }))).await?;
    }
    Ok(obstacles)
}

/// Lets the schedule follow the project's data. A failure does not stop the command, but sets its exit
/// code.
pub(crate) async fn follow(session: &Session<'_>, upcoming: Option<&Release>) {
    let followed = async {
        let Copies { newest, .. } = read(&session.cluster, &session.project).await?;
        if newest.version == 0 {
            return Ok(Vec::new());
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
/// locked. After a failure, the connections to the hosts are of no further use. With `leaves_trial`, a
/// host goes on to try new dumps by itself, and `cli health` has the result.
pub(crate) async fn back_up_now(
    cluster: &Cluster,
    screen: &Screen,
    project: &Name,
    hosts: &[String],
    leaves_trial: bool,
) -> Vec<String> {
    screen.progress("making a backup, which goes on even if you interrupt this command");
    let has_failed = watch::Sender::new(false);
    let back_up = async |name: &String| {
        let (host, project) = (cluster.host(name)?, project.clone());
        let mut status = host
            .request(requests::BackUpNow { project: project.clone(), reports_wait: true, leaves_trial })
            .await?;
        if let Some(why) = &status.waiting {
            screen.step(&format!("{name} is waiting, because {}", to_line(why.as_str())));

            // A host with live copies would wait an hour for one that has failed.
            let mut failure = has_failed.subscribe();
            let ended =
                host.request(requests::AwaitBackup { project, attempts: status.attempts, leaves_trial });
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
