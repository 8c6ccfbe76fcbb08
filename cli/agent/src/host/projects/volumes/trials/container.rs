//! Runs the temporary container of a trial, and feeds it the dumps.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow};
use cli_protocol::projects::{Container, Loader, project_dir};
use overlay_api::containers::{Health, inspect::InspectedContainer};
use serde_json::Value;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Place, definition,
    scratch::{Scratch, sweep},
};
use crate::{
    host::projects::{
        compose::Compose, containers, directory::SavedDefinition, logs, volumes::dumps,
        yielding::has_operator_gone,
    },
    runtime_api::docker::{Docker, filter},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A database listens a moment before it accepts commands.
const MIN_LISTENING: Duration = Duration::from_secs(3);
/// A database may have to write all that it has loaded when it stops.
const MIN_GRACE_PERIOD: Duration = Duration::from_mins(2);
const LOG_LINES: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The loaded data is deleted.
    Check,
    /// The loaded data is meant to become the service's.
    Restore,
}

/// Loads the dumps into their places. Returns whether those then have all that a replica needs.
pub(super) async fn run(
    docker: &Docker<'_>,
    compose: Compose,
    loader: &Loader,
    places: &[Place<'_>],
    purpose: Purpose,
) -> Result<bool> {
    let scratch = Scratch::create()?;
    let trial = async {
        let inspected = start(docker, compose, loader, places, &scratch).await?;
        let container = wait_until_ready(docker, inspected.id.as_str(), loader.port_timeout).await?;
        for Place { load, parts, .. } in places {
            let (id, command, parts) = (container.id.clone(), load.command.0.clone(), parts.clone());
            spawn_blocking(move || dumps::feed(&id, &command, &parts)).await??;
        }

        if purpose == Purpose::Check || can_write_elsewhere(&inspected, places) {
            return Ok(false);
        }
        stop_cleanly(docker, &container).await
    };
    let result = tokio::select! {
        result = Box::pin(trial) => result,
        () = interruption() => Err(anyhow!("the command was interrupted")),
    };

    drop(scratch);
    sweep(docker).await;
    result
}

async fn start(
    docker: &Docker<'_>,
    compose: Compose,
    loader: &Loader,
    places: &[Place<'_>],
    scratch: &Scratch,
) -> Result<InspectedContainer> {
    let Loader { project, service, revision, .. } = loader;
    let saved = SavedDefinition::load(Path::new(&project_dir(project)), service, revision)?;
    let document: Value = serde_json::from_slice(&fs::read(&saved.file)?)?;

    let mounts = definition::mounts(docker, &document, service, places, &scratch.path).await?;
    let file = scratch.path.join("compose.json");
    fs::write(&file, definition::isolated(&document, service, &scratch.name, mounts).to_string())?;
    compose.run(&SavedDefinition { file, ..saved }, &["up", "--detach", "--no-build"]).await?;

    let mut created = docker.containers(&format!("all=1&{}", filter("name", &scratch.name))).await?;
    created.pop().context("Compose has created no container")
}

async fn inspect(docker: &Docker<'_>, id: &str) -> Result<Container> {
    containers::inspect(docker, id).await?.context("someone else has removed the temporary container")
}

/// Waits for the health check, and for a port. The images of databases initialize empty data with a temporary
/// server, which passes many health checks, but does not listen on the network.
async fn wait_until_ready(docker: &Docker<'_>, id: &str, port_timeout: Duration) -> Result<Container> {
    let began = Instant::now();
    let mut last_closed = began;
    loop {
        let container = inspect(docker, id).await?;
        if container.health == Health::Unhealthy && container.is_running() {
            return Err(failure(docker, id, "has become unhealthy").await);
        }
        if !container.is_running() {
            return Err(failure(docker, id, &format!("has exited with {}", container.exit_code)).await);
        }

        if container.listening.is_empty() {
            last_closed = Instant::now();
        }
        let has_waited = last_closed.elapsed() >= MIN_LISTENING || began.elapsed() >= port_timeout;
        if has_waited && container.health != Health::Starting {
            return Ok(container);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn failure(docker: &Docker<'_>, id: &str, what: &str) -> anyhow::Error {
    let log = match logs::read(docker, id, 0, LOG_LINES).await {
        Ok(lines) => lines.into_iter().map(|line| line.text + "\n").collect(),
        Err(_) => String::new(),
    };
    dumps::with_messages(&format!("its temporary container, which has no network, {what}"), &log)
}

/// Returns whether the loaded data may depend on a directory that is deleted with the container.
fn can_write_elsewhere(container: &InspectedContainer, places: &[Place<'_>]) -> bool {
    let mut writable = container.mounts.iter().flatten().filter(|mount| mount.is_writable);
    writable.any(|mount| {
        Path::new(&mount.source).is_dir() && places.iter().all(|place| place.load.target != mount.destination)
    })
}

/// Returns whether the service has ended by itself. One that was killed may have had data only in memory.
async fn stop_cleanly(docker: &Docker<'_>, container: &Container) -> Result<bool> {
    let seconds = container.traffic.grace_period.max(MIN_GRACE_PERIOD).as_secs();
    let stop = format!("containers/{}/stop?t={seconds}", container.id);
    docker.post_and_wait(&stop, None).await.context("Docker")?;
    Ok(inspect(docker, &container.id).await?.has_completed())
}

/// Ends when the operator has gone.
async fn interruption() {
    while !has_operator_gone() {
        sleep(POLL_INTERVAL).await;
    }
}
