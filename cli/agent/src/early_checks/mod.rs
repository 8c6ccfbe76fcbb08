//! Runs the health check of a starting replica ahead of Docker, while a command waits for that replica.
//!
//! Docker runs its first check only after a whole interval, by default 30 s. A shorter interval would stay
//! for the container's life, and `start_interval` needs Docker 25. As in Docker, one pass makes a replica
//! healthy. A failure has no effect, so only Docker's own checks make it unhealthy.
//!
//! Each pass is a file in [`DIRECTORY`], which the agents and `cli watch-containers` read.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

mod rules;

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    thread::{self, JoinHandle},
    time::Instant,
};

use anyhow::Result;
use cli_common::runtime::with_runtime;
use cli_protocol::projects::Container;
use overlay_api::{
    config::DEFAULT_DISCOVERY_SOCKET,
    containers::{engine::FullId, inspect::InspectedContainer},
};
use serde_json::json;
use weft_common::file::{Writers, replace};

use self::rules::{Check, INTERVAL, Pass};
use crate::runtime_api::docker::{Docker, SOCKET};

pub(crate) const DIRECTORY: &str = "/run/weft-health-checks";

/// Returns whether a container that Docker still calls `starting` has passed its health check.
pub(crate) fn has_passed(container: &InspectedContainer) -> bool {
    let Ok(json) = fs::read(Path::new(DIRECTORY).join(container.id.as_str())) else { return false };
    serde_json::from_slice::<Pass>(&json).is_ok_and(|pass| pass.is_valid_for(container))
}

/// The last check of each container, with the time at which it began.
#[derive(Default)]
pub(crate) struct EarlyChecks(BTreeMap<String, (Instant, JoinHandle<()>)>);

impl EarlyChecks {
    /// Begins a check if one is due. It has its own thread, so that a slow check delays no request.
    pub(crate) fn poll(&mut self, container: &Container) {
        self.0.retain(|_, (began, thread)| began.elapsed() < INTERVAL || !thread.is_finished());
        let has_discovery = Path::new(DEFAULT_DISCOVERY_SOCKET).exists();
        if self.0.contains_key(&container.id) || !rules::may_pass_early(container, has_discovery) {
            return;
        }

        let Ok(id) = FullId::try_from(container.id.clone()) else { return };
        // After an error, the command waits for Docker's own checks.
        let thread = thread::spawn(move || drop(with_runtime(false, check(&id))));
        self.0.insert(container.id.clone(), (Instant::now(), thread));
    }
}

async fn check(id: &FullId) -> Result<()> {
    let docker = Docker::connect(Path::new(SOCKET)).await?;
    let Some(container) = docker.container(id).await? else { return Ok(()) };
    let Some((check, pass)) = Check::of(&container).zip(Pass::of(&container)) else { return Ok(()) };

    if docker.exec(id.as_str(), json!({"Cmd": check.command}), check.timeout).await? != 0 {
        return Ok(());
    }

    fs::create_dir_all(DIRECTORY)?;
    let path = Path::new(DIRECTORY).join(id.as_str());
    replace(&path, &serde_json::to_vec(&pass)?, Writers::One, 0o644, |_| Ok(()))?;
    delete_outdated(&docker).await
}

async fn delete_outdated(docker: &Docker<'_>) -> Result<()> {
    for entry in fs::read_dir(DIRECTORY)?.flatten() {
        let Ok(id) = FullId::try_from(entry.file_name().to_string_lossy().into_owned()) else { continue };
        if docker.container(&id).await?.is_none() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
