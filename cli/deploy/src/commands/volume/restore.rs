//! `cli volume restore`: replaces a project's data with that of a backup.
//!
//! The hosts unpack and verify everything while the services still run. Those stop only for the swap. If the
//! swap is interrupted, they stay stopped, because the hosts may then have data from different times.
//! [`restored`] decides which release starts afterwards.
//!
//! A dump is loaded before the swap too, in a temporary container of that release. If no release starts, or
//! if the host cannot keep the result, the data is swapped for an empty directory, and the next rollout loads
//! the dump again.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{exit::Exit, output::with_causes, section::english_list, shortfall::Shortfall};
use cli_protocol::projects::{CopyMode, format_size, release::Release, requests};
use cli_ssh::{screen::Screen, ssh::Ssh};
use time::OffsetDateTime;

use super::{
    Manifest,
    remainder::{self, Present},
    repository::Reader,
    source::Source,
};
use crate::{
    apply::{
        data, dumps,
        merges::Merges,
        schedules,
        suspension::{Users, with_heartbeats},
    },
    args::{RestoreArgs, Timing},
    cluster::Cluster,
    commands::{
        access,
        release::{Settings, roll_out},
    },
    planning::{
        World, backups,
        item::Item,
        needs,
        restored::{self, Restoring, Sequel},
        trials::{self, Trial},
        undo, volumes,
    },
    session::{Refusal, Session, ask_to_continue, require_whole_cluster},
};

/// The hosts of `--host`. See [`volumes::destinations`].
type Targets = BTreeMap<Option<String>, String>;

struct Restore {
    source: Source,
    /// Whether the source is the data from before the last restore, which has no dumps to load.
    is_undo: bool,
    saved: Vec<Item>,
    /// The places of the `saved` items, in the same order.
    items: Vec<Item>,
    sequel: Sequel,
    trials: Vec<Trial>,
    /// The containers that are stopped for the swap.
    users: Users,
    /// Those of them that are stopped for the unpacking too, because it happens inside their data.
    early: Users,
    notes: Vec<String>,
}

pub(crate) async fn run(ssh: &Ssh, screen: &Screen, args: &RestoreArgs) -> Result<Exit, Refusal> {
    if args.undo {
        return Box::pin(undo_last(ssh, screen, args)).await;
    }

    let open = |path: &std::path::PathBuf| {
        Source::from_archive(path, &args.source.project).with_context(|| path.display().to_string())
    };
    let archive = args.source.file.as_ref().map(open).transpose()?;
    let cluster = access::connect(ssh, &args.change.cluster, &args.change.skip).await?;
    let targets = targets(&cluster, args)?;

    let source = if let Some(archive) = archive {
        archive
    } else {
        screen.progress("reading the repository");
        let file = args.source.restic_env.as_deref();
        let reader = Reader::open(&cluster, &args.source.project, file, &targets.values().collect()).await?;
        if !may_send_credentials(&reader, screen, args)? {
            return Ok(Exit::Unchanged);
        }
        Source::from_snapshots(&reader, args.source.snapshot.as_deref()).await?
    };

    let saved = source.manifest.without(&args.exclude)?;
    let names = saved.iter().flat_map(|item| [item.name.clone(), item.key.to_string()]).collect();
    let needed = |session: &Session<'_>, world: &World| {
        let mut needs = restoring(session, &source.manifest, args).needs(&saved);
        needs.extend(needs::of_restore(&saved, &targets, world));
        Ok(needs)
    };
    let (session, world) = access::lock(ssh, cluster, screen, &args.source.project, &names, needed).await?;

    let restore = Restore::plan(&session, source, saved, &targets, args, &world).await?;
    Box::pin(carry_out(session, &restore, args, &world)).await
}

async fn undo_last(ssh: &Ssh, screen: &Screen, args: &RestoreArgs) -> Result<Exit, Refusal> {
    let cluster = Cluster::connect(ssh, &args.change.cluster, None, &args.change.skip).await?;
    require_whole_cluster(&cluster)?;
    let session = Session::lock(cluster, screen, args.source.project.clone()).await?;
    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;

    let source = Source::from_last_restore(&session, &world)?;
    let saved = source.manifest.items.clone();
    let restore = Restore::plan(&session, source, saved, &Targets::new(), args, &world).await?;
    Box::pin(carry_out(session, &restore, args, &world)).await
}

