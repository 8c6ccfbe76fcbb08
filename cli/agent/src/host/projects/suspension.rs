//! Stops containers while their data is copied, and makes sure that they start again.
//!
//! | If | They are started by |
//! |---|---|
//! | The operator's command ends or is killed | The agent, when its input ends |
//! | The agent is killed | A guard process, which then runs another agent |
//! | The operator's machine goes silent | The same, because the agent exits |
//! | The host loses power | Docker, because their restart policy, if they have one, is `always` meanwhile |
//!
//! A *held* container is the exception. Its data is being replaced, so only the command may start it.

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::{self, Child, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::{
    encode,
    projects::{
        AGENT, Peer, SILENCE_TIMEOUT,
        requests::{self, Request},
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{directory::Directory, replicas::Replicas};

const FILE: &str = "suspended.json";

#[derive(Serialize, Deserialize)]
struct Suspended {
    id: String,
    restart_policy: Value,
    /// The time of the container's last start, once it has stopped.
    started_at: Option<String>,
    is_held: bool,
}

fn never_restarts(policy: &Value) -> bool {
    matches!(policy["Name"].as_str(), None | Some("" | "no"))
}

/// Watches over the agent while it has suspended containers.
pub(super) struct Guard {
    /// Its input closes when the agent ends.
    _process: Child,
    timeouts: mpsc::Sender<Duration>,
}

impl Guard {
    pub(super) fn start(directory: &Directory) -> Result<Self> {
        let lock = requests::Lock {
            project: directory.project().clone(),
            holder: "this host".to_owned(),
            caller: Peer::own(),
        };
        let input = encode(&Request::from(requests::Describe))? + &encode(&Request::from(lock))?;

        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!(r#"read end; test -e "$1" && printf %s "$2" | "$0" host {AGENT}"#)]);
        shell.arg(env::current_exe()?).arg(directory.path().join(FILE)).arg(input).process_group(0);
        let process = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;

        // The agent may be blocked in a write to the operator, so another thread has to end it.
        let (timeouts, receiver) = mpsc::channel();
        let record = directory.path().join(FILE);
        thread::spawn(move || {
            let mut timeout = Duration::MAX;
            loop {
                match receiver.recv_timeout(timeout) {
                    Ok(next) => timeout = next,
                    Err(RecvTimeoutError::Timeout) if record.exists() => process::exit(1),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        });
        Ok(Self { _process: process, timeouts })
    }

    /// Says whether the agent is now waiting for the operator, as opposed to working.
    pub(super) fn set_waiting(&self, is_waiting: bool) {
        let _ = self.timeouts.send(if is_waiting { SILENCE_TIMEOUT } else { Duration::MAX });
    }
}

impl Replicas<'_> {
    /// Returns the suspended containers, in the order in which they have stopped.
    fn suspended(&self) -> Result<Vec<Suspended>> {
        self.directory.read(FILE)
    }

    fn forget_suspended(&self, ids: &[String]) -> Result<()> {
        let mut all = self.suspended()?;
        all.retain(|suspended| !ids.contains(&suspended.id));
        if all.is_empty() { self.directory.delete(FILE) } else { self.directory.write(FILE, &all) }
    }

    async fn set_policy(&self, id: &str, policy: &Value) -> Result<()> {
        // Docker 20.10 has an empty name for no policy, and ignores an update to that name. A container
        // therefore keeps it for as long as it needs no other.
        let mut policy = policy.clone();
        if never_restarts(&policy) {
            let container = self.docker.container(&id.to_owned().try_into()?).await?;
            let settings = container.and_then(|container| container.host_config);
            if settings.is_some_and(|settings| never_restarts(&settings.restart_policy)) {
                return Ok(());
            }
            policy = json!({"Name": "no"});
        }

        let settings = json!({"RestartPolicy": policy});
        self.docker.post(&format!("containers/{id}/update"), Some(&settings)).await.context("Docker")
    }

    /// Returns `None` if the container is gone.
    async fn started_at(&self, id: &str) -> Result<Option<String>> {
        Ok(self
            .docker
            .container(&id.to_owned().try_into()?)
            .await?
            .and_then(|container| container.state.started_at))
    }

    pub(super) async fn halt(&self, ids: &[String]) -> Result<()> {
        for id in ids {
            if self.started_at(id).await?.is_some() {
                self.set_policy(id, &json!({"Name": "no"})).await?;
            }
        }
        self.forget_suspended(ids)?;
        self.stop_all(ids).await
    }

    pub(super) async fn suspend(&self, ids: &[String], is_held: bool) -> Result<()> {
        let mut all = self.suspended()?;
        for id in ids {
            if let Some(known) = all.iter_mut().find(|known| known.id == *id) {
                known.is_held = is_held;
                continue;
            }

            let container = self.docker.container(&id.clone().try_into()?).await?;
            let settings = container
                .and_then(|container| container.host_config)
                .context("a container has been removed")?;
            all.push(Suspended {
                id: id.clone(),
                restart_policy: settings.restart_policy,
                started_at: None,
                is_held,
            });
        }
        self.directory.write(FILE, &all)?;

        for suspended in all.iter().filter(|suspended| ids.contains(&suspended.id)) {
            // A container without a policy would not have survived a power cut anyway.
            let survives = !is_held && !never_restarts(&suspended.restart_policy);
            self.set_policy(&suspended.id, &json!({"Name": if survives { "always" } else { "no" }})).await?;
        }
        self.stop_all(ids).await?;

        for suspended in all.iter_mut().filter(|suspended| ids.contains(&suspended.id)) {
            suspended.started_at = self.started_at(&suspended.id).await?;
        }
        self.directory.write(FILE, &all)
    }

    async fn has_run(&self, suspended: &Suspended) -> Result<bool> {
        Ok(suspended.started_at.is_some() && self.started_at(&suspended.id).await? != suspended.started_at)
    }

    pub(super) async fn check_suspended(&self) -> Result<()> {
        for suspended in self.suspended()? {
            ensure!(
                !self.has_run(&suspended).await?,
                "a container was started while its data was being copied: try again"
            );
        }
        Ok(())
    }

    /// Ends the suspension of these containers, and returns those that had one.
    pub(super) async fn resume_suspended(&self, ids: &[String]) -> Result<Vec<String>> {
        let mut resumed = Vec::new();
        let mut result = Ok(());
        for suspended in self.suspended()?.iter().rev().filter(|suspended| ids.contains(&suspended.id)) {
            match self.wake(suspended).await {
                Ok(()) => resumed.push(suspended.id.clone()),
                Err(error) => result = Err(error),
            }
        }

        self.forget_suspended(&resumed)?;
        result.map(|()| resumed)
    }

    async fn wake(&self, suspended: &Suspended) -> Result<()> {
        let id = &suspended.id;
        if self.started_at(id).await?.is_none() {
            return Ok(());
        }

        // If the container has run since, its present state is someone else's choice.
        if !self.has_run(suspended).await? {
            if suspended.started_at.is_none() {
                // Docker goes on with a stop whose client was killed, and would ignore the start meanwhile.
                self.docker.post_and_wait(&format!("containers/{id}/stop"), None).await.context("Docker")?;
            }
            self.start_again(id).await?;
        }
        self.set_policy(id, &suspended.restart_policy).await
    }

    /// Ends the suspensions that a command has left, except for the containers that are still held.
    pub(super) async fn end_suspensions(&self) -> Result<()> {
        let mut ids = Vec::new();
        for suspended in self.suspended()? {
            if !suspended.is_held || self.has_run(&suspended).await? {
                ids.push(suspended.id);
            }
        }

        // A container that cannot start must not block the deployment that would repair it.
        let _ = self.resume_suspended(&ids).await;
        Ok(())
    }
}
