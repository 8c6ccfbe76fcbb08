//! `cli volume run-schedule`: the command that a host's timer runs. It makes the same backup as
//! `cli volume backup`, but only of this host's data, and needs neither another host nor the store.

use std::{collections::BTreeSet, env, fs::File, os::unix::fs::OpenOptionsExt as _, process, time::Duration};

use anyhow::{Context as _, Result};
use cli_common::{
    exit::Exit,
    output::{OutputFormat, with_causes},
};
use cli_protocol::projects::{
    backups::{
        Assignment, Order, Schedule, files,
        restic::{Locked, Restic, STALL_TIMEOUT},
    },
    requests,
};
use cli_ssh::screen::Screen;
use nix::fcntl::{Flock, FlockArg};
use overlay_api::{containers::Name, services::backups::Status};
use time::OffsetDateTime;
use tokio::time::sleep;

use super::{Manifest, backup};
use crate::{
    apply::{
        data,
        suspension::{Users, with_heartbeats},
    },
    args::RunScheduleArgs,
    cluster::Cluster,
    planning::{snapshots::RETRY_PERIOD_S, volumes},
    session::Session,
};

const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_FORGET_DELAY: Duration = Duration::from_secs(300);
/// A repository that has been locked for this long is reported.
const MAX_LOCKED_S: i64 = 12 * 3600;
/// The projects of a host make their temporary copies in turn, because each of them may take half of the free
/// disk space.
const TURN_LOCK: &str = "/run/weft-volume-backup.lock";
/// The state is part of the host's record in the store, which must stay small.
const MAX_FAILURE_CHARS: usize = 400;

/// One run of the timer.
struct Run<'a> {
    project: &'a Name,
    screen: &'a Screen,
    /// Whether the services have been stopped in this attempt. It is then not repeated, except after a
    /// conflict with another host.
    has_stopped: bool,
    /// Whether only the deletion of old snapshots is left.
    is_saved: bool,
    /// The reason why a service does not work after the backup.
    restart_error: Option<anyhow::Error>,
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
fn update_status(project: &Name, change: impl FnOnce(&mut Status, &Schedule)) -> Result<()> {
    let Some((_, schedule)) = read_schedule(project)? else { return Ok(()) };
    let mut status = files::read_status(project).unwrap_or_default();
    status.due_s = status.due_s.or(Some(now_s()));
    change(&mut status, &schedule);
    files::write_status(project, Some(&status))
}

fn record_outcome(project: &Name, failure: Option<&str>) -> Result<()> {
    update_status(project, |status, _| {
        status.failure = failure.map(|why| why.chars().take(MAX_FAILURE_CHARS).collect::<String>().into());
        status.attempts += 1;
    })
}

