//! `cli volume schedule`: turns a project's scheduled backups on or off, changes them, or makes one now.

use std::{collections::BTreeSet, fmt::Write as _};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    exit::Exit,
    output::with_causes,
    section::{count, english_list},
};
use cli_protocol::projects::{
    backups::{self, Listing, Repository, Retention, Schedule, Snapshot, TimeOfDay, Versioned},
    requests,
};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::{backups::Status, containers::Name};
use time::OffsetDateTime;

use super::{
    backup,
    repository::{Reader, read_file, require_credentials, require_restic},
};
use crate::{
    apply::schedules::{self, Copies},
    args::ScheduleArgs,
    cluster::{Host, all},
    commands::access,
    planning::{
        World,
        backups::{outage_note, scheduled_items, stopped_services},
        item::Item,
        needs,
    },
    session::{Refusal, Session},
};

pub(crate) async fn run(ssh: &Ssh, screen: &Screen, args: &ScheduleArgs) -> Result<Exit, Refusal> {
    let cluster = access::connect(ssh, &args.change.cluster, &args.change.skip).await?;
    let needed = |_: &Session<'_>, world: &World| Ok(needs::of_data(world));
    let (session, world) =
        access::lock(ssh, cluster, screen, &args.project, &BTreeSet::new(), needed).await?;

    let Copies { newest: present, statuses } = schedules::read(&session.cluster, &args.project).await?;
    let now_s = OffsetDateTime::now_utc().unix_timestamp();
    if args.off {
        return turn_off(&session, args, !statuses.is_empty(), &present.successor(None, now_s)).await;
    }

    let repository = choose_repository(args, &present)?;
    let data_hosts = schedules::data_hosts(&session, None);
    let hosts: Vec<&Host> =
        session.cluster.docker_hosts().filter(|host| data_hosts.contains(host.name())).collect();
    let manifest = backup::describe(&session.project, &session.history, &world)?;
    backup::select(&manifest, &excluded(args), &world)?;

    let problems: Vec<String> =
        hosts.iter().filter_map(|host| Some(with_causes(&require_restic(host).err()?))).collect();
    if !problems.is_empty() {
        return Err(Refusal(problems));
    }
    screen.progress("opening the repository");
    let first = *hosts.first().context("no host with the project's data responds")?;
    let snapshots = find_snapshots(&session, first, &repository).await?;
    let is_new = snapshots.is_none();

    let mut notes = notes(&hosts, &data_hosts, &world);
    let mut schedule = if let Some(schedule) = present.schedule.clone() {
        Schedule { repository, ..schedule }
    } else {
        notes.extend(screen.shortfalls.require_accepted(backup::omissions(&world))?);
        let reader = Reader::through(first, &args.project, repository);
        first_schedule(&reader, &snapshots.unwrap_or_default(), args, now_s, &mut notes).await?
    };
    apply_options(args, &mut schedule);
    backup::require_complete(&schedule.excluded, &world)?;

    let items = scheduled_items(&schedule.excluded, &world);
    let is_failing = hosts.iter().any(|host| statuses.get(host.name()).is_none_or(is_failing));
    let backs_up_now = !only_sets_timing(args, present.schedule.as_ref(), &schedule, is_failing);
    notes.extend(outage_note(&items, &world));

    let mut text = String::new();
    if is_new {
        writeln!(text, "  create the repository {}", schedule.repository.shown())?;
    }
    for item in &items {
        writeln!(text, "  save {} from {}", manifest.described(item), item.host)?;
    }
    text += &describe(&schedule, &items, backs_up_now, &world)?;
    if !session.confirm(&args.change, &text, &notes)? {
        return Ok(Exit::Unchanged);
    }

    if is_new {
        let (project, repository) = (args.project.clone(), schedule.repository.clone());
        first.request(requests::CreateRepository { project, repository }).await?;
    }
    all(hosts.iter().map(|host| require_access(host, &args.project, &schedule.repository))).await?;

    let names: Vec<String> = hosts.iter().map(|host| host.name().to_owned()).collect();
    let host_files = schedule.repository.host_files();
    schedules::distribute(&session, &present.successor(Some(schedule), now_s), &data_hosts).await?;
    screen.step(&format!("the backups of {} are scheduled on {}", args.project, english_list(&names)));

    let project = &args.project;
    if !backs_up_now {
        screen.print(&format!("To make a backup now, run `cli volume schedule {project}`."));
        return Ok(Exit::Success);
    }

    // The backup takes the lock itself.
    for why in schedules::back_up_now(&session.unlock().await?, screen, project, &names).await {
        screen.fail(&format!(
            "the backup has failed: {why}. When that is fixed, run `cli volume schedule {project}`"
        ));
    }
    if let Some(file) = &args.restic_env {
        let mut kept = vec![file.display().to_string(), "the project's files with its .env".to_owned()];
        kept.extend(host_files);
        screen.print(&format!(
            "Keep a copy of {} outside the cluster. Nobody can read the backups without that password.",
            english_list(kept)
        ));
    }
    Ok(Exit::Success)
}