async fn carry_out(
    mut session: Session<'_>,
    restore: &Restore,
    args: &RestoreArgs,
    world: &World,
) -> Result<Exit, Refusal> {
    let screen = session.screen;
    if !session.confirm(&args.change, &restore.describe(&session, world)?, &restore.notes)? {
        return Ok(Exit::Unchanged);
    }

    let has_unloaded_dump = match with_heartbeats(&session, restore.stage(&session)).await {
        Ok(has_unloaded_dump) => has_unloaded_dump,
        Err(error) => {
            data::discard(&session).await;
            if let Err(error) = restore.early.resume(&session).await {
                screen.fail(&with_causes(&error));
            }
            return Err(error.context("no data was replaced").into());
        }
    };

    if let Err(error) = restore.swap(&mut session, world).await {
        screen.fail(&format!(
            "{}. The services may be stopped until you run the same command again",
            with_causes(&error)
        ));
        return Ok(Exit::Failure);
    }
    let project = &args.source.project;
    screen.step(&match (has_unloaded_dump, restore.sequel.release(world)) {
        (false, _) => format!("the data of {project} is restored"),
        (true, Some(_)) => format!("the files of {project} are restored, and its dumps are loaded next"),
        (true, None) => format!("the files of {project} are restored. Run `cli deploy` to load its dumps"),
    });

    let exit = restore.start(&mut session, args.timing).await.unwrap_or_else(|error| {
        screen.fail(&with_causes(&error));
        Exit::Failure
    });
    schedules::follow_with(&session, None, restore.source.repository()).await;

    if let Some(advice) = session.history.last_restore.as_ref().and_then(|last| undo::advice(project, last)) {
        screen.print(&advice);
    }
    Ok(exit)
}

/// Asks before a new host gets the credentials, because it must read the backup for the plan.
fn may_send_credentials(reader: &Reader<'_>, screen: &Screen, args: &RestoreArgs) -> Result<bool> {
    if reader.is_entitled || args.change.yes {
        return Ok(true);
    }

    let host = reader.host.name();
    screen.print(&format!(
        "To make the plan, {host} needs the repository's credentials, which open all backups."
    ));
    let is_confirmed = ask_to_continue(screen)?;
    // The plan has its own prompt.
    screen.shortfalls.announce_prompt();
    Ok(is_confirmed)
}

fn targets(cluster: &Cluster, args: &RestoreArgs) -> Result<Targets> {
    let mut hosts = Targets::new();
    for choice in &args.host {
        let (old, new) =
            choice.split_once('=').map_or((None, choice.as_str()), |(old, new)| (Some(old.to_owned()), new));
        hosts.insert(old, cluster.resolve(new)?);
    }
    Ok(hosts)
}

fn restoring<'a>(session: &'a Session<'_>, manifest: &'a Manifest, args: &RestoreArgs) -> Restoring<'a> {
    Restoring {
        project: session.project.as_str(),
        saved: manifest.release.as_ref(),
        history: &session.history,
        keeps_release: args.keep_release,
        is_for_missing: args.missing,
    }
}

impl Restore {
    async fn plan(
        session: &Session<'_>,
        source: Source,
        mut saved: Vec<Item>,
        targets: &Targets,
        args: &RestoreArgs,
        world: &World,
    ) -> Result<Self> {
        volumes::require_adopted(world)?;
        if args.missing {
            saved = restored::missing(&saved, world);
            ensure!(
                !saved.is_empty(),
                "{} has all data of the backup: see `cli volume list`",
                args.source.project
            );
        }

        let items = volumes::destinations(&saved, targets, world)?;
        if args.missing
            && let Some(intact) = restored::first_intact(&items, world)
        {
            bail!(
                "{} on {} is another replica's copy, which --missing must not replace. Deploy the new \
                 replica with --accept-data, and then restore with --host OLD=NEW",
                source.manifest.shown(intact),
                intact.host
            );
        }

        let hosts = || session.cluster.docker_hosts();
        source.check_hosts(hosts().filter(|host| items.iter().any(|item| item.host == host.name())))?;
        let (sequel, mut notes) = restoring(session, &source.manifest, args).decide(&items, world)?;
        let mut trials = Vec::new();
        if let Some(release) = sequel.release(world)
            && !args.undo
        {
            check_dumps(&source.manifest, &items, release)?;
            trials = trials::plan(&session.project, &items, release, args.timing.port_timeout);
        } else if let Some(release) =
            trials::loading_release(&session.history, source.manifest.release.as_ref())
            && !args.undo
        {
            trials = trials::plan_checks(&session.project, &items, &release, args.timing.port_timeout, world);
        }
        for trial in &trials {
            session.cluster.host(&trial.host)?.require_own_release()?;
        }

        let users = Users::new(sequel.users(&items, world), world);
        users.check_others(session, &items, false).await?;
        data::check_room(session, &items).await?;

        let mounted = on_own_disks(session, &items).await?;
        let early = Users::new(volumes::users(&mounted, world, false), world).active();
        if !early.services().is_empty() {
            let services = english_list(early.services());
            notes.push(format!(
                "the data is on its own disk, so {services} must also stop while it is unpacked"
            ));
        }

        let shortfalls = &session.screen.shortfalls;
        let gaps = source.gaps.iter().map(|gap| Shortfall::new("missing-data", gap));
        notes.extend(shortfalls.require_accepted(gaps)?);
        // `--missing` is the step before the deployment that gives the services their new host.
        if sequel == Sequel::AwaitDeployment && !args.missing && !args.undo {
            let text = "the dumps are not loaded, and all services stay stopped, until you run `cli deploy`";
            notes.push(shortfalls.note(Shortfall::new("unloaded-dump", text)));
        }

        notes.extend(source.notes.iter().cloned());
        notes.extend(data_notes(&source.manifest, &items, world));
        notes.extend(remainder::notes(&source.manifest, &find_present(session).await?));
        Ok(Self { source, is_undo: args.undo, saved, items, sequel, trials, users, early, notes })
    }

