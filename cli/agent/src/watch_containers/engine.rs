//! The Docker and podman source of `cli watch-containers`. It tracks a runtime's containers through its API.
//!
//! It subscribes to events before it lists the containers, so no change is missed in between. An event only
//! identifies the container to inspect. Containers are inspected independently, so a hanging request does not
//! delay the DNS records of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cli_common::output::print_stderr;
use futures_util::future::OptionFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::StatusCode;
use overlay_api::containers::{
    ALLOW, Health, INTERNAL, Name, OWN_DNS, Runtime, crashes,
    engine::{self, ApiVersion, FullId, Running},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::{Instant, sleep, sleep_until};

use super::RuntimeState;
use crate::{
    early_checks,
    network::podman::FILE as PODMAN_NETWORK,
    runtime_api::{Api, ApiError, Lines},
};

/// The event subscription. The filter is `{"type":["container","network"]}`.
const EVENTS: &str = "events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%7D";
/// Lists all Compose containers, including stopped ones. The filter is
/// `{"label":["com.docker.compose.service"]}`.
const COMPOSE_CONTAINERS: &str =
    "containers/json?all=1&filters=%7B%22label%22%3A%5B%22com.docker.compose.service%22%5D%7D";
/// The labels of which overlayd must know before their container starts.
const FLAGS: [&str; 3] = [ALLOW, INTERNAL, OWN_DNS];
const MAX_CONCURRENT_INSPECTIONS: usize = 4;
/// The delay before the containers are listed again. Runtimes acknowledge a subscription shortly before it
/// takes effect, so early events can be missed.
const FIRST_RESYNC_DELAY: Duration = Duration::from_secs(2);
/// The interval between later listings, which are needed because busy runtimes drop events.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// How often [`WatchedFiles`] are checked for a change.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(400);

pub(super) async fn follow(runtime: Runtime, socket: &Path, report: &dyn Fn(RuntimeState)) -> Infallible {
    let api = Api::new(socket);
    let mut watcher = RuntimeWatcher {
        runtime,
        report,
        known: BTreeMap::new(),
        is_partial: true,
        stopping: BTreeMap::new(),
        restarting: BTreeMap::new(),
        next_probation_end: None,
        services: None,
        names: BTreeSet::new(),
        flags: BTreeSet::new(),
        logged: String::new(),
    };
    loop {
        let Err(error) = watcher.session(&api).await;
        // podman runs containers even if its socket is disabled. If it has the `weft` network, a missing
        // socket is therefore a fault.
        let is_socket_disabled = runtime == Runtime::Podman
            && matches!(error, ApiError::Stopped)
            && Path::new(PODMAN_NETWORK).exists();
        let fix = if is_socket_disabled { ": run `systemctl enable --now podman.socket`" } else { "" };
        watcher.log(format!("{runtime} at {}: {error}{fix}", socket.display()));
        // Containers can outlive their runtime's API: always with podman, and with Docker under live-restore
        // or after a crash.
        watcher.known.retain(|id, running| is_alive(id, running.pid));
        watcher.restarting.clear();
        watcher
            .report(is_socket_disabled || !matches!(error, ApiError::Stopped) || !watcher.known.is_empty());
        sleep(RETRY_DELAY).await;
    }
}

/// Returns whether `pid` still belongs to the container. Both runtimes include the container ID in the cgroup
/// name.
fn is_alive(id: &FullId, pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.contains(id.as_str()))
}

/// Returns for how much longer a container counts as crashing, if it does.
fn remaining_probation(running: &Running) -> Option<Duration> {
    let started = OffsetDateTime::parse(running.started_at.as_ref()?, &Rfc3339).ok()?;
    crashes::remaining_probation(running.restarts, SystemTime::from(started).elapsed().ok()?)
}

