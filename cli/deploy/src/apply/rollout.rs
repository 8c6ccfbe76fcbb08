//! Runs the stages of a plan: starts replicas, waits until they work, gives them traffic, and removes the old ones.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    slice,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};
use cli_common::output::to_line;
use cli_protocol::projects::{Container, Hold, Launch, RegistryChange, release::Release, requests};
use futures_util::future::join_all;
use overlay_api::containers::Health;
use tokio::time::sleep;

use super::readiness::{Expectation, Verdict, judge};
use crate::{
    cluster::Host,
    planning::{
        World, ledger,
        steps::{self, Action, Stage, Step},
    },
    session::Session,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of log lines that are shown of a replica that has failed.
const FAILURE_LOG_LINES: usize = 20;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timing {
    pub(crate) port_timeout: Duration,
    pub(crate) drain_wait: Duration,
}

pub(crate) struct Rollout<'a> {
    session: &'a Session<'a>,
    release: &'a Release,
    /// The release whose ports the new replicas must listen on.
    model: Option<&'a Release>,
    world: &'a World,
    timing: Timing,
    /// The services of which a container has been started or removed.
    pub(crate) touched: BTreeSet<String>,
    /// The services that have turned out to be jobs.
    pub(crate) completed: BTreeSet<String>,
    /// The replicas that have been found ready, in the state in which they were then.
    admitted: Vec<(&'a Host, Container)>,
}

/// A replica that has yet to show that it works.
struct Pending<'a> {
    host: &'a Host,
    service: &'a str,
    id: String,
    is_held: bool,
    expected: Expectation,
}

impl<'a> Rollout<'a> {
    pub(crate) fn new(
        session: &'a Session<'a>,
        release: &'a Release,
        model: Option<&'a Release>,
        world: &'a World,
        timing: Timing,
    ) -> Self {
        Self {
            session,
            release,
            model,
            world,
            timing,
            touched: BTreeSet::new(),
            completed: BTreeSet::new(),
            admitted: Vec::new(),
        }
    }

    /// Runs all stages, and stops at the first failure. The place of a replica's data is recorded before it starts.
    pub(crate) async fn run(&mut self, stages: &'a [Stage]) -> Result<()> {
        for stage in stages {
            self.check_admitted().await?;

            let starting = steps::starts(slice::from_ref(stage)).into_iter().map(|(name, _)| name).collect();
            let mut claiming = ledger::moving_with(&starting, self.release, self.world);
            claiming.extend(self.release.services.keys().filter(|name| starting.contains(name.as_str())));
            self.session.claim(claiming.iter().copied(), self.release, self.world).await?;
            self.run_stage(stage).await?;
        }
        self.check_admitted().await
    }