    fn describe(&self, session: &Session<'_>, world: &World) -> Result<String> {
        let mut text = String::new();
        let mut replaces = false;
        for (saved, item) in self.saved.iter().zip(&self.items) {
            let exists = world.hosts[&item.host].survey.data.contains(&item.name);
            replaces |= exists;
            if self.is_undo {
                let (shown, time) = (self.source.manifest.shown(item), self.source.origin(saved));
                writeln!(
                    text,
                    "  replace {shown} on {} with its data from before the restore of {time}",
                    item.host
                )?;
                continue;
            }
            writeln!(
                text,
                "  {} {} on {} with the {} of {} ({})",
                if exists { "replace" } else { "create" },
                self.source.manifest.shown(item),
                item.host,
                if item.mode == CopyMode::Dump { "dump" } else { "data" },
                self.source.origin(saved),
                format_size(item.measurement.bytes)
            )?;
        }
        for Trial { host, loader, .. } in &self.trials {
            let service = &loader.service;
            writeln!(text, "  first load the dump of {service} in a temporary container on {host}")?;
        }
        if replaces {
            writeln!(text, "  keep the replaced data until you run `cli volume prune {}`", session.project)?;
        }

        let running = self.users.active().services();
        let complete: Vec<&Trial> = self.trials.iter().filter(|trial| !trial.loader.keeps_dumps).collect();
        if !running.is_empty() && self.has_dump_outside(&complete) {
            writeln!(text, "  stop {} until the dump is loaded", english_list(running))?;
        } else if !running.is_empty() {
            writeln!(text, "  restart {}", english_list(running))?;
        }
        Ok(text + &self.sequel.describe(session.project.as_str(), world))
    }

    /// Returns whether a dump is restored that none of these trials loads.
    fn has_dump_outside(&self, trials: &[&Trial]) -> bool {
        let mut dumps = self.items.iter().filter(|item| item.mode == CopyMode::Dump);
        !self.is_undo && dumps.any(|item| !trials.iter().any(|trial| trial.loads(item)))
    }

    /// Prepares the swap. Returns whether a dump remains to be loaded after it.
    async fn stage(&self, session: &Session<'_>) -> Result<bool> {
        self.early.suspend(session, false).await?;
        self.source.stage(session, &self.saved.iter().zip(&self.items).collect::<Vec<_>>()).await?;

        // Loading a dump takes as much room as its data has had, beside the dump itself.
        let dumped: Vec<Item> =
            self.items.iter().filter(|item| item.mode == CopyMode::Dump).cloned().collect();
        data::check_room(session, &dumped).await?;

        let mut complete = Vec::new();
        for trial in &self.trials {
            let host = session.cluster.host(&trial.host)?;
            let loaded = host.request(requests::LoadImportedDumps(trial.loader.clone()));
            if dumps::follow_trial(session.screen, trial, loaded).await? {
                complete.push(trial);
            }
        }

        self.users.active().check_others(session, &self.items, false).await?;
        Ok(self.has_dump_outside(&complete))
    }

