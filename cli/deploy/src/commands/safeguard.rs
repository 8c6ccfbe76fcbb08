//! Makes a backup before a deployment that may convert data, if the project's schedule stops nothing.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use cli_common::section::english_list;
use cli_protocol::projects::{
    backups::{Listing, Repository, newest},
    requests,
};

use crate::{
    apply::schedules,
    planning::{Plan, World, backups, volumes},
    session::Session,
};

pub(super) enum Safeguard {
    None,
    /// The text is a note that says why the deployment makes no backup, although the project has a schedule.
    Impossible(String),
    Backup {
        hosts: Vec<String>,
        repository: Repository,
    },
}

/// A backup that has been made.
pub(super) struct Made {
    /// The snapshot whose restore returns to the present data and release, if that is known.
    pub(super) snapshot: Option<String>,
}

impl Safeguard {
    pub(super) async fn plan(session: &Session<'_>, plan: &Plan, world: &World) -> Result<Self> {
        if world.current.is_none() || !backups::may_convert_data(plan, world) {
            return Ok(Self::None);
        }
        let Some(schedule) = schedules::read(&session.cluster, &session.project).await?.newest.schedule
        else {
            return Ok(Self::None);
        };

        let items = backups::scheduled_items(&schedule.excluded, world);
        let impossible =
            |why: String| Ok(Self::Impossible(format!("no backup is made first, because {why}")));
        for item in &items {
            if let Some(doubt) = volumes::doubt(item, world) {
                let shown = volumes::shown(&item.key, &world.ledger, &world.project_dir);
                return impossible(format!("{shown} {doubt}"));
            }
        }

        let stopped = backups::stopped_services(&items, world);
        if !stopped.is_empty() {
            let (stopped, project) = (english_list(stopped), &session.project);
            let mut why = format!("that would stop {stopped}. `cli volume schedule {project}` makes one");
            if let Some(note) = backups::outage_note(&items, world) {
                why = format!("{why}, and {note}");
            }
            return impossible(why);
        }

        let hosts: BTreeSet<String> = items.into_iter().map(|item| item.host).collect();
        if hosts.is_empty() {
            return Ok(Self::None);
        }
        Ok(Self::Backup { hosts: hosts.into_iter().collect(), repository: schedule.repository })
    }

    /// Returns the line of the plan, and adds to its notes.
    pub(super) fn describe(&self, notes: &mut Vec<String>) -> String {
        match self {
            Self::None => {}
            Self::Impossible(note) => notes.push(note.clone()),
            Self::Backup { repository, .. } => {
                return format!(
                    "  make a backup to {} first, unless you add --no-backup\n",
                    repository.shown()
                );
            }
        }
        String::new()
    }

    /// Makes the backup, if there is one. The containers may change meanwhile.
    pub(super) async fn run(self, session: &mut Session<'_>) -> Result<Option<Made>> {
        let Self::Backup { hosts, repository } = self else { return Ok(None) };
        let (screen, project) = (session.screen, session.project.clone());

        // The backup takes the lock itself. A restore would lose all that is written during a trial.
        let backup = session.without_locks(async |cluster| {
            let failures = schedules::back_up_now(cluster, screen, &project, &hosts, true).await;
            ensure!(
                failures.is_empty(),
                "the backup has failed: {}. To deploy without one, add --no-backup",
                failures.join(". ")
            );
            Ok(())
        });
        backup.await?;

        let request = requests::ListSnapshots { project: project.clone(), repository, is_for_writing: false };
        let mut made = Made { snapshot: None };
        if let Ok(Listing::Snapshots(snapshots)) = session.cluster.host(&hosts[0])?.request(request).await
            && let Some(snapshot) = newest(&snapshots)
        {
            let id = snapshot.short_id();
            screen
                .step(&format!("to return to this data, run `cli volume restore {project} --snapshot {id}`"));

            // The release of an unfinished deployment is not known, and may have damaged the data already.
            if !session.history.phase.is_unfinished() {
                made.snapshot = Some(id.to_owned());
            }
        }
        Ok(Some(made))
    }
}
