//! Tries the dumps in a new snapshot, unless this host has already loaded one with the same image and
//! commands.

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    backups::{Schedule, files, newest},
    requests,
};
use cli_restic::Restic;
use cli_ssh::screen::Screen;

use super::readable_snapshots;
use crate::{
    apply::dumps::follow_trial,
    cluster::Agent,
    commands::volume::Manifest,
    planning::trials::{self, PORT_TIMEOUT},
};

pub(super) async fn try_new_dumps(
    restic: &Restic<'_>,
    screen: &Screen,
    host: &str,
    schedule: &Schedule,
    manifest: &Manifest,
) -> Result<()> {
    // The images of an unfinished deployment are not known, so a later backup makes the trial.
    let Some(release) = &manifest.release else { return Ok(()) };
    let project = &manifest.project;
    let trials = trials::plan(project, &manifest.items, release, PORT_TIMEOUT);
    let passed = files::read_passed_trials(project);
    if trials.iter().all(|trial| passed.contains(&trial.hash)) {
        return Ok(());
    }

    let snapshots = readable_snapshots(restic)?;
    let own = snapshots.iter().filter(|snapshot| snapshot.host == host && snapshot.follows_s.is_none());
    let snapshot = newest(own).context("the repository does not list it")?;

    let agent = Agent::start_here(host).await.context("cannot start the agent")?;
    agent.request(requests::Describe).await?;
    for trial in trials.iter().filter(|trial| !passed.contains(&trial.hash)) {
        for (position, _) in manifest.items.iter().enumerate().filter(|(_, item)| trial.loads(item)) {
            // Another host may be deleting its old snapshots, and restic then moves data to new files.
            let fetch = manifest.fetch_dump(position, &schedule.repository, snapshot);
            if agent.request(fetch.clone()).await.is_err() {
                agent.request(fetch).await?;
            }
        }
        follow_trial(screen, trial, agent.request(requests::TryDumps(trial.loader.clone()))).await?;
    }
    files::write_passed_trials(project, &trials.into_iter().map(|trial| trial.hash).collect())
}
