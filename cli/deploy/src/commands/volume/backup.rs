//! `cli volume backup`: saves all of a project's data, in three steps.
//!
//! 1. The dumps are made.
//! 2. The writers of the data without `x-backup` stop, each host copies that data to a temporary file, and
//!    the writers start again before it crosses the network. If a host has no room for that file, they stay
//!    stopped during the transfer.
//! 3. The live copies are made.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs::File,
    io::{self, BufWriter, IsTerminal as _, Write as _},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    exit::Exit,
    output::{shell_word, with_causes},
    section::english_list,
    shortfall::Shortfall,
};
use cli_protocol::projects::{
    CopyMode, Secret,
    backups::INTERRUPTED,
    format_size,
    release::{ALL_MOUNTS, Data, History, Release},
    requests, section,
    stream::Consumer,
    write_behind::WriteBehind,
};
use cli_ssh::{screen::Screen, ssh::Ssh};
use futures_util::future::join_all;
use overlay_api::{containers::Name, services::deployment::is_within};
use tempfile::TempPath;
use time::OffsetDateTime;
use tokio::time::timeout;

use super::{BUFFER_BYTES, FORMAT_WITH_DUMPS, Manifest, format_time};
use crate::{
    apply::{
        data,
        suspension::{Users, with_heartbeats},
        transfer::Meter,
    },
    args::BackupArgs,
    cluster::{Agent, Agents, all},
    commands::access,
    planning::{World, backups, item::Item, needs, restored, volumes},
    session::{Refusal, Session, knowledge::require_complete_restore},
};

struct Output {
    file: File,
    /// A regular file gets its name only when it is complete.
    paths: Option<(TempPath, PathBuf)>,
}

impl Output {
    fn open(path: Option<&Path>) -> Result<Self> {
        let Some(path) =
            path.filter(|path| !["-", "/dev/stdout"].iter().any(|name| path.as_os_str() == *name))
        else {
            ensure!(!io::stdout().is_terminal(), "name a file for the backup, or redirect the output");
            let file = io::stdout().as_fd().try_clone_to_owned()?.into();
            // The plan and the steps must not end up in the archive.
            nix::unistd::dup2_stdout(io::stderr())?;
            return Ok(Self { file, paths: None });
        };

        let failed = || format!("cannot write {}", path.display());
        if path.exists() && !path.is_file() {
            return Ok(Self { file: File::create(path).with_context(failed)?, paths: None });
        }

        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let partial =
            tempfile::Builder::new().prefix("weft-").suffix(".partial").tempfile_in(path.with_file_name(""));
        let (file, partial) = partial.with_context(failed)?.into_parts();
        Ok(Self { file, paths: Some((partial, path)) })
    }

    fn finish(self) -> Result<()> {
        end(&self.file)?;
        if self.file.metadata()?.is_file() {
            self.file.sync_all()?;
        }
        if let Some((partial, path)) = self.paths {
            partial.persist(&path)?;
            File::open(path.with_file_name(""))?.sync_all()?;
        }
        Ok(())
    }
}

pub(crate) async fn run(ssh: &Ssh, screen: &Screen, args: &BackupArgs) -> Result<Exit, Refusal> {
    let output = Output::open(args.file.as_deref())?;
    let cluster = access::connect_for_reading(ssh, &args.change.cluster, &args.change.skip).await?;
    // The agent of release 0.8.0 rejects this request, and lets other commands wait.
    join_all(cluster.docker_hosts().map(|host| host.request(requests::Yield))).await;
    let needed = |_: &Session<'_>, world: &World| Ok(needs::of_data(world));
    let (session, world) =
        access::lock(ssh, cluster, screen, &args.project, &BTreeSet::new(), needed).await?;
    let session = &session;

    let mut manifest = describe(&session.project, &session.history, &world)?;
    require_complete(&args.exclude, &world)?;
    manifest.items = select(&manifest, &args.exclude, &world)?;
    inspect(session, &mut manifest, &world).await?;
    let writers = find_writers(session, &manifest, &world).await?;

    let mut text = String::new();
    for item in &manifest.items {
        writeln!(
            text,
            "  save {} from {} ({})",
            manifest.described(item),
            item.host,
            format_size(item.measurement.bytes)
        )?;
    }
    let mut notes = screen.shortfalls.require_accepted(omissions(&world))?;
    if !writers.services().is_empty() {
        writeln!(text, "  stop {} while the hosts copy that data", english_list(writers.services()))?;
        notes.extend(backups::outage_note(&manifest.items, &world));
    }
    if !session.confirm(&args.change, &text, &notes)? {
        return Ok(Exit::Unchanged);
    }

    let (saved, resumed) = with_heartbeats(session, async {
        let saved = save(session, &manifest, &world, &writers, &output.file).await;
        data::discard(session).await;
        (saved, writers.resume(session).await)
    })
    .await;

    match saved.and_then(|()| output.finish()) {
        // The hosts have started the writers themselves, and the other command may be replacing them.
        Err(error) if is_interruption(&error) => {
            screen.fail(&format!("{INTERRUPTED}: run this one again when that has ended"));
            return Ok(Exit::Failure);
        }
        Ok(()) => screen.step(&format!("the backup of {} is complete", args.project)),
        Err(error) => screen.fail(&format!("the backup has failed: {}", with_causes(&error))),
    }
    let working = writers.only(|_, container| container.is_ready());
    if let Err(error) = resumed.and(working.verify(session).await) {
        screen.fail(&with_causes(&error));
    }
    Ok(Exit::Success)
}