/// Tracks the containers of one runtime across reconnections.
struct RuntimeWatcher<'a> {
    runtime: Runtime,
    report: &'a dyn Fn(RuntimeState),
    known: BTreeMap<FullId, Running>,
    /// Whether `known` may still lack containers that ran before this process started.
    is_partial: bool,
    /// The containers that have received a stop signal, each with its PID at that time.
    stopping: BTreeMap<FullId, u32>,
    /// The containers that wait to be restarted, each with its Compose service.
    restarting: BTreeMap<FullId, Name>,
    /// The time at which the next of the reported containers stops counting as crashing.
    next_probation_end: Option<Instant>,
    /// The Compose services. A service whose containers were removed stays until the next listing.
    services: Option<BTreeSet<Name>>,
    /// The names of all containers, in any state. A removed container's name stays until the next listing.
    names: BTreeSet<Name>,
    /// The [`FLAGS`] that any container has. A removed container counts until the next listing.
    flags: BTreeSet<&'static str>,
    logged: String,
}

impl RuntimeWatcher<'_> {
    /// Watches the runtime until it stops responding.
    async fn session(&mut self, api: &Api<'_>) -> Result<Infallible, ApiError> {
        let version = engine::negotiate(&api.get("/version").await?)?;
        let subscription = format!("/v{version}/{EVENTS}");
        let mut events = Some(api.lines(&subscription).await?);
        let mut queue = Queue { listed: self.list(api, version).await?, ..Queue::default() };
        let mut database = WatchedFiles::new(podman_database(self.runtime, api, version).await);
        let mut passes = WatchedFiles::new(vec![early_checks::DIRECTORY.into()]);
        let mut inspections = FuturesUnordered::new();
        let mut listed_at = Instant::now();
        let mut resync_delay = FIRST_RESYNC_DELAY;
        // Hold back the first report until all containers are inspected or the first resync is due.
        let mut is_complete = false;
        let mut has_changed = true;
        loop {
            while let Some(id) = queue.start() {
                inspections.push(inspect(api, version, self.runtime, id));
            }
            is_complete |= inspections.is_empty();
            has_changed |= inspections.is_empty() && std::mem::take(&mut self.is_partial);
            if is_complete && std::mem::take(&mut has_changed) {
                self.log(format!(
                    "following the containers of {}, with version {version} of its API",
                    self.runtime
                ));
                self.report(false);
            }
            tokio::select! {
                Some(line) = OptionFuture::from(events.as_mut().map(Lines::next)) => {
                    if let Ok(line) = line {
                        queue.changed.extend(engine::affected_container(&line));
                        for service in engine::created_services(&line) {
                            has_changed |= self.services.get_or_insert_default().insert(service);
                        }
                        for flag in FLAGS {
                            has_changed |= engine::creates_with_flag(&line, flag) && self.flags.insert(flag);
                        }
                        has_changed |= self.record_stop_signal(&line);
                    } else {
                        // The event stream has ended. The next listing shows whether the runtime has stopped.
                        // This also polls a podman whose events are disabled.
                        events = None;
                        resync_delay = FIRST_RESYNC_DELAY;
                    }
                }
                Some((id, answer)) = inspections.next() => {
                    queue.started.remove(&id);
                    has_changed |= self.record_inspection(id, answer)?;
                }
                () = database.changed(), if !self.known.is_empty() => {
                    let running =
                        engine::listed_ids(&api.get(&format!("/v{version}/containers/json")).await?)?;
                    queue.changed.extend(self.known.keys().filter(|id| !running.contains(id)).cloned());
                }
                () = passes.changed(), if self.starting().next().is_some() => {
                    queue.changed.extend(self.starting().cloned());
                }
                Some(()) = OptionFuture::from(self.next_probation_end.map(sleep_until)) => {
                    self.next_probation_end = None;
                    has_changed = true;
                }
                () = sleep_until(listed_at + resync_delay) => {
                    resync_delay = if events.is_some() { RESYNC_INTERVAL } else { FIRST_RESYNC_DELAY };
                    if events.is_none() {
                        events = Some(api.lines(&subscription).await?);
                    }
                    queue.listed = self.list(api, version).await?;
                    listed_at = Instant::now();
                    is_complete = true;
                    has_changed = true;
                }
            }
        }
    }

    /// Returns the containers that have yet to pass their health checks.
    fn starting(&self) -> impl Iterator<Item = &FullId> {
        let is_starting = |running: &Running| running.container.condition.health == Health::Starting;
        self.known.iter().filter(move |(_, running)| is_starting(running)).map(|(id, _)| id)
    }

    /// Returns the containers to inspect: those running now, and those last known to be running. Also
    /// refreshes the services and names.
    async fn list(&mut self, api: &Api<'_>, version: ApiVersion) -> Result<BTreeSet<FullId>, ApiError> {
        self.services =
            Some(engine::listed_services(&api.get(&format!("/v{version}/{COMPOSE_CONTAINERS}")).await?)?);
        // A host may have more stopped containers than its runtime can list in time.
        if let Ok(all) = api.get(&format!("/v{version}/containers/json?all=1")).await {
            self.names = engine::listed_names(&all)?;
            for flag in FLAGS {
                if engine::lists_with_flag(&all, flag)? {
                    self.flags.insert(flag);
                } else {
                    self.flags.remove(flag);
                }
            }
        }
        let listed = engine::listed_ids(&api.get(&format!("/v{version}/containers/json")).await?)?;
        Ok(listed.into_iter().chain(self.known.keys().chain(self.restarting.keys()).cloned()).collect())
    }

    /// Records a stop signal, and returns whether the event was one. An inspection would show no change until
    /// the container has exited.
    fn record_stop_signal(&mut self, event: &[u8]) -> bool {
        let Some((id, signal)) = engine::parse_kill_event(event) else { return false };
        let Some(running) = self.known.get(&id).filter(|running| running.is_stopped_by(signal)) else {
            return false;
        };
        self.stopping.insert(id, running.pid);
        true
    }

    /// Records the result of an inspection, and returns whether anything has changed. Fails only on
    /// connection errors, because other errors may affect just this container.
    fn record_inspection(
        &mut self,
        id: FullId,
        inspection: Result<Inspection, ApiError>,
    ) -> Result<bool, ApiError> {
        let was_restarting = self.restarting.remove(&id).is_some();
        let running = match inspection {
            Ok(Inspection::Running(running)) => Some(*running),
            Ok(Inspection::Restarting(service)) => {
                self.restarting.insert(id.clone(), service);
                None
            }
            Ok(Inspection::Stopped) | Err(ApiError::Refused(StatusCode::NOT_FOUND)) => None,
            Err(error @ (ApiError::Stopped | ApiError::Closed | ApiError::Connect(_))) => return Err(error),
            Err(error) => {
                print_stderr(format_args!(
                    "{} cannot inspect the container {}: {error}",
                    self.runtime,
                    id.short()
                ));
                self.known.get(&id).filter(|known| is_alive(&id, known.pid)).cloned()
            }
        };
        let name = |running: &Running| running.container.own_name();
        if let Some(current) = running.as_ref().filter(|running| !running.container.is_temporary) {
            // Remove the previous name, because the container may have been renamed.
            self.known.get(&id).and_then(name).inspect(|before| _ = self.names.remove(before));
            self.names.extend(name(current));
        }

        if let Some(running) = running {
            return Ok(self.known.insert(id, running.clone()) != Some(running));
        }
        let was_running = self.known.remove(&id).is_some();
        Ok(was_running || was_restarting != self.restarting.contains_key(&id))
    }

    fn report(&mut self, is_unreachable: bool) {
        self.stopping.retain(|id, pid| self.known.get(id).is_some_and(|running| running.pid == *pid));
        let shortest_probation = self.known.values().filter_map(remaining_probation).min();
        self.next_probation_end = shortest_probation.map(|remaining| Instant::now() + remaining);

        let mut containers = Vec::new();
        let mut stopped = self.names.clone();
        for (id, running) in &self.known {
            let mut container = running.container.clone();
            container.keeps_crashing = remaining_probation(running).is_some();
            if self.stopping.contains_key(id) {
                container.withdraw();
            }
            container.own_name().inspect(|name| _ = stopped.remove(name));
            containers.push(container);
        }
        let metadata = self
            .known
            .values()
            .map(|running| (running.container.id.clone(), running.metadata.clone()))
            .collect();
        (self.report)(RuntimeState {
            containers,
            metadata,
            pids: self.known.values().map(|running| (running.container.id.clone(), running.pid)).collect(),
            is_partial: self.is_partial,
            services: self.services.clone(),
            stopped,
            restarting: self.restarting.values().cloned().collect(),
            flags: self.flags.clone(),
            is_unreachable,
        });
    }

    /// Logs a state unless it is the last one logged.
    fn log(&mut self, state: String) {
        if self.logged != state {
            print_stderr(&state);
            self.logged = state;
        }
    }
}

