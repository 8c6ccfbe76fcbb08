//! `cli host projects-v1`: the agent that `cli deploy` and the other commands for projects run as root on
//! each host. It answers the requests of [`cli_protocol::projects`] until its input ends, and then ends the
//! drains that it has begun. A request that has started runs to completion even if the connection is lost.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `dispatch` | Passes each request to one of the following modules |
//! | `facts` | Describes the host |
//! | `compose`, `failure` | Run Compose, and say why it has failed |
//! | `containers`, `sockets`, `logs` | Inspect containers |
//! | `directory` | Keeps a project's history, definitions and files |
//! | `survey` | Finds the project's data |
//! | `unpack`, `merge` | Create and update the operator's files |
//! | `received`, `beneath` | Record those files, and access them safely |
//! | `transfers`, `blocks` | Send and receive streams, and cache what was received |
//! | `images`, `builds`, `logins` | Find, pull, build and tag images |
//! | `owned`, `log_limit` | Keep images and logs from filling the disk |
//! | `adoption` | Connects adopted containers with their replaced neighbours |
//! | `replicas`, `addresses` | Start and remove containers |
//! | `hooks`, `one_off` | Run a service's hooks, and the container of `cli run` |
//! | `volumes`, `suspension` | Copy and replace data, and stop its users meanwhile |
//! | `schedules` | Keeps the timers of scheduled backups |
//! | `yielding` | Gives the lock of a backup to another command |
//! | `drains` | Keeps traffic away from containers |
//! | `domains` | Updates and checks the routes of an entry host |
//! | `probes` | Requests the front pages of domains |
//! | `registry` | Reads and changes the service registry |

mod addresses;
mod adoption;
mod beneath;
mod blocks;
mod builds;
mod compose;
mod containers;
pub(super) mod departure;
mod directory;
mod dispatch;
mod domains;
mod drains;
mod facts;
mod failure;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod files_tests;
mod hooks;
mod images;
mod log_limit;
mod logins;
mod logs;
mod merge;
mod one_off;
mod owned;
mod probes;
mod received;
mod registry;
mod replicas;
mod schedules;
mod sockets;
mod survey;
mod suspension;
mod transfers;
mod unpack;
mod volumes;
mod yielding;

use std::{
    cell::RefCell,
    io::{self, Write as _},
};

use anyhow::{Context as _, Result};
use cli_common::exit::Exit;
use cli_protocol::{
    cluster::wire::Response,
    decode,
    projects::{backups::files::kept_archives, requests::Request},
    version,
};
use overlay_api::containers::Name;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::io::AsyncBufReadExt as _;

use self::{
    compose::Compose,
    directory::Directory,
    drains::Drains,
    owned::Arrival,
    replicas::Replicas,
    suspension::Guard,
    transfers::Transfers,
    volumes::{
        Spool, saving, staging,
        trials::{self, Samples},
    },
    yielding::Role,
};
pub(super) use self::{one_off::exec_compose, schedules::remove_backup_timers};
use super::{greet, respond, send};
use crate::{early_checks::EarlyChecks, runtime_api::docker::Docker};

const NO_DOCKER: &str = "Docker does not respond";

#[derive(Default)]
struct Agent {
    /// The project that this connection has locked.
    project: Option<(Directory, Drains)>,
    state: State,
}

/// An agent that holds the lock of a project.
struct Locked<'a> {
    state: &'a mut State,
    directory: &'a Directory,
    drains: &'a mut Drains,
}

/// The state of a connection, apart from its lock.
#[derive(Default)]
struct State {
    role: Role,
    docker: Option<Docker<'static>>,
    compose: Option<Compose>,
    transfers: Transfers,
    /// The image in the incoming stream.
    arrival: Option<Arrival>,
    /// The log settings of the Docker daemon.
    log_settings: Option<Value>,
    spool: Spool,
    /// The project of which this connection has kept an archive, unless it has tried to upload that.
    unsent: Option<Name>,
    samples: Samples,
    guard: Option<Guard>,
    early_checks: EarlyChecks,
    /// The container of `cli run`.
    one_off: Option<Name>,
    /// The command line of `cli exec` or `cli run`.
    script: Option<NamedTempFile>,
    /// The warnings of the current request.
    warnings: RefCell<Vec<String>>,
}

