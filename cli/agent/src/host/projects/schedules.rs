//! Keeps a systemd timer for each project whose data this host backs up.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::{output::with_causes, replace::write_durably};
use cli_protocol::{
    cluster::files::CLI,
    projects::{
        backups::{Assignment, RUN_COMMAND, Schedule, TimeOfDay, files},
        requests::{AwaitBackup, BackUpNow},
    },
};
use cli_restic::Restic;
use overlay_api::{backups::Status, containers::Name};
use time::OffsetDateTime;
use tokio::time::sleep;

use super::directory::entries;
use crate::host::{prefix, services::systemctl, system};

const UNITS: &str = "/etc/systemd/system";
const UNIT_PREFIX: &str = "weft-volume-backup-";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn unit_name(project: &Name, kind: &str) -> String {
    format!("{UNIT_PREFIX}{project}.{kind}")
}

fn unit_path(name: &str) -> PathBuf {
    Path::new(UNITS).join(name)
}

fn service_unit(project: &Name, cli: &str) -> String {
    let schedule = files::assignment_path(project);
    format!(
        "# `cli volume schedule` has written this file, and replaces it.\n\n\
         [Unit]\n\
         Description=Weft's backup of the project {project}\n\
         After=docker.service overlayd.service network-online.target remote-fs.target\n\
         ConditionPathExists={}\n\n\
         [Service]\n\
         ExecStart={cli} volume {RUN_COMMAND} {project}\n\
         ExecStopPost={cli} volume {RUN_COMMAND} {project} --ended\n\
         # A backup that hangs must not keep the next day's from starting.\n\
         RuntimeMaxSec=23h\n\
         # The agent outlives a killed backup, and starts the services that it has stopped.\n\
         KillMode=process\n",
        schedule.display()
    )
}

fn timer_unit(project: &Name, times: &BTreeSet<TimeOfDay>) -> String {
    let mut text = format!(
        "# `cli volume schedule` has written this file, and replaces it.\n\n\
         [Unit]\n\
         Description=Weft's backup of the project {project}\n\n\
         [Install]\n\
         WantedBy=timers.target\n\n\
         [Timer]\n\
         # The project's hosts begin together, so that their parts are close in time.\n\
         AccuracySec=1s\n\
         Persistent=true\n"
    );
    for time in times {
        let _ = writeln!(text, "OnCalendar={time} UTC");
    }
    text
}

/// Returns the schedule by which the host makes backups, if it does.
fn active(assignment: Option<&Assignment>) -> Option<&Schedule> {
    assignment.filter(|assignment| assignment.has_data)?.versioned.schedule.as_ref()
}

/// Replaces the host's copy of a schedule. Returns why its backups would fail.
pub(super) async fn assign(project: &Name, wanted: Option<&Assignment>) -> Result<Option<String>> {
    let present = files::read_assignment(project).unwrap_or_default();
    let schedule = active(wanted);
    // Release 0.8.0 would pass the copy of a store host on, and so delete the credentials.
    ensure!(
        schedule.is_none_or(|schedule| schedule.repository.has_credentials()),
        "the schedule lacks its credentials: use the `cli` that runs on the host"
    );

    // A host that gets the data may lack the key for the repository, which must not wait until the night.
    let is_new = active(present.as_ref()).is_none();
    let obstacle = schedule.and_then(|schedule| check_access(project, schedule, is_new).err());
    let obstacle = obstacle.as_ref().map(with_causes);

    // The assignment comes last, so that the next command repeats all of this after an interruption.
    if present.as_ref() != wanted {
        match schedule {
            Some(schedule) => install_timer(project, schedule).await?,
            None => remove_timer(&unit_name(project, "timer")).await?,
        }

        let has_schedule = wanted.is_some_and(|wanted| wanted.versioned.schedule.is_some());
        let host = wanted.map(|wanted| wanted.host.clone().into());
        let mut status = Status { host, ..next_status(project, active(present.as_ref()), schedule) };
        status.failure = obstacle.clone().map(Into::into).or(status.failure);
        files::write_status(project, has_schedule.then_some(&status))?;
        files::write_assignment(project, wanted)?;
    }

    Ok(obstacle)
}

