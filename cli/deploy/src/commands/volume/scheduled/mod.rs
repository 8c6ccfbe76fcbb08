//! `cli volume run-schedule`: the command that a host's timer runs. It makes the same backup as
//! `cli volume backup`, but only of this host's data, and needs neither another host nor the store.
//!
//! This module performs the steps that [`phases`] chooses, and records their results for `cli health`.

mod load;
mod phases;
mod save;

use std::{collections::BTreeSet, env, time::Duration};

use anyhow::{Context as _, Result};
use cli_common::{
    exit::Exit,
    output::{OutputFormat, with_causes},
    section::english_list,
};
use cli_protocol::projects::backups::{Assignment, INTERRUPTED, Listing, Schedule, Snapshot, files};
use cli_restic::{DATA_PARTS, Locked, Restic};
use cli_ssh::screen::Screen;
use overlay_api::{backups::Status, containers::Name};
use time::OffsetDateTime;
use tokio::time::sleep;

use self::phases::{Action, Outcome, Phase, Report, Times};
use super::{Manifest, backup::is_interruption};
use crate::{args::RunScheduleArgs, planning::snapshots};

/// Hosts that have begun in the same instant wait for different times.
const MAX_JITTER_MS: u64 = 8000;

/// One run of the timer.
struct Run<'a> {
    project: &'a Name,
    screen: &'a Screen,
    began_s: i64,
    /// The hosts whose snapshots this host's live copies must follow.
    leaders: BTreeSet<String>,
    /// The hosts that have the project's data. They are known once the data is saved.
    data_hosts: BTreeSet<String>,
    /// The time of the first new snapshot. It counts only when the repository has passed its check.
    saved_s: Option<i64>,
    /// The manifest of that snapshot, which has the dumps.
    manifest: Option<Manifest>,
    /// The reason why a service does not work after the backup, or why that is incomplete.
    fault: Option<String>,
    /// The reason why the archive from before a deployment is still on this host.
    unsent: Option<String>,
}

/// The reason why a phase is not done.
struct Setback {
    outcome: Outcome,
    why: String,
}

impl From<anyhow::Error> for Setback {
    fn from(error: anyhow::Error) -> Self {
        if is_interruption(&error) {
            return Self { outcome: Outcome::Interrupted, why: format!("{INTERRUPTED}, which is repeated") };
        }
        let outcome = if error.is::<Locked>() { Outcome::Locked } else { Outcome::Failed };
        Self { outcome, why: with_causes(&error) }
    }
}

fn now_s() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

/// Returns the host's name and the schedule, unless the host no longer makes backups.
fn read_schedule(project: &Name) -> Result<Option<(String, Schedule)>> {
    let assignment = files::read_assignment(project)?.filter(|assignment| assignment.has_data);
    Ok(assignment.and_then(|Assignment { host, versioned, .. }| Some((host, versioned.schedule?))))
}

/// Changes the state of the backups, unless the data has moved meanwhile.
fn update_status(project: &Name, change: impl FnOnce(&mut Status)) -> Result<()> {
    if read_schedule(project)?.is_none() {
        return Ok(());
    }

    let mut status = files::read_status(project).unwrap_or_default();
    status.due_s = status.due_s.or(Some(now_s()));
    change(&mut status);
    files::write_status(project, Some(&status))
}

/// A snapshot that another host is deleting cannot be read. The check reports one that is damaged.
fn readable_snapshots(restic: &Restic<'_>) -> Result<Vec<Snapshot>> {
    match restic.list()? {
        Listing::Incomplete { snapshots, .. } if !snapshots.is_empty() => Ok(snapshots),
        listing => listing.complete(),
    }
}

fn record(project: &Name, report: Report, why: Option<&str>) -> Result<()> {
    update_status(project, |status| {
        status.waiting = None;
        match report {
            Report::Nothing => {}
            Report::Waiting => status.waiting = why.map(files::to_label),
            Report::Success | Report::Failure => {
                status.failure = why.map(files::to_label);
                status.attempts += 1;
            }
        }
    })
}