/// Returns whether this host has a Compose that is recent enough for deployments.
pub(super) async fn has_compose() -> bool {
    Compose::find().await.is_ok()
}

pub(super) async fn serve() -> Result<Exit> {
    let mut agent = Agent::default();
    let served = agent.serve().await;

    let state = &mut agent.state;
    state.transfers.abort().await;
    state.set_waiting(false);
    if let Some(name) = &state.one_off {
        // Compose has removed the container already, unless the command was interrupted.
        let _ = state.docker()?.post_and_wait(&format!("containers/{name}/stop"), None).await;
        let _ = state.docker()?.delete(&format!("containers/{name}?force=1&v=1")).await;
    }
    state.samples = Samples::default();
    if let Some(docker) = &state.docker {
        trials::sweep(docker).await;
    }
    if let Some(mut locked) = agent.locked() {
        locked.clean_up().await?;
    }

    // The operator may have interrupted a deployment because it does damage, and then needs its backup.
    agent.project = None;
    if let Some(project) = &agent.state.unsent {
        saving::upload_as_scheduled(project)?;
    }
    served.map(|()| Exit::Success)
}

fn invalid_request() -> String {
    format!("the request is invalid: use the `cli` of {}, which runs on the host", version::own())
}

impl Agent {
    async fn serve(&mut self) -> Result<()> {
        let mut input = greet()?;
        let mut line = String::new();
        while input.read_line(&mut line).await? > 0 {
            // serde's message is omitted, because it may quote a secret.
            let response = match decode(&line).ok().with_context(invalid_request) {
                Ok(request) => {
                    self.state.set_waiting(matches!(request, Request::WriteChunk(_)));
                    Box::pin(self.handle_or_yield(request, &mut input)).await
                }
                Err(error) => Err(error),
            };
            self.state.set_waiting(true);
            for warning in self.state.warnings.take() {
                send(&Response::Warning(warning))?;
            }
            respond(response)?;

            let mut out = io::stdout();
            out.write_all(&std::mem::take(&mut self.state.transfers.payload))?;
            out.flush()?;
            line.clear();
            Box::pin(self.await_request(&mut input)).await;
        }
        Ok(())
    }

    fn locked(&mut self) -> Option<Locked<'_>> {
        let (directory, drains) = self.project.as_mut()?;
        Some(Locked { state: &mut self.state, directory, drains })
    }
}

impl State {
    fn set_waiting(&self, is_waiting: bool) {
        if let Some(guard) = &self.guard {
            guard.set_waiting(is_waiting);
        }
    }

    fn docker(&self) -> Result<&Docker<'static>> {
        self.docker.as_ref().context(NO_DOCKER)
    }

    fn compose(&self) -> Result<Compose> {
        self.compose.with_context(compose::missing)
    }
}

impl Locked<'_> {
    /// Undoes or completes what a command has left in progress. A failure of one step does not skip the
    /// others.
    async fn clean_up(&mut self) -> Result<()> {
        // This comes first, because containers cannot start on a full disk.
        self.state.spool = Spool::default();
        cli_restic::discard_incomplete(&kept_archives(self.directory.project()));
        trials::sweep(self.state.docker()?).await;
        let settled = staging::settle(self.state.docker()?, self.directory, &self.state.warnings).await;
        let resumed = self.replicas()?.end_suspensions().await;

        // Without this record, only some disk space is lost.
        let _ = builds::record_steps(self.state.docker()?, self.directory, None).await;
        let ended = self.directory.end_builds();
        self.replicas()?.end_drains().await.and(settled).and(resumed).and(ended)
    }

    fn replicas(&mut self) -> Result<Replicas<'_>> {
        Ok(Replicas {
            docker: self.state.docker()?,
            compose: self.state.compose,
            directory: self.directory,
            drains: self.drains,
            warnings: &self.state.warnings,
        })
    }
}