/// Fails unless the host can run restic and, with `opens_repository`, read the repository.
fn check_access(project: &Name, schedule: &Schedule, opens_repository: bool) -> Result<()> {
    let restic = Restic::for_writing(&schedule.repository, project)?;
    if opens_repository {
        restic.list()?.complete()?;
    }
    Ok(())
}

/// Keeps as much of the backups' state as still holds under another schedule.
fn next_status(project: &Name, old: Option<&Schedule>, new: Option<&Schedule>) -> Status {
    let known = files::read_status(project).unwrap_or_default();
    let blank = Status { attempts: known.attempts, ..Status::default() };
    let Some(new) = new else { return blank };

    let due_s = Some(new.due_after(OffsetDateTime::now_utc().unix_timestamp()));
    let Some(old) = old.filter(|old| old.repository.shown() == new.repository.shown()) else {
        return Status { due_s, ..blank };
    };

    Status {
        due_s: if old.times == new.times { known.due_s.or(due_s) } else { due_s },
        // The operator may have shortened the retention because the next backup does not fit.
        prunes_first: known.prunes_first || old.retention != new.retention,
        ..known
    }
}

async fn install_timer(project: &Name, schedule: &Schedule) -> Result<()> {
    let (service, timer) = (unit_name(project, "service"), unit_name(project, "timer"));
    for (name, text) in [
        (&service, service_unit(project, &prefix::path(CLI))),
        (&timer, timer_unit(project, &schedule.times)),
    ] {
        write_durably(&unit_path(name), 0o644, text.as_bytes()).context(UNITS)?;
    }

    // With the time of its last run, the timer would take a new time of day for a missed one, and fire.
    let _ = systemctl(&["stop", &timer]).await;
    forget_last_run(&timer)?;
    systemctl(&["enable", "--now", &timer]).await
}

fn forget_last_run(timer: &str) -> Result<()> {
    system::remove(&format!("/var/lib/systemd/timers/stamp-{timer}"))
}

/// Removes a timer and its service. A backup that is running goes on.
async fn remove_timer(timer: &str) -> Result<()> {
    let path = unit_path(timer);
    if !path.exists() {
        return Ok(());
    }

    systemctl(&["disable", "--now", timer]).await?;
    forget_last_run(timer)?;
    system::remove(&path.with_extension("service").to_string_lossy())?;
    fs::remove_file(&path).context(UNITS)?;
    systemctl(&["daemon-reload"]).await
}

/// Removes the timers of all projects from a host that leaves its cluster.
pub(in crate::host) async fn remove_backup_timers() -> Result<()> {
    for path in entries(Path::new(UNITS)).filter(|path| path.extension().is_some_and(|kind| kind == "timer"))
    {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(UNIT_PREFIX) {
            remove_timer(&name).await?;
        }
    }
    Ok(())
}

fn require_status(project: &Name) -> Result<Status> {
    files::read_status(project).context("the schedule has been removed")
}

/// Makes a backup in the same way as the timer does, and returns the state afterwards.
pub(super) async fn back_up_now(call: &BackUpNow) -> Result<Status> {
    let service = unit_name(&call.project, "service");

    // A backup that is running has older data, and may go to the previous repository.
    systemctl(&["stop", &service]).await?;
    let attempts = require_status(&call.project)?.attempts;
    systemctl(&["start", &service]).await?;

    let awaited = AwaitBackup { project: call.project.clone(), attempts };
    await_backup(&awaited, call.reports_wait).await
}

/// Waits until more than `attempts` have ended or, with `reports_wait`, until the backup waits for a lock.
pub(super) async fn await_backup(call: &AwaitBackup, reports_wait: bool) -> Result<Status> {
    let AwaitBackup { ref project, attempts } = *call;
    let service = unit_name(project, "service");
    loop {
        sleep(POLL_INTERVAL).await;

        // The service keeps running after a failed attempt, in order to repeat it.
        let is_running = !system::active(&[&service]).await.is_empty();
        let status = require_status(project)?;
        if status.attempts != attempts {
            return Ok(Status { waiting: None, ..status });
        }
        ensure!(is_running, "the backup has ended without a result: see `journalctl -u {service}` there");
        if reports_wait && status.waiting.is_some() {
            return Ok(status);
        }
    }
}
