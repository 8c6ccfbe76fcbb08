//! Saves this host's part of a project as a snapshot. It needs only the host's own agent.

use std::{collections::BTreeSet, fs::File, iter, os::unix::fs::OpenOptionsExt as _, time::Duration};

use anyhow::{Context as _, Result, bail};
use cli_protocol::projects::{
    backups::{Order, Schedule},
    release::History,
    requests,
};
use cli_restic::{Restic, STALL_TIMEOUT};
use cli_ssh::screen::Screen;
use nix::fcntl::{Flock, FlockArg};
use overlay_api::{containers::Name, services::Registry};

use crate::{
    apply::{
        data,
        suspension::{Users, with_heartbeats},
    },
    cluster::{Agent, Agents},
    commands::volume::{Manifest, Policy, backup},
    planning::{HostState, World, volumes},
    session::knowledge::{self, Knowledge},
};

/// The projects of a host make their temporary copies in turn, because each of them may take half of the free
/// disk space.
const TURN_LOCK: &str = "/run/weft-volume-backup.lock";

/// A backup whose upload has begun.
pub(super) struct Attempt {
    /// The time of the snapshot, or the reason why there is none.
    pub(super) saved_s: Result<Option<i64>>,
    pub(super) has_stopped_services: bool,
    /// Whether the services work again.
    pub(super) restarted: Result<()>,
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

/// Returns `None` if the host has nothing to save. After an error, no service has been stopped.
pub(super) async fn save(
    restic: &Restic<'_>,
    screen: &Screen,
    project: &Name,
    host: &str,
    schedule: &Schedule,
) -> Result<Option<Attempt>> {
    // No other command has to wait for a repository that is locked or does not respond.
    restic.prepare()?;

    let turn = File::options().append(true).create(true).mode(0o600).open(TURN_LOCK).context(TURN_LOCK)?;
    let turn = Flock::lock(turn, FlockArg::LockExclusive).map_err(|(_, why)| why).context(TURN_LOCK)?;

    let here = &ThisHost { agent: Agent::start_here(host).await.context("cannot start the agent")?, screen };
    let (history, world) = lock_and_survey(&here.agent, project).await?;

    let all = backup::describe(project, &history, &world)?;
    let mut items = all.items.clone();
    items.retain(|item| item.host == host && !schedule.excluded.contains(&all.shown(item)));
    if items.is_empty() {
        screen.step("this host has no data to save");
        return Ok(None);
    }

    let policy = Some(Policy::of(schedule));
    let mut manifest = Manifest { items, excluded: schedule.excluded.clone(), policy, ..all };
    backup::inspect(here, &mut manifest, &world).await?;
    let writers = Users::new(volumes::users(&manifest.items, &world, false), &world).active();
    writers.check_others(here, &manifest.items, true).await?;

    // The writers stop only when restic has its lock, so that no other host can make that in vain.
    let order = Order { schedule: schedule.created_s, ledger: world.ledger.version };
    let upload = restic.upload(host, order, &manifest.contents(), &manifest.to_section()?)?;
    let (copied, restarted) =
        with_heartbeats(here, copy(here, &manifest, &writers, &upload.input, turn)).await;
    let saved = match copied {
        Ok(()) => upload.commit(),
        Err(error) => Err(upload.abort(error)),
    };

    let saved_s = saved.map(|()| manifest.time_s());
    Ok(Some(Attempt { saved_s, has_stopped_services: !writers.services().is_empty(), restarted }))
}

async fn lock_and_survey(agent: &Agent, project: &Name) -> Result<(History, World)> {
    if let Some(Err(why)) = agent.request(requests::Describe).await?.docker {
        bail!("Docker does not respond: {why}");
    }
    let copy = agent.request(knowledge::lock_request(project)).await?;
    let Knowledge { history, record, ledger, .. } =
        Knowledge::newest(project, vec![copy], &read_registry(agent).await);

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

/// Writes the rest of the archive, and starts the writers again as early as possible. Returns the results of
/// both.
async fn copy(
    here: &ThisHost<'_>,
    manifest: &Manifest,
    writers: &Users,
    file: &File,
    turn: Flock<File>,
) -> (Result<()>, Result<()>) {
    let working = writers.only(|_, container| container.is_ready());
    let paused = backup::pause(here, &manifest.items, writers).await;
    drop(turn);
    if matches!(paused, Ok(true)) {
        let restarted = working.recover(here).await;
        let copied = async {
            // The upload may take hours, and must not keep a deployment waiting.
            here.agent.request(requests::Unlock).await?;
            backup::export(here, manifest, file, Duration::MAX).await?;
            backup::end(file)
        };
        return (copied.await, restarted);
    }

    let copied = async {
        paused?;
        backup::export(here, manifest, file, STALL_TIMEOUT).await?;
        writers.check_others(here, &manifest.items, true).await
    };
    let copied = copied.await;
    data::discard(here).await;

    let restarted = async {
        writers.resume(here).await?;
        working.recover(here).await
    };
    let restarted = restarted.await;
    (copied.and_then(|()| backup::end(file)), restarted)
}