enum Inspection {
    Running(Box<Running>),
    /// The container of this Compose service waits to be restarted.
    Restarting(Name),
    Stopped,
}

impl Inspection {
    fn parse(json: &[u8], runtime: Runtime) -> Result<Self, ApiError> {
        if let Some(mut running) = engine::parse_inspect(json, runtime)? {
            if running.container.condition.health == Health::Starting
                && serde_json::from_slice(json).is_ok_and(|inspected| early_checks::has_passed(&inspected))
            {
                running.container.condition.health = Health::Healthy;
                Arc::make_mut(&mut running.metadata).health = Health::Healthy;
            }
            return Ok(Self::Running(Box::new(running)));
        }
        Ok(engine::restarting_service(json).map_or(Self::Stopped, Self::Restarting))
    }
}

async fn inspect(
    api: &Api<'_>,
    version: ApiVersion,
    runtime: Runtime,
    id: FullId,
) -> (FullId, Result<Inspection, ApiError>) {
    let path = format!("/v{version}/containers/{}/json", id.as_str());
    let mut response = api.get(&path).await;
    // podman returns a server error while it is removing the container, so retry once.
    if matches!(response, Err(ApiError::Refused(status)) if status.is_server_error()) {
        sleep(RETRY_DELAY).await;
        response = api.get(&path).await;
    }
    (id, response.and_then(|json| Inspection::parse(&json, runtime)))
}