pub(crate) async fn run(args: &RunScheduleArgs) -> Result<Exit> {
    let project = &args.project;
    if args.ended {
        return record_end(project).map(|()| Exit::Success);
    }

    // A run that has lost its power may have been waiting.
    record(project, Report::Nothing, None)?;
    let prunes_first = files::read_status(project).is_some_and(|status| status.prunes_first);
    let mut phase = if prunes_first { Phase::MakingRoom } else { Phase::Saving };

    let screen = &Screen::new(OutputFormat::Simple);
    let mut began_s = now_s();
    let mut interruptions = 0;
    let mut run = Run {
        project,
        screen,
        began_s,
        leaders: BTreeSet::new(),
        data_hosts: BTreeSet::new(),
        saved_s: None,
        manifest: None,
        fault: None,
        unsent: None,
    };
    while let Some((host, schedule)) = read_schedule(project)? {
        let setback = Box::pin(run.attempt(phase, &host, &schedule)).await.err();
        let outcome = setback.as_ref().map_or(Outcome::Done, |setback| setback.outcome);
        let outcome = outcome.counted(&mut interruptions);
        let why = if outcome == Outcome::InterruptedTooOften {
            Some(format!("other commands have interrupted it {interruptions} times"))
        } else {
            setback.map(|setback| setback.why)
        };
        let why = why.inspect(|why| screen.print(why));
        if outcome == Outcome::Interrupted {
            // The snapshots that the other hosts have saved since `run.began_s` still count.
            began_s = now_s();
            (run.saved_s, run.manifest, run.fault) = (None, None, None);
        }

        let times = Times { began_s, now_s: now_s(), next_backup_s: schedule.next_after(began_s) };
        let (report, action) = phases::next(phase, outcome, times);
        let fault = run.fault.as_deref().or(run.unsent.as_deref());
        record(project, report, if report == Report::Success { fault } else { why.as_deref() })?;

        phase = match action {
            Action::Enter(next) => next,
            Action::Retry(next, delay_s) => {
                let jitter = Duration::from_millis(rand::random_range(0..MAX_JITTER_MS));
                sleep(Duration::from_secs(delay_s.unsigned_abs()) + jitter).await;
                next
            }
            Action::End if report == Report::Failure || fault.is_some() => {
                return Ok(Exit::Failure);
            }
            Action::End => break,
        };
    }
    Ok(Exit::Success)
}

/// Records that systemd or the kernel has ended the backup, which could not do that itself.
fn record_end(project: &Name) -> Result<()> {
    let [result, kind, status] =
        ["SERVICE_RESULT", "EXIT_CODE", "EXIT_STATUS"].map(|name| env::var(name).unwrap_or_default());
    if kind == "exited" && ["0", "1"].contains(&status.as_str()) {
        return Ok(());
    }

    let why = match (result.as_str(), kind.as_str()) {
        ("timeout", _) => "it has not finished within 23 hours".to_owned(),
        (_, "exited") => format!("it has exited with the code {status}"),
        _ => format!("it was ended by the signal {status}"),
    };
    record(project, Report::Failure, Some(&why))
}