pub(crate) async fn run(args: &RunScheduleArgs) -> Result<Exit> {
    let project = &args.project;
    if args.ended {
        return record_end(project).map(|()| Exit::Success);
    }

    let screen = &Screen::new(OutputFormat::Simple);
    let mut run = Run { project, screen, has_stopped: false, is_saved: false, restart_error: None };
    let began_s = now_s();
    while let Some((host, schedule)) = read_schedule(project)? {
        let Err(error) = Box::pin(run.attempt(&host, &schedule)).await else {
            return run.record_success();
        };
        screen.print(&with_causes(&error));

        // Hosts that share a repository wait for each other, which is no failure.
        let is_in_time = now_s() < began_s + RETRY_PERIOD_S;
        if error.is::<Locked>() && run.is_saved {
            return run.forget_later(&host, &schedule).await;
        }
        if error.is::<Locked>() && is_in_time {
            sleep(Duration::from_secs(2) + jitter()).await;
            continue;
        }

        record_outcome(project, Some(&with_causes(&error)))?;
        if run.has_stopped || run.is_saved || !is_in_time {
            return Ok(Exit::Failure);
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(Exit::Success)
}

/// Returns a delay of up to 8 s that differs between hosts, even if they began in the same instant.
fn jitter() -> Duration {
    Duration::from_millis(u64::from((OffsetDateTime::now_utc().nanosecond() ^ process::id()) % 8000))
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
    record_outcome(project, Some(&why))
}

impl Run<'_> {
    fn record_success(&self) -> Result<Exit> {
        let failure = self.restart_error.as_ref().map(with_causes);
        record_outcome(self.project, failure.as_deref())?;
        Ok(if failure.is_some() { Exit::Failure } else { Exit::Success })
    }

    /// Deletes the old snapshots when the other hosts' uploads have ended, which may take hours.
    async fn forget_later(&mut self, host: &str, schedule: &Schedule) -> Result<Exit> {
        let exit = self.record_success()?;
        let began_s = now_s();

        // While this process runs, the timer cannot start the next backup.
        let mut delay = Duration::from_secs(2);
        while now_s() + 2 * MAX_FORGET_DELAY.as_secs().cast_signed() < schedule.next_after(began_s) {
            sleep(delay + jitter()).await;
            delay = MAX_FORGET_DELAY.min(2 * delay);

            let Err(error) = Box::pin(self.attempt(host, schedule)).await else { break };
            if !error.is::<Locked>() || now_s() > began_s + MAX_LOCKED_S {
                record_outcome(self.project, Some(&with_causes(&error)))?;
                return Ok(Exit::Failure);
            }
        }
        Ok(exit)
    }

    async fn attempt(&mut self, host: &str, schedule: &Schedule) -> Result<()> {
        let restic = Restic::for_writing(&schedule.repository, self.project)?;
        if !self.is_saved {
            self.has_stopped = false;

            // No service stops for a repository that does not respond.
            restic.prepare()?;
            let saved_s = self.save(&restic, host, schedule).await?;
            self.is_saved = true;
            update_status(self.project, |status, schedule| {
                status.saved_s = saved_s.or(status.saved_s);
                status.due_s = Some(schedule.due_after(now_s()));
            })?;
        }

        let Some(retention) = schedule.retention else { return Ok(()) };
        let forgotten = restic.forget(host, retention);
        forgotten.map_err(|error| error.context("the data is saved, but old snapshots were not deleted"))
    }

    /// Makes a snapshot, and returns its time, unless the host has nothing to save.
    async fn save(&mut self, restic: &Restic<'_>, host: &str, schedule: &Schedule) -> Result<Option<i64>> {
        let turn =
            File::options().append(true).create(true).mode(0o600).open(TURN_LOCK).context(TURN_LOCK)?;
        let turn = Flock::lock(turn, FlockArg::LockExclusive).map_err(|(_, why)| why).context(TURN_LOCK)?;

        let cluster = Cluster::of_this_host(host).await?;
        let mut session = Session::lock(cluster, self.screen, self.project.clone()).await?;

        // The survey would otherwise forget the data of the other hosts.
        let ledger = session.ledger();
        let recorded = ledger.data.values().flat_map(|record| record.current.keys());
        session.cluster.skipped = recorded.filter(|other| *other != host).cloned().collect();
        let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;

        let all = backup::describe(&session, &world)?;
        let mut items = all.items.clone();
        items.retain(|item| item.host == host && !schedule.excluded.contains(&all.shown(item)));
        if items.is_empty() {
            self.screen.step("this host has no data to save");
            return Ok(None);
        }

        let mut manifest = Manifest { items, excluded: schedule.excluded.clone(), ..all };
        backup::inspect(&session, &mut manifest, &world).await?;
        let writers = Users::new(volumes::users(&manifest.items, &world, false), &world).active();
        writers.check_others(&session, &manifest.items, true).await?;

        let order = Order { schedule: schedule.created_s, ledger: world.ledger.version };
        let upload = restic.upload(host, order)?;
        self.has_stopped = !writers.services().is_empty();
        match with_heartbeats(&session.cluster, self.copy(&session, &manifest, &writers, &upload.input, turn))
            .await
        {
            Ok(()) => upload.commit()?,
            Err(error) => return Err(upload.abort(error)),
        }

        self.screen.step("the snapshot is saved");
        Ok(manifest.time_s())
    }

    /// Writes the whole archive, and starts the writers again as early as possible.
    async fn copy(
        &mut self,
        session: &Session<'_>,
        manifest: &Manifest,
        writers: &Users,
        file: &File,
        turn: Flock<File>,
    ) -> Result<()> {
        let working = writers.only(|_, container| container.is_ready());
        let paused = backup::pause(session, manifest, writers, file).await;
        drop(turn);
        if matches!(paused, Ok(true)) {
            self.restart_error = working.recover(session).await.err();

            // The upload may take hours, and must not keep a deployment waiting.
            session.cluster.host(&manifest.items[0].host)?.request(requests::Unlock).await?;
            backup::export(session, manifest, file, Duration::MAX).await?;
            return backup::end(file);
        }

        let copied = async {
            paused?;
            backup::export(session, manifest, file, STALL_TIMEOUT).await?;
            writers.check_others(session, &manifest.items, true).await
        };
        let copied = copied.await;
        data::discard(session).await;

        let restarted = async {
            writers.resume(session).await?;
            working.recover(session).await
        };
        self.restart_error = restarted.await.err();
        copied.and_then(|()| backup::end(file))
    }
}