    async fn swap(&self, session: &mut Session<'_>, world: &World) -> Result<()> {
        let running = self.users.active();
        with_heartbeats(session, running.suspend(session, false)).await?;

        // An undo keeps the record until its end, so that it can be repeated after an interruption.
        let mut restore_s = None;
        if !self.is_undo {
            let now_s = OffsetDateTime::now_utc().unix_timestamp();
            let record = undo::record(&session.history, &self.items, world, now_s);
            restore_s = Some(record.time_s);
            session.history.last_restore = Some(record);
        }
        session.history.phase.begin_restore();
        session.save_history().await?;
        session.screen.step("swapping the data");

        let release = self.sequel.release(world).or(world.current.as_ref());
        let swapped = async {
            running.suspend(session, true).await?;
            data::commit(session, restore_s).await?;
            data::discard(session).await;

            // The deployed files inside the data belong to the release, and not to the time of the backup.
            let mut merges = Merges::new(&release.cloned().unwrap_or_default(), None, world)?;
            merges.restrict_to_restored(&self.items);
            merges.apply(session).await
        };
        with_heartbeats(session, swapped).await?;

        // The release changes together with the data. If it then fails to start, nothing returns to the
        // images that would convert that data.
        if let Sequel::Return(target) = &self.sequel {
            session.history.complete(target.clone());
            session.history.phase.begin_deployment();
        }
        session.history.current.iter_mut().for_each(restored::mark_jobs_due);
        session.history.phase.end_restore();
        if self.is_undo {
            session.history.last_restore = None;
        }
        session
            .replace_ledger(volumes::record_restore(&self.items, &self.source.manifest.ledger, world))
            .await
    }

    async fn start(&self, session: &mut Session<'_>, timing: Timing) -> Result<Exit> {
        if self.sequel == Sequel::Restart {
            let started = async { self.users.resume(session).await?.verify(session).await };
            return with_heartbeats(session, started).await.map(|()| Exit::Success);
        }

        // The rollout starts or replaces each of them.
        self.users.halt(session).await?;
        if self.sequel == Sequel::AwaitDeployment {
            return Ok(Exit::Success);
        }
        let mut world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
        let refused = |problems: Vec<String>| {
            anyhow!("{}. The services stay stopped until you run `cli deploy`", problems.join(". "))
        };

        let plan = self.sequel.plan(&self.items, &mut world).map_err(refused)?;
        let merges = match self.sequel {
            Sequel::Return(_) => Merges::new(&plan.release, None, &world)?,
            Sequel::Restart | Sequel::RunJobs | Sequel::AwaitDeployment => Merges::default(),
        };
        let stopped = self.users.active().services();
        let settings = Settings { timing, is_rollback: true, stopped, ..Settings::default() };
        roll_out(session, plan, &merges, &world, &settings)
            .await
            .map_err(|Refusal(problems)| refused(problems))
    }
}

/// Fails if the `release` that the restore starts could not load a dump.
fn check_dumps(manifest: &Manifest, items: &[Item], release: &Release) -> Result<()> {
    for item in items.iter().filter(|item| item.mode == CopyMode::Dump) {
        ensure!(
            backups::dump_of(&item.key, release).is_some(),
            "the backup has a dump of {}, but no service has a restore command for it. Add that to x-backup, \
             and deploy the project first",
            manifest.shown(item)
        );
    }
    Ok(())
}

async fn find_present<'a>(session: &'a Session<'_>) -> Result<Present<'a>> {
    Ok(Present {
        is_deployed: session.history.current.is_some(),
        is_scheduled: schedules::read(&session.cluster, &session.project).await?.newest.schedule.is_some(),
        has_ingress: session.registry.entry_hosts().next().is_some(),
        hosts: session.cluster.listed.iter().map(|host| &host.name).collect(),
    })
}

/// Returns the items that are or contain a mount point.
async fn on_own_disks(session: &Session<'_>, items: &[Item]) -> Result<Vec<Item>> {
    let mut found = Vec::new();
    for item in items {
        let host = session.cluster.host(&item.host)?;
        if host.request(requests::IsMounted { name: item.name.clone() }).await? {
            found.push(item.clone());
        }
    }
    Ok(found)
}

fn data_notes(manifest: &Manifest, items: &[Item], world: &World) -> Vec<String> {
    let mut notes = Vec::new();
    for own in volumes::untouched(items, world) {
        let shown = volumes::shown(&own.key, &world.ledger, &world.project_dir);
        notes.push(format!("{shown} on {} is not restored, and stays as it is", own.host));
    }

    for item in items.iter().filter(|item| volumes::users(std::slice::from_ref(item), world, true).is_empty())
    {
        notes.push(format!(
            "no container uses {} on {} until you deploy a service that mounts it",
            manifest.shown(item),
            item.host
        ));
    }
    notes
}