fn is_failing(status: &Status) -> bool {
    status.failure.is_some() || status.saved_s.is_none()
}

/// Returns whether the command sets the times or the retention, and changes nothing that a backup would have
/// to prove. An operator who repeats the command after a failure wants another attempt.
fn only_sets_timing(args: &ScheduleArgs, old: Option<&Schedule>, new: &Schedule, is_failing: bool) -> bool {
    let Some(old) = old else { return false };
    let sets_timing = !args.at.is_empty() || args.keep_all || sets_retention(args);
    let is_retry = is_failing && old == new;
    sets_timing && old.repository == new.repository && old.excluded == new.excluded && !is_retry
}

fn choose_repository(args: &ScheduleArgs, present: &Versioned) -> Result<Repository> {
    match (&args.restic_env, &present.schedule) {
        (Some(path), _) => read_file(path),
        (None, Some(schedule)) => require_credentials(schedule.repository.clone()),
        (None, None) => bail!(
            "{} has no schedule yet. Write RESTIC_REPOSITORY=... and RESTIC_PASSWORD=... to a file, and name \
             that file with --restic-env. `cli help volumes` has an example",
            args.project
        ),
    }
}

/// Returns the project's snapshots, or `None` if there is no repository, and one may be created.
async fn find_snapshots(
    session: &Session<'_>,
    host: &Host,
    repository: &Repository,
) -> Result<Option<Vec<Snapshot>>> {
    let why = match open(host, &session.project, repository).await? {
        Listing::Missing(why) => why,
        listing => return listing.complete().map(Some).with_context(|| host.name().to_owned()),
    };

    // restic sees only that one file is missing. A bucket's expiry rule deletes that one first.
    let projects: BTreeSet<&Name> = session.registry.deployments.keys().chain([&session.project]).collect();
    for project in projects {
        let places = schedules::read(&session.cluster, project).await?.newest.places();
        ensure!(
            !places.contains(&repository.place()),
            "{} has had backups of {project}, but {} finds no repository there ({why}). A new one could make \
             them unreadable. Bring the repository back, or choose another location. If you have emptied \
             this one on purpose, run `restic init` yourself",
            repository.shown(),
            host.name()
        );
    }
    repository.check_new_password().map(|()| None)
}

/// Returns the schedule of a project that has none. It continues that of the newest backup, because the
/// default retention would delete what a longer one has kept.
async fn first_schedule(
    reader: &Reader<'_>,
    snapshots: &[Snapshot],
    args: &ScheduleArgs,
    now_s: i64,
    notes: &mut Vec<String>,
) -> Result<Schedule> {
    let default = Schedule {
        created_s: now_s,
        times: [TimeOfDay::DEFAULT].into(),
        retention: Some(Retention::default()),
        excluded: Vec::new(),
        repository: reader.repository.clone(),
    };
    let Some(newest) = backups::newest(snapshots) else { return Ok(default) };

    let manifest = reader.manifest(newest).await?;
    if let Some(policy) = manifest.policy {
        let options = policy.options(&manifest.excluded);
        notes.push(format!("the options that you have left out are those of the newest backup: {options}"));
        let (times, retention) = (policy.times, policy.retention);
        return Ok(Schedule { times, retention, excluded: manifest.excluded, ..default });
    }

    if !args.keep_all && !sets_retention(args) {
        notes.push(
            "the earlier backups do not say how long they are kept, so all stay until you pass --keep-daily"
                .to_owned(),
        );
    }
    Ok(Schedule { retention: None, ..default })
}

