//! Lets any command take a project's lock from a backup, which may otherwise hold it for hours.
//!
//! A command that waits for the lock holds a shared lock on a second file. The agent of a backup watches that
//! file, starts the containers that it has stopped, and releases the project. The kernel ends both locks with
//! their process, so no request can be left behind.

use std::{
    fs::File,
    future::pending,
    io,
    os::{fd::AsFd as _, unix::fs::OpenOptionsExt as _},
    time::Duration,
};

use anyhow::{Result, bail};
use cli_protocol::projects::{backups::INTERRUPTED, requests::Request};
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use overlay_api::containers::Name;
use serde_json::Value;
use tokio::{io::AsyncBufReadExt as _, time::sleep};

use super::Agent;
use crate::host::Input;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Command,
    Backup,
    /// The backup has lost its lock, so nothing that it would still copy can be trusted.
    Interrupted,
}

fn path(project: &Name) -> String {
    format!("/run/weft-project-{project}.wanted")
}

/// Asks a backup to release the project, until the result is dropped. After a failure, the command only
/// waits.
pub(super) fn demand(project: &Name) -> Option<Flock<File>> {
    let file = File::options().read(true).append(true).create(true).mode(0o600).open(path(project)).ok()?;
    Flock::lock(file, FlockArg::LockShared).ok()
}

pub(super) fn is_demanded(project: &Name) -> bool {
    let Ok(file) = File::open(path(project)) else { return false };
    matches!(Flock::lock(file, FlockArg::LockExclusiveNonblock), Err((_, Errno::EWOULDBLOCK)))
}

/// The operator sends nothing while they wait for a response, so any event on the input means that they have
/// gone.
pub(super) fn has_operator_gone() -> bool {
    let input = io::stdin();
    let mut readable = [PollFd::new(input.as_fd(), PollFlags::POLLIN)];
    poll(&mut readable, PollTimeout::ZERO).is_ok_and(|events| events > 0)
}

/// Ends when a command waits for the project, and without a project never.
async fn demanded(project: Option<&Name>) {
    let Some(project) = project else { return pending().await };
    while !is_demanded(project) {
        sleep(POLL_INTERVAL).await;
    }
}

impl Agent {
    /// Returns the project that this agent would release on demand.
    fn yielding_project(&self) -> Option<Name> {
        let (directory, _) = self.project.as_ref()?;
        if self.state.role == Role::Backup { Some(directory.project().clone()) } else { None }
    }

    /// Waits until a request has begun to arrive, or until the backup is interrupted.
    pub(super) async fn await_request(&mut self, input: &mut Input) {
        let project = self.yielding_project();
        tokio::select! {
            biased;
            () = demanded(project.as_ref()) => self.give_way().await,
            // The next read reports an error again.
            _ = input.fill_buf() => {}
        }
    }

    /// Executes a request, unless the backup is interrupted.
    pub(super) async fn handle_or_yield(&mut self, request: Request, input: &mut Input) -> Result<Value> {
        if self.state.role == Role::Interrupted {
            bail!(INTERRUPTED);
        }

        // These requests can take long, and change nothing. `SaveFiles` looks for a demand itself.
        let project = self.yielding_project();
        let may_abandon = matches!(request, Request::Measure(_) | Request::Spool(_) | Request::ReadChunk(_));
        let watched = if may_abandon { project.as_ref() } else { None };
        let response = tokio::select! {
            response = Box::pin(self.handle(request, input)) => Some(response),
            () = demanded(watched) => None,
        };

        match response {
            Some(response) if response.is_ok() || !project.as_ref().is_some_and(is_demanded) => response,
            _ => {
                self.give_way().await;
                bail!(INTERRUPTED)
            }
        }
    }

    async fn give_way(&mut self) {
        self.state.transfers.abort().await;
        if let Some(mut locked) = self.locked() {
            // The next holder of the lock repeats this, and reports a failure.
            let _ = locked.clean_up().await;
        }
        self.project = None;
        self.state.role = Role::Interrupted;
    }
}
