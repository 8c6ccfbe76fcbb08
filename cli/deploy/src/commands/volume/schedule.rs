//! `cli volume schedule`: turns a project's scheduled backups on or off, and makes the first one.

use std::{collections::BTreeSet, fmt::Write as _};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    exit::Exit,
    output::{to_line, with_causes},
    section::{count, english_list},
};
use cli_protocol::projects::{
    backups::{Listing, Retention, Schedule, TimeOfDay, Versioned},
    requests,
};
use cli_ssh::{screen::Screen, ssh::Ssh};
use futures_util::future::join_all;
use overlay_api::containers::Name;
use time::OffsetDateTime;

use super::{
    backup,
    repository::{read_file, require_restic},
};
use crate::{
    apply::schedules::{self, Copies},
    args::ScheduleArgs,
    cluster::{Cluster, Host, all},
    commands::access,
    planning::{World, needs, volumes},
    session::{Refusal, Session},
};

pub(crate) async fn run(ssh: &Ssh, screen: &Screen, args: &ScheduleArgs) -> Result<Exit, Refusal> {
    let cluster = access::connect(ssh, &args.change.cluster, &args.change.skip).await?;
    let needed = |_: &Session<'_>, world: &World| Ok(needs::of_data(world));
    let (session, world) =
        access::lock(ssh, cluster, screen, &args.project, &BTreeSet::new(), needed).await?;

    let Copies { newest: present, statuses } = schedules::read(&session.cluster, &args.project).await?;
    let now_s = OffsetDateTime::now_utc().unix_timestamp();
    // The time outranks the copy of a host that does not respond now, which may be newer than any other.
    let version = (present.version + 1).max(now_s.unsigned_abs());
    if args.off {
        return turn_off(&session, args, !statuses.is_empty(), version).await;
    }

    let schedule = merge(args, present.schedule, now_s)?;
    let data_hosts = schedules::data_hosts(&session, None);
    let hosts: Vec<&Host> =
        session.cluster.docker_hosts().filter(|host| data_hosts.contains(host.name())).collect();
    let manifest = backup::describe(&session, &world)?;
    let items = manifest.without(if args.exclude.is_empty() { &[] } else { &schedule.excluded })?;

    let problems: Vec<String> =
        hosts.iter().filter_map(|host| Some(with_causes(&require_restic(host).err()?))).collect();
    if !problems.is_empty() {
        return Err(Refusal(problems));
    }
    screen.progress("opening the repository");
    let first = *hosts.first().context("no host with the project's data responds")?;
    let is_new = matches!(open(first, &args.project, &schedule).await?, Listing::Missing(_));

    let mut text = String::new();
    if is_new {
        writeln!(text, "  create the repository {}", schedule.repository.shown())?;
    }
    for item in items.iter().filter(|item| !schedule.excluded.contains(&manifest.shown(item))) {
        writeln!(text, "  save {} from {}", manifest.shown(item), item.host)?;
    }
    text += &describe(&schedule, &world)?;
    if !session.confirm(&args.change, &text, &notes(&hosts, &data_hosts, &world))? {
        return Ok(Exit::Unchanged);
    }

    if is_new {
        let (project, repository) = (args.project.clone(), schedule.repository.clone());
        first.request(requests::CreateRepository { project, repository }).await?;
    }
    all(hosts.iter().map(|host| require_access(host, &args.project, &schedule))).await?;

    let names: Vec<String> = hosts.iter().map(|host| host.name().to_owned()).collect();
    schedules::distribute(&session, &Versioned { version, schedule: Some(schedule) }, &data_hosts).await?;
    screen.step(&format!("the backups of {} are scheduled on {}", args.project, english_list(&names)));

    // The backup takes the lock itself.
    back_up_now(&session.unlock().await?, screen, &args.project, &names).await;
    if let Some(file) = &args.restic_env {
        screen.print(&format!(
            "Keep a copy of {} and of the project's files outside the cluster. Nobody can read the backups \
             without that password.",
            file.display()
        ));
    }
    Ok(Exit::Success)
}