/// Returns the files of podman's database. podman emits no event when it begins to stop a container, and only
/// records that in the database. Reads do not change the modification time.
async fn podman_database(runtime: Runtime, api: &Api<'_>, version: ApiVersion) -> Vec<PathBuf> {
    let info =
        if runtime == Runtime::Podman { api.get(&format!("/v{version}/info")).await.ok() } else { None };
    info.map_or_default(|info| engine::podman_database(&info))
}

/// Polls the modification times of files, for changes that cause no event.
struct WatchedFiles {
    files: Vec<PathBuf>,
    modified: Option<SystemTime>,
    next_poll: Instant,
}

impl WatchedFiles {
    fn new(files: Vec<PathBuf>) -> Self {
        Self { files, modified: None, next_poll: Instant::now() }
    }

    /// Waits until a file is modified. This method is cancel safe.
    async fn changed(&mut self) {
        while !self.files.is_empty() {
            sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + FILE_POLL_INTERVAL;
            let modified =
                self.files.iter().filter_map(|file| fs::metadata(file).ok()?.modified().ok()).max();
            if std::mem::replace(&mut self.modified, modified) != modified {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// The containers to inspect.
#[derive(Default)]
struct Queue {
    /// The containers named in events. They take priority over `listed`.
    changed: BTreeSet<FullId>,
    listed: BTreeSet<FullId>,
    /// The inspections in flight. There is at most one per container, so its responses cannot arrive out of
    /// order.
    started: BTreeSet<FullId>,
}

impl Queue {
    fn start(&mut self) -> Option<FullId> {
        if self.started.len() >= MAX_CONCURRENT_INSPECTIONS {
            return None;
        }
        let id = self.changed.iter().chain(&self.listed).find(|id| !self.started.contains(id))?.clone();
        self.changed.remove(&id);
        self.listed.remove(&id);
        self.started.insert(id.clone());
        Some(id)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_changes_while_it_is_inspected_is_inspected_again_afterwards() {
        let id = |digit: &str| FullId::try_from(digit.repeat(64)).unwrap();
        let mut queue =
            Queue { changed: [id("b")].into(), listed: [id("a"), id("b")].into(), ..Queue::default() };
        assert_eq!(queue.start(), Some(id("b")));
        queue.changed.insert(id("b"));
        assert_eq!([queue.start(), queue.start()], [Some(id("a")), None]);
        queue.started.remove(&id("b"));
        assert_eq!([queue.start(), queue.start()], [Some(id("b")), None]);
    }
}