fn sets_retention(args: &ScheduleArgs) -> bool {
    args.keep_daily.or(args.keep_weekly).or(args.keep_monthly).is_some()
}

fn excluded(args: &ScheduleArgs) -> Vec<String> {
    args.exclude.iter().filter(|name| !name.is_empty()).cloned().collect()
}

fn apply_options(args: &ScheduleArgs, schedule: &mut Schedule) {
    if !args.at.is_empty() {
        schedule.times = args.at.iter().copied().collect();
    }
    if !args.exclude.is_empty() {
        schedule.excluded = excluded(args);
    }

    if args.keep_all {
        schedule.retention = None;
    } else if sets_retention(args) {
        let known = schedule.retention.unwrap_or_default();
        schedule.retention = Some(Retention {
            daily: args.keep_daily.unwrap_or(known.daily),
            weekly: args.keep_weekly.unwrap_or(known.weekly),
            monthly: args.keep_monthly.unwrap_or(known.monthly),
        });
    }
}

fn describe(schedule: &Schedule, items: &[Item], backs_up_now: bool, world: &World) -> Result<String> {
    let times: Vec<String> = schedule.times.iter().map(ToString::to_string).collect();
    let (now, location) = (if backs_up_now { "now, and " } else { "" }, schedule.repository.shown());
    let mut text = format!("  do that {now}daily at {} UTC, to {location}\n", times.join(", "));

    let writers = stopped_services(items, world);
    if !writers.is_empty() {
        writeln!(text, "  stop {} each time, while the data is copied", english_list(writers))?;
        writeln!(
            text,
            "  keep them stopped during the upload too, if less than twice the data's size is free"
        )?;
    }

    match schedule.retention {
        Some(Retention { daily, weekly, monthly }) => writeln!(
            text,
            "  keep all backups of two days, and the last one of {}, {} and {}",
            count(daily.into(), "day"),
            count(weekly.into(), "week"),
            count(monthly.into(), "month")
        )?,
        None => writeln!(text, "  keep all backups")?,
    }
    Ok(text)
}

fn notes(hosts: &[&Host], data_hosts: &BTreeSet<String>, world: &World) -> Vec<String> {
    let mut notes = Vec::new();
    if hosts.len() > 1 {
        notes.push(
            "each host saves its own part, so the parts are some seconds apart, or more after a failure. \
             Only `cli volume backup` saves all hosts at one point in time"
                .to_owned(),
        );
    }
    for absent in data_hosts.iter().filter(|name| !world.hosts.contains_key(*name)) {
        notes.push(format!("{absent} does not get this schedule: repeat the command if it comes back"));
    }
    notes
}

async fn open(host: &Host, project: &Name, repository: &Repository) -> Result<Listing> {
    let (project, repository) = (project.clone(), repository.clone());
    host.request(requests::ListSnapshots { project, repository, is_for_writing: true }).await
}

async fn require_access(host: &Host, project: &Name, repository: &Repository) -> Result<()> {
    open(host, project, repository).await?.complete().map(drop).with_context(|| host.name().to_owned())
}

async fn turn_off(
    session: &Session<'_>,
    args: &ScheduleArgs,
    is_on: bool,
    ended: &Versioned,
) -> Result<Exit, Refusal> {
    if !is_on {
        session.screen.print(&format!("nothing to do: {} has no schedule", args.project));
        return Ok(Exit::Success);
    }

    let text = "  end the scheduled backups, and delete the repository's credentials from the hosts\n  \
                keep the snapshots, which a restore can read with --restic-env";
    let absent = session.cluster.skipped.iter().chain(session.cluster.down.keys());
    let note =
        |host| format!("{host} keeps any schedule and credentials that it has, until you repeat the command");
    if !session.confirm(&args.change, text, &absent.map(note).collect::<Vec<_>>())? {
        return Ok(Exit::Unchanged);
    }

    schedules::distribute(session, ended, &schedules::data_hosts(session, None)).await?;
    session.screen.step(&format!("{} is no longer backed up", args.project));
    Ok(Exit::Success)
}