impl Run<'_> {
    async fn attempt(&mut self, phase: Phase, host: &str, schedule: &Schedule) -> Result<(), Setback> {
        let restic = Restic::for_writing(&schedule.repository, self.project)?;
        match (phase, schedule.retention) {
            (Phase::Saving, _) => return self.save(&restic, host, schedule, None).await,
            (Phase::Following, _) if self.leaders.iter().all(|leader| leader == host) => return Ok(()),
            (Phase::SavingLive, _) if self.leaders.is_empty() => return Ok(()),
            (Phase::Following, _) => return self.follow(&restic, host),
            (Phase::SavingLive, _) => {
                let follows_s = snapshots::newest_leading_s(&readable_snapshots(&restic)?);
                return self.save(&restic, host, schedule, Some(follows_s)).await;
            }
            (Phase::Checking, _) => return Ok(self.check(&restic, schedule)?),
            (Phase::Loading, _) => {
                let Some(manifest) = &self.manifest else { return Ok(()) };
                let tried = load::try_new_dumps(&restic, self.screen, host, schedule, manifest).await;
                return Ok(tried.context("the snapshot is saved, but a restore may fail")?);
            }
            (_, None) => {}
            (Phase::MakingRoom, Some(retention)) => restic.make_room(host, retention)?,
            (Phase::Forgetting | Phase::ForgettingLater, Some(retention)) => {
                restic
                    .forget_abandoned(host, &self.data_hosts, retention)
                    .and_then(|()| restic.forget(host, retention))
                    .context("the data is saved, but old snapshots were not deleted")?;
            }
        }
        Ok(update_status(self.project, |status| status.prunes_first = false)?)
    }

    fn follow(&self, restic: &Restic<'_>, host: &str) -> Result<(), Setback> {
        let lagging = snapshots::lagging(&self.leaders, &readable_snapshots(restic)?, host, self.began_s);
        if lagging.is_empty() {
            return Ok(());
        }

        let why = format!("its live copies must follow the backup of {}", english_list(lagging));
        Err(Setback { outcome: Outcome::Locked, why })
    }

    async fn save(
        &mut self,
        restic: &Restic<'_>,
        host: &str,
        schedule: &Schedule,
        follows_s: Option<i64>,
    ) -> Result<(), Setback> {
        // No other command has to wait for a repository that is locked or does not respond.
        restic.prepare()?;
        let attempt = save::save(restic, self.screen, self.project, host, schedule, follows_s).await;
        self.upload_kept(restic);

        let attempt = attempt?;
        (self.leaders, self.data_hosts) = (attempt.leaders, attempt.data_hosts);
        if let Err(error) = &attempt.aftermath {
            self.fault = Some(with_causes(error));
        }

        match attempt.saved_s {
            Ok(None) => Ok(()),
            Ok(saved_s) => {
                self.screen.step("the snapshot is saved");
                self.saved_s = self.saved_s.or(saved_s);
                self.manifest = self.manifest.take().or(attempt.manifest);
                Ok(())
            }
            Err(error) if is_interruption(&error) => Err(error.into()),
            Err(error) => {
                // The upload has left files behind, and may have failed for lack of room. The services must
                // not stop a second time even if this cannot be recorded.
                let _ = update_status(self.project, |status| status.prunes_first = true);
                let outcome =
                    if attempt.has_stopped_services { Outcome::FailedAfterOutage } else { Outcome::Failed };
                Err(Setback { outcome, why: with_causes(&error) })
            }
        }
    }

    /// Uploads the backups that deployments have failed to upload. This follows the scheduled snapshot, whose
    /// room they could take, and a failure stops neither its check nor the deletion of old snapshots.
    fn upload_kept(&mut self, restic: &Restic<'_>) {
        self.unsent = None;
        if let Err(error) = restic.upload_kept(&files::kept_archives(self.project)) {
            let why = format!("a backup from before a deployment is not saved: {}", with_causes(&error));
            self.screen.print(&why);
            self.unsent = Some(why);
            let _ = update_status(self.project, |status| status.prunes_first = true);
        }
    }

    fn check(&self, restic: &Restic<'_>, schedule: &Schedule) -> Result<()> {
        let Status { next_part, reads_all, .. } = files::read_status(self.project).unwrap_or_default();
        let part = next_part % DATA_PARTS;
        if reads_all {
            restic.check_all()?;
        } else {
            restic.check(Some(part))?;
        }
        self.screen.step("the repository has passed its check");

        update_status(self.project, |status| {
            status.next_part = (part + 1) % DATA_PARTS;
            status.reads_all &= !reads_all;
            status.saved_s = self.saved_s.or(status.saved_s);
            status.due_s = Some(schedule.due_after(now_s()));
        })
    }
}