pub(super) fn is_interruption(error: &anyhow::Error) -> bool {
    error.root_cause().to_string() == INTERRUPTED
}

/// Returns the manifest of all of the project's data, without the details that [`inspect`] adds.
pub(super) fn describe(project: &Name, history: &History, world: &World) -> Result<Manifest> {
    require_complete_restore(history)?;
    volumes::require_adopted(world)?;
    let empty = Manifest::empty(project, world);
    let all = volumes::items(&world.ledger);
    let skipped = all.iter().filter(|item| backups::is_skipped(&item.key, world.current.as_ref()));
    let skipped = skipped.map(|item| empty.shown(item)).collect();

    let items = backups::scheduled_items(&[], world);
    let release = world.current.clone().filter(|_| !history.phase.is_unfinished());
    Ok(Manifest { items, release, skipped, ..empty })
}

/// Completes the manifest, unless the backup could lack something.
pub(super) async fn inspect(agents: &impl Agents, manifest: &mut Manifest, world: &World) -> Result<()> {
    for item in &manifest.items {
        if let Some(doubt) = volumes::doubt(item, world) {
            let shown = manifest.shown(item);
            bail!(
                "{shown} {doubt}. `cli deploy` explains what to do. To save only the rest, add --exclude \
                 {shown}"
            );
        }
    }

    for path in world.current.iter().flat_map(Release::followed).map(|followed| &followed.target.path) {
        for item in manifest.items.iter_mut().filter(|item| is_within(path, &item.name)) {
            let base = agents.agent(&item.host)?.request(requests::Base { path: path.clone() }).await?;
            item.received.insert(path.clone(), base);
        }
    }
    data::measure(agents, &mut manifest.items).await?;
    manifest.time = format_time(OffsetDateTime::now_utc().unix_timestamp());
    if restored::has_dump(&manifest.items) {
        manifest.format = FORMAT_WITH_DUMPS;
    }
    Ok(())
}

/// Returns the containers that the backup stops. Fails if another one writes to their data.
pub(super) async fn find_writers(agents: &impl Agents, manifest: &Manifest, world: &World) -> Result<Users> {
    let items = backups::offline(&manifest.items);
    let writers = Users::new(volumes::users(&items, world, false), world).active();
    writers.check_others(agents, &items, true).await?;
    Ok(writers)
}

/// Returns the items that `--exclude` does not name. That may also name a system directory.
pub(super) fn select(manifest: &Manifest, excluded: &[String], world: &World) -> Result<Vec<Item>> {
    let is_system =
        |name: &String| world.containers().any(|(_, container)| container.system_directories.contains(name));
    manifest.without(&excluded.iter().filter(|name| !is_system(name)).cloned().collect::<Vec<_>>())
}

/// Fails if a backup would lack a writable path that the operator has not `excluded`.
pub(super) fn require_complete(excluded: &[String], world: &World) -> Result<()> {
    let skips_all =
        |name: &str| world.current_service(name).is_some_and(|own| own.backup.contains_key(ALL_MOUNTS));
    let saved = world.containers().filter(|(_, container)| !skips_all(&container.service));
    let paths = volumes::uncopied(saved, |path| excluded.contains(path));
    let all = excluded.iter().chain(paths.keys().copied());
    let options: Vec<String> = all.map(|name| format!("--exclude {}", shell_word(name))).collect();
    ensure!(
        paths.is_empty(),
        "{}. Keep data in a volume, add :ro, or accept that with {}",
        paths.into_values().collect::<Vec<_>>().join(". "),
        options.join(" ")
    );
    Ok(())
}

/// Names the volumes on a file server that containers write to.
pub(super) fn omissions(world: &World) -> Vec<Shortfall> {
    let mut names = BTreeSet::new();
    for mount in world.containers().flat_map(|(_, container)| &container.mounts) {
        if let (Data::Remote(name), true) = (&mount.data, mount.is_writable) {
            names.insert(name);
        }
    }

    let omission =
        |name| Shortfall::new(name, format!("{name} is not saved, because it is on a file server"));
    names.into_iter().map(omission).collect()
}

