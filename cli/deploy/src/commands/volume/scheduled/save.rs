//! Saves this host's part of a project as a snapshot. It needs only the host's own agent.

use std::{collections::BTreeSet, fs::File, iter, os::unix::fs::OpenOptionsExt as _, time::Duration};

use anyhow::{Context as _, Result, bail};
use cli_protocol::projects::{CopyMode, backups::Schedule, release::History, requests};
use cli_restic::{Restic, STALL_TIMEOUT};
use cli_ssh::screen::Screen;
use nix::fcntl::{Flock, FlockArg};
use overlay_api::{containers::Name, services::Registry};

use super::{now_s, readable_snapshots};
use crate::{
    apply::{
        data,
        suspension::{Users, with_heartbeats},
    },
    cluster::{Agent, Agents},
    commands::volume::{
        Manifest, Policy,
        backup::{self, Archive},
    },
    planning::{HostState, World, backups, volumes},
    session::knowledge::{self, Knowledge},
};

/// The projects of a host make their temporary copies in turn, because each of them may take half of the free
/// disk space.
const TURN_LOCK: &str = "/run/weft-volume-backup.lock";

/// The outcome of an attempt that has begun its upload, or has nothing to upload.
pub(super) struct Attempt {
    /// The time of the snapshot if there was anything to save, or the reason why there is none.
    pub(super) saved_s: Result<Option<i64>>,
    pub(super) manifest: Option<Manifest>,
    pub(super) has_stopped_services: bool,
    /// Whether the services work again, and the snapshot has all data. Neither is a reason to repeat it.
    pub(super) aftermath: Result<()>,
    /// The hosts that have any of the project's data.
    pub(super) data_hosts: BTreeSet<String>,
    /// The hosts whose snapshots the live copies must follow. If there are any, this one lacks those.
    pub(super) leaders: BTreeSet<String>,
}

/// This host's agent, with the project's lock.
struct ThisHost<'a> {
    agent: Agent,
    screen: &'a Screen,
}

impl Agents for ThisHost<'_> {
    fn agents(&self) -> impl Iterator<Item = &Agent> {
        iter::once(&self.agent)
    }

    fn screen(&self) -> &Screen {
        self.screen
    }
}

/// Saves the host's data or, with [`follows_s`](cli_protocol::projects::backups::Snapshot::follows_s), only
/// its live copies. After an error, no service has been stopped.
pub(super) async fn save(
    restic: &Restic<'_>,
    screen: &Screen,
    project: &Name,
    host: &str,
    schedule: &Schedule,
    follows_s: Option<i64>,
) -> Result<Attempt> {
    let turn = File::options().append(true).create(true).mode(0o600).open(TURN_LOCK).context(TURN_LOCK)?;
    let turn = Flock::lock(turn, FlockArg::LockExclusive).map_err(|(_, why)| why).context(TURN_LOCK)?;

    let here = &ThisHost { agent: Agent::start_here(host).await.context("cannot start the agent")?, screen };
    let (history, world) = lock_and_survey(&here.agent, project).await?;

    let all = backup::describe(project, &history, &world)?;
    let (items, leaders) = backups::part(&schedule.excluded, &world, host, follows_s.is_some());
    let data_hosts = volumes::items(&world.ledger).into_iter().map(|item| item.host).collect();
    let complete = backup::require_complete(&schedule.excluded, &world).context("the backup is incomplete");
    if items.is_empty() {
        return Ok(Attempt {
            saved_s: Ok(None),
            manifest: None,
            has_stopped_services: false,
            aftermath: complete,
            data_hosts,
            leaders,
        });
    }

    let policy = Some(Policy::of(schedule));
    let mut manifest = Manifest { items, excluded: schedule.excluded.clone(), policy, ..all };
    backup::inspect(here, &mut manifest, &world).await?;
    let writers = backup::find_writers(here, &manifest, &world).await?;
    let turn = (!writers.services().is_empty()).then_some(turn);
    let description = manifest.description(host, schedule, follows_s);

    if manifest.items.iter().all(|item| item.mode == CopyMode::Live) {
        let request =
            manifest.save_files(&description, &schedule.repository, &readable_snapshots(restic)?)?;
        // Without a time, the host cannot let restic read the files, and the archive gets them.
        if let Some(saved) = here.agent.request(request).await.transpose() {
            let (saved_s, manifest, aftermath) = (saved.map(Some), Some(manifest), complete);
            return Ok(Attempt {
                saved_s,
                manifest,
                has_stopped_services: false,
                aftermath,
                data_hosts,
                leaders,
            });
        }
    }

    // The writers stop only when restic has its lock, so that no other host can make that in vain.
    let upload = restic.upload(&description, now_s(), &manifest.to_section()?)?;
    let archive = Archive { manifest: &manifest, world: &world, file: &upload.input };

    let dumped = archive.export(here, CopyMode::Dump, STALL_TIMEOUT).await;
    let has_stopped_services = dumped.is_ok() && !writers.services().is_empty();
    let (copied, restarted) = match dumped {
        Ok(()) => with_heartbeats(here, copy(here, archive, &writers, turn)).await,
        Err(error) => (Err(error), Ok(())),
    };
    let finished = async {
        copied?;
        archive.export(here, CopyMode::Live, STALL_TIMEOUT).await?;
        // The archive is complete, and a slow repository must not keep a deployment waiting.
        here.agent.request(requests::Unlock).await?;
        backup::end(archive.file)
    };
    let saved = match finished.await {
        Ok(()) => upload.commit(),
        Err(error) => Err(upload.abort(error)),
    };

    let saved_s = saved.map(|()| manifest.time_s());
    let (manifest, aftermath) = (Some(manifest), restarted.and(complete));
    Ok(Attempt { saved_s, manifest, has_stopped_services, aftermath, data_hosts, leaders })
}