/// Returns the present schedule with the operator's changes.
fn merge(args: &ScheduleArgs, present: Option<Schedule>, now_s: i64) -> Result<Schedule> {
    let repository = args.restic_env.as_deref().map(read_file).transpose()?;
    let mut schedule = match (present, repository) {
        (Some(present), None) => present,
        (Some(present), Some(repository)) => Schedule { repository, ..present },
        (None, Some(repository)) => Schedule {
            created_s: now_s,
            times: [TimeOfDay::DEFAULT].into(),
            retention: Some(Retention::default()),
            excluded: Vec::new(),
            repository,
        },
        (None, None) => bail!(
            "{} has no schedule yet. Write RESTIC_REPOSITORY=... and RESTIC_PASSWORD=... to a file, and name \
             that file with --restic-env. `cli help volumes` has an example",
            args.project
        ),
    };

    if !args.at.is_empty() {
        schedule.times = args.at.iter().copied().collect();
    }
    if !args.exclude.is_empty() {
        schedule.excluded = args.exclude.iter().filter(|name| !name.is_empty()).cloned().collect();
    }

    if args.keep_all {
        schedule.retention = None;
    } else if args.keep_daily.or(args.keep_weekly).or(args.keep_monthly).is_some() {
        let known = schedule.retention.unwrap_or_default();
        schedule.retention = Some(Retention {
            daily: args.keep_daily.unwrap_or(known.daily),
            weekly: args.keep_weekly.unwrap_or(known.weekly),
            monthly: args.keep_monthly.unwrap_or(known.monthly),
        });
    }
    Ok(schedule)
}

fn describe(schedule: &Schedule, world: &World) -> Result<String> {
    let times: Vec<String> = schedule.times.iter().map(ToString::to_string).collect();
    let location = schedule.repository.shown();
    let mut text = format!("  do that now, and daily at {} UTC, to {location}\n", times.join(", "));

    let mut items = volumes::items(&world.ledger);
    items.retain(|item| {
        !schedule.excluded.contains(&volumes::shown(&item.key, &world.ledger, &world.project_dir))
    });
    let mut writers = volumes::users(&items, world, false);
    writers.retain(|(_, container)| !container.has_completed());
    let writers: BTreeSet<&String> = writers.iter().map(|(_, container)| &container.service).collect();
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
    let mut notes = backup::omissions(world);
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

async fn open(host: &Host, project: &Name, schedule: &Schedule) -> Result<Listing> {
    let (project, repository) = (project.clone(), schedule.repository.clone());
    host.request(requests::ListSnapshots { project, repository, is_for_writing: true }).await
}

async fn require_access(host: &Host, project: &Name, schedule: &Schedule) -> Result<()> {
    match open(host, project, schedule).await? {
        Listing::Snapshots(_) => Ok(()),
        Listing::Missing(why) => bail!("{}: {why}", host.name()),
    }
}

async fn back_up_now(cluster: &Cluster, screen: &Screen, project: &Name, hosts: &[String]) {
    screen.progress("making a backup, which goes on even if you interrupt this command");
    let back_up = async |name: &String| {
        let status = cluster.host(name)?.request(requests::BackUpNow { project: project.clone() }).await?;
        let why = status.failure.as_ref().map(|why| to_line(why.as_str()));
        ensure!(why.is_none(), "{name}: {}", why.unwrap_or_default());
        Ok(())
    };

    for (name, result) in hosts.iter().zip(join_all(hosts.iter().map(back_up)).await) {
        match result {
            Ok(()) => screen.step(&format!("{name} has completed its backup")),
            Err(error) => screen.fail(&format!(
                "the backup has failed: {}. When that is fixed, run `cli volume schedule {project}`",
                with_causes(&error)
            )),
        }
    }
}

async fn turn_off(
    session: &Session<'_>,
    args: &ScheduleArgs,
    is_on: bool,
    version: u64,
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

    let ended = Versioned { version, schedule: None };
    schedules::distribute(session, &ended, &schedules::data_hosts(session, None)).await?;
    session.screen.step(&format!("{} is no longer backed up", args.project));
    Ok(Exit::Success)
}