async fn save(
    session: &Session<'_>,
    manifest: &Manifest,
    world: &World,
    writers: &Users,
    mut file: &File,
) -> Result<()> {
    file.write_all(&manifest.to_section()?)?;
    let archive = Archive { manifest, world, file };
    archive.export(session, CopyMode::Dump, Duration::MAX).await?;

    let offline = backups::offline(&manifest.items);
    let is_spooled = pause(session, &offline, writers).await?;
    archive.export(session, CopyMode::Offline, Duration::MAX).await?;
    if !is_spooled {
        writers.check_others(session, &offline, true).await?;
        writers.resume(session).await?;
    }
    archive.export(session, CopyMode::Live, Duration::MAX).await
}

/// Stops the writers. Returns whether they run again, because the hosts have made temporary copies.
pub(super) async fn pause(agents: &impl Agents, items: &[Item], writers: &Users) -> Result<bool> {
    if writers.services().is_empty() {
        return Ok(false);
    }
    writers.suspend(agents, false).await?;

    agents.screen().progress("copying the data on its hosts");
    let holders = agents.agents().filter(|agent| items.iter().any(|item| item.host == agent.host()));
    let spool = async |agent: &Agent| {
        agent.request(requests::Spool { parcels: data::parcels_on(agent.host(), items) }).await
    };
    if all(holders.map(spool)).await?.contains(&false) {
        agents.screen().print(
            "Note: a host has no room for a temporary copy, so the services stay stopped during the \
             transfer.",
        );
        return Ok(false);
    }

    writers.check_others(agents, items, true).await?;
    writers.resume(agents).await?;
    Ok(true)
}

/// An archive whose manifest has been written.
#[derive(Clone, Copy)]
pub(super) struct Archive<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) world: &'a World,
    pub(super) file: &'a File,
}

impl Archive<'_> {
    /// Appends the sections of the items with this mode. Fails if the file accepts no data for `stall`.
    pub(super) async fn export(self, agents: &impl Agents, mode: CopyMode, stall: Duration) -> Result<()> {
        for item in self.manifest.items.iter().filter(|item| item.mode == mode) {
            let (agent, shown) = (agents.agent(&item.host)?, self.manifest.described(item));
            let exported = async {
                let total = self.begin(agent, item).await?;
                let mut meter = Meter::new(agents.screen(), &shown, total);
                let next_chunk = async || Ok(agent.read_chunk().await?.inspect(|chunk| meter.add(chunk)));
                append_section(next_chunk, self.file, stall).await
            };
            exported.await.with_context(|| format!("cannot save {shown}"))?;
        }
        Ok(())
    }

    /// Begins the stream of an item. Returns its size, if that is known.
    async fn begin(self, agent: &Agent, item: &Item) -> Result<Option<u64>> {
        if item.mode != CopyMode::Dump {
            agent.request(requests::ExportData(item.parcel())).await?;
            return Ok(Some(item.measurement.bytes));
        }
        agent.request(export_dump(item, self.world)?).await?;
        Ok(None)
    }
}

pub(super) fn export_dump(item: &Item, world: &World) -> Result<requests::ExportDump> {
    let (container, command) = backups::dumper(item, world).context("its service does not run")?;
    let (container, command) = (container.id.clone(), Secret(command.clone()));
    Ok(requests::ExportDump { parcel: item.parcel(), container, command })
}

/// Verifies the section in a stream of chunks, and appends it to the file.
async fn append_section(
    mut next_chunk: impl AsyncFnMut() -> Result<Option<Vec<u8>>>,
    file: &File,
    stall: Duration,
) -> Result<()> {
    let file = file.try_clone()?;
    let mut writer = Consumer::spawn(move |input| {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, WriteBehind::new(&file));
        section::read(input, &mut out, |_| Ok(()))?;
        Ok(out.flush()?)
    });

    let stalled = |_| anyhow!("the backup's destination has accepted no data for {} s", stall.as_secs());
    while let Some(chunk) = next_chunk().await? {
        timeout(stall, writer.write(chunk)).await.map_err(stalled)??;
    }
    timeout(stall, writer.finish()).await.map_err(stalled)?
}

/// Marks the archive as complete.
pub(super) fn end(mut file: &File) -> Result<()> {
    Ok(file.write_all(&section::END)?)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use cli_protocol::projects::stream::Chunks;

    use super::*;

    #[tokio::test]
    async fn destination_that_stalls_ends_the_backup() -> Result<()> {
        // The first stall shows only at the end of the stream, and the second one in its middle.
        for bytes in [1 << 20, 20 << 20] {
            let (_unread, pipe) = io::pipe()?;
            let mut chunks = Chunks::spawn(move |out| section::write_file(out, "table", &vec![0; bytes]));

            let file = OwnedFd::from(pipe).into();
            let appended = append_section(async || chunks.next().await, &file, Duration::from_secs(1)).await;
            assert!(appended.is_err_and(|error| error.to_string().contains("has accepted no data")));
        }
        Ok(())
    }
}