async fn lock_and_survey(agent: &Agent, project: &Name) -> Result<(History, World)> {
    if let Some(Err(why)) = agent.request(requests::Describe).await?.docker {
        bail!("Docker does not respond: {why}");
    }
    agent.request(requests::Yield).await?;
    let holder = format!("the backup's unit weft-volume-backup-{project} on {}", agent.host());
    let copy = agent.request(requests::Lock { holder, ..knowledge::lock_request(project) }).await?;
    let Knowledge { history, record, ledger, .. } =
        Knowledge::newest(project, vec![copy], &read_registry(agent).await)?;

    let (mut world, data) = knowledge::begin_survey(project, &history, record, ledger);
    let survey = agent.request(requests::Survey { images: BTreeSet::new(), data }).await?;
    world.hosts.insert(agent.host().to_owned(), HostState { survey, ..HostState::default() });

    // The ledger keeps what it says about the hosts that are not surveyed.
    let records = world.ledger.data.values();
    let recorded = records.flat_map(|record| record.current.keys().chain(record.outdated.keys()));
    world.skipped = recorded.filter(|host| *host != agent.host()).cloned().collect();
    knowledge::end_survey(&mut world);
    Ok((history, world))
}

/// Reads the store or, without its quorum, the copy that overlayd has saved. The history has a ledger too.
async fn read_registry(agent: &Agent) -> Registry {
    match agent.request(requests::ReadCluster).await {
        Ok(state) if state.has_quorum => state.registry,
        _ => agent.request(requests::ReadSavedRegistry).await.unwrap_or_default(),
    }
}

/// Copies the data whose writers must stop, and starts those again as early as possible. Returns the results
/// of both.
async fn copy(
    here: &ThisHost<'_>,
    archive: Archive<'_>,
    writers: &Users,
    turn: Option<Flock<File>>,
) -> (Result<()>, Result<()>) {
    let items = backups::offline(&archive.manifest.items);
    if writers.services().is_empty() {
        let copied = archive.export(here, CopyMode::Offline, STALL_TIMEOUT).await;
        return (copied.and(writers.check_others(here, &items, true).await), Ok(()));
    }

    let working = writers.only(|_, container| container.is_ready());
    let paused = backup::pause(here, &items, writers).await;
    drop(turn);
    if matches!(paused, Ok(true)) {
        let restarted = working.recover(here).await;
        let copied = async {
            // The upload may take hours, and no other command has to interrupt it.
            here.agent.request(requests::Unlock).await?;
            archive.export(here, CopyMode::Offline, Duration::MAX).await
        };
        return (copied.await, restarted);
    }

    let copied = async {
        paused?;
        archive.export(here, CopyMode::Offline, STALL_TIMEOUT).await?;
        writers.check_others(here, &items, true).await
    };
    let copied = copied.await;
    data::discard(here).await;

    let restarted = async {
        writers.resume(here).await?;
        working.recover(here).await
    };
    (copied, restarted.await)
}