    pub(crate) async fn run_stage(&mut self, stage: &'a [Step]) -> Result<()> {
        let changes = stage.iter().filter(|step| !matches!(step.action, Action::Await { .. }));
        self.touched.extend(changes.map(|step| step.service.clone()));

        let mut pending = Vec::new();
        for begun in join_all(stage.iter().map(|step| self.begin(step))).await {
            pending.extend(begun?);
        }

        let began = Instant::now();
        loop {
            let mut remaining = Vec::new();
            for replica in pending {
                if !self.poll(&replica, began.elapsed()).await? {
                    remaining.push(replica);
                }
            }
            if remaining.is_empty() {
                return Ok(());
            }

            pending = remaining;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Performs a step, and returns the replicas that must then be checked.
    async fn begin(&self, step: &'a Step) -> Result<Vec<Pending<'a>>> {
        let host = self.session.cluster.host(&step.host)?;
        let pending = |id: String, hold: Hold, is_new: bool| Pending {
            host,
            service: &step.service,
            id,
            is_held: hold != Hold::None,
            expected: self.expectation(&step.service, is_new),
        };

        match &step.action {
            Action::Await { container } => Ok(vec![pending(container.clone(), Hold::None, false)]),
            Action::Start { launch, hold, drains } => {
                self.drain(host, drains.clone(), &step.service).await?;
                self.session.screen.progress(&format!("{}: starting {}", step.host, step.service));

                let service = &self.release.services[&step.service];
                let request = requests::Start {
                    service: step.service.clone(),
                    revision: service.revision.clone(),
                    launch: launch.clone(),
                    hold: *hold,
                    volumes: ledger::recorded_volumes(&step.service, service, &step.host, self.world),
                };
                let started = host
                    .request(request)
                    .await
                    .map_err(|error| error.context(format!("cannot start {}", step.service)))?;
                let is_new = !matches!(launch, Launch::Resume(_));
                Ok(started.into_iter().map(|id| pending(id, *hold, is_new)).collect())
            }
            Action::Remove { container, name, drains } => {
                if *drains {
                    self.drain(host, vec![container.clone()], name).await?;
                }
                self.session.screen.progress(&format!("{}: stopping {name}", step.host));
                host.request(requests::Remove { container: container.clone() }).await?;
                self.session.screen.step(&format!("{}: {name} is removed", step.host));
                Ok(Vec::new())
            }
        }
    }

    async fn drain(&self, host: &Host, containers: Vec<String>, name: &str) -> Result<()> {
        if containers.is_empty() {
            return Ok(());
        }
        self.session.screen.progress(&format!("{}: draining {name}", host.name()));
        host.request(requests::Drain { containers }).await?;
        sleep(self.timing.drain_wait).await;
        Ok(())
    }

    fn expectation(&self, name: &str, is_new: bool) -> Expectation {
        let service = &self.release.services[name];
        let model = self.model.and_then(|model| model.services.get(name));
        let was_serving = self
            .world
            .replicas(name)
            .any(|(_, container)| container.is_ready() && container.revision != service.revision);
        let listening = model.map(|model| model.listening.clone()).unwrap_or_default();

        Expectation {
            may_be_job: service.may_be_job && !was_serving && listening.is_empty(),
            listening,
            exposed: model.map(|model| model.exposed.clone()).unwrap_or_default(),
            port_timeout: self.timing.port_timeout,
            may_restart: !is_new || !was_serving,
            is_job: service.is_job,
        }
    }

    /// Inspects a replica, and returns whether the wait for it is over.
    async fn poll(&mut self, replica: &Pending<'a>, waited: Duration) -> Result<bool> {
        let Pending { host, service, .. } = *replica;
        let container = inspect(host, &replica.id, service).await?;
        let subject = format!("{}: {}", host.name(), container.name);

        match judge(&container, &replica.expected, waited) {
            Verdict::Pending(what) => {
                self.session.screen.progress(&format!("{subject}: waiting for {what}"));
                return Ok(false);
            }
            Verdict::Failed(why) => return Err(failure(host, &container, &why).await),
            Verdict::Completed => {
                self.completed.insert(service.to_owned());
                self.session.screen.step(&format!("{subject} has completed"));
                return Ok(true);
            }
            Verdict::Ready => {}
        }

        if self.release.services[service].needs_activation() {
            let service = self.session.service_name(service)?;
            self.session
                .cluster
                .change_registry(RegistryChange::Activate { service, container: container.id.clone() })
                .await?;
        }
        if replica.is_held {
            host.request(requests::Admit { container: container.id.clone() }).await?;
        }

        let state = if container.health == Health::Healthy { "healthy" } else { "running" };
        self.session.screen.step(&format!("{subject} is {state}"));
        if container.has_dynamic_address {
            self.session.print_notes(&[format!(
                "{service} has no fixed address on {}, so another service may get its address after a \
                 restart",
                host.name()
            )]);
        }
        self.admitted.push((host, container));
        Ok(true)
    }

    /// Fails if a replica has crashed after it was found ready, so that the release reaches no further host.
    async fn check_admitted(&mut self) -> Result<()> {
        for (host, before) in &self.admitted {
            let container = inspect(host, &before.id, &before.service).await?;
            if container.has_completed()
                && self.release.services[&before.service].may_be_job
                && before.listening.is_empty()
            {
                self.completed.insert(before.service.clone());
            } else if !container.is_running() || container.restarts > before.restarts {
                return Err(failure(host, &container, "has exited after it was ready").await);
            } else if container.health == Health::Unhealthy {
                return Err(failure(host, &container, "has become unhealthy").await);
            }
        }
        Ok(())
    }
}

async fn inspect(host: &Host, id: &str, service: &str) -> Result<Container> {
    let Some(container) = host.request(requests::Inspect { container: id.to_owned() }).await? else {
        bail!("{}: a replica of {service} has been removed by someone else", host.name());
    };
    Ok(container)
}

/// Returns the error for a replica that does not work, with the end of its log.
async fn failure(host: &Host, container: &Container, why: &str) -> anyhow::Error {
    let request = requests::Logs { container: container.id.clone(), since_ns: 0, tail: FAILURE_LOG_LINES };
    let lines = host.request(request).await.unwrap_or_default();

    let mut text = format!("{}: {} {why}", host.name(), container.name);
    if !lines.is_empty() {
        text += ". Its log ends with:";
    }
    for line in lines {
        let _ = write!(text, "\n    | {}", to_line(&line.text));
    }
    anyhow!(text)
}
