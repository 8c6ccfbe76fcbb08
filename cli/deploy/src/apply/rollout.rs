//! Runs the stages of a plan: starts replicas, waits until they work, gives them traffic, and removes the old
//! ones.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Write as _,
    slice,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};
use cli_common::output::{to_line, with_causes};
use cli_protocol::projects::{Container, Hold, Launch, RegistryChange, release::Release, requests};
use futures_util::future::join_all;
use overlay_api::containers::Health;
use tokio::time::sleep;

use super::{
    drain::drain,
    readiness::{Expectation, Verdict, is_on_probation, judge, judge_for_dump},
    responses::{self, Checked, Scope},
};
use crate::{
    args::Timing,
    cluster::{Host, all},
    planning::{
        World, adoption, dumps, ledger, moves,
        stage::{Action, Stage, Step},
        steps,
    },
    session::Session,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of log lines that are shown of a replica that has failed.
const FAILURE_LOG_LINES: usize = 20;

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
    step: &'a Step,
    id: String,
    began: Instant,
    is_held: bool,
    expected: Expectation,
    /// The time at which a request has last been answered.
    last_request: Cell<Option<Instant>>,
    has_loaded_dumps: Cell<bool>,
}

pub(crate) struct Failure<'a> {
    pub(crate) services: Vec<&'a String>,
    pub(crate) error: anyhow::Error,
}

/// What the hosts have done in the current stage.
#[derive(Default)]
struct Progress<'a> {
    gives_up: bool,
    failures: RefCell<Vec<Failure<'a>>>,
    touched: RefCell<BTreeSet<String>>,
    completed: RefCell<BTreeSet<String>>,
    admitted: RefCell<Vec<(&'a Host, Container)>>,
}

impl<'a> Progress<'a> {
    fn fail(&self, steps: impl IntoIterator<Item = &'a Step>, error: anyhow::Error) {
        let services = steps.into_iter().map(|step| &step.service).collect();
        self.failures.borrow_mut().push(Failure { services, error });
    }

    fn allows(&self, step: &Step) -> bool {
        !self
            .failures
            .borrow()
            .iter()
            .any(|failure| self.gives_up || failure.services.contains(&&step.service))
    }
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

    /// Runs all stages, and stops at the first failure. The place of a replica's data is recorded before it
    /// starts.
    pub(crate) async fn run(&mut self, stages: &'a [Stage]) -> Result<()> {
        for stage in stages {
            self.check_admitted(|service| stage.iter().any(|step| step.service == service)).await?;

            let starting = steps::starts(slice::from_ref(stage)).into_iter().map(|(name, _)| name).collect();
            let claiming = moves::claimed_with(&starting, self.release, self.world);
            self.session.claim(claiming.iter().copied(), self.release, self.world).await?;
            if let Some(failure) =
                self.run_stage(&stage.iter().collect::<Vec<_>>(), true).await.into_iter().next()
            {
                return Err(failure.error);
            }
        }
        self.check_admitted(|_| true).await
    }

    /// Runs steps together, and returns their failures. With `gives_up`, the first one ends the stage.
    pub(crate) async fn run_stage(&mut self, steps: &[&'a Step], gives_up: bool) -> Vec<Failure<'a>> {
        let mut by_host: BTreeMap<&str, Vec<&Step>> = BTreeMap::new();
        for step in steps {
            by_host.entry(&step.host).or_default().push(step);
        }

        // A drain asks all hosts, which must not be busy with other steps meanwhile.
        let mut stage = Progress { gives_up, ..Progress::default() };
        join_all(by_host.values().map(|steps| self.drain(steps, &stage))).await;
        join_all(by_host.values().map(|steps| self.run_on_host(steps, &stage))).await;

        self.touched.append(stage.touched.get_mut());
        self.completed.append(stage.completed.get_mut());
        self.admitted.append(stage.admitted.get_mut());
        stage.failures.into_inner()
    }

    /// Drains the replicas that the steps of one host stop.
    async fn drain(&self, steps: &[&'a Step], stage: &Progress<'a>) {
        let ids: Vec<String> = steps.iter().flat_map(|step| step.drains()).cloned().collect();
        let drained = async {
            drain(self.session, self.session.cluster.host(&steps[0].host)?, &ids, self.timing.drain_wait)
                .await
        };
        if let Err(error) = drained.await {
            stage.fail(steps.iter().copied().filter(|step| !step.drains().is_empty()), error);
        }
    }

    async fn run_on_host(&self, steps: &[&'a Step], stage: &Progress<'a>) {
        self.stop_together(steps, stage).await;

        let mut pending = VecDeque::new();
        for &step in steps.iter().filter(|step| stage.allows(step)) {
            if !matches!(step.action, Action::Await { .. }) {
                stage.touched.borrow_mut().insert(step.service.clone());
            }
            match self.begin(step).await {
                Ok(replicas) => pending.extend(replicas),
                Err(error) => stage.fail([step], error),
            }

            // An early replica need not wait for its traffic until the host has started all others.
            self.poll_next(&mut pending, stage).await;
        }

        while !pending.is_empty() {
            sleep(POLL_INTERVAL).await;
            for _ in 0..pending.len() {
                self.poll_next(&mut pending, stage).await;
            }
        }
    }

    /// Lets the grace periods of a host's removed replicas pass at the same time.
    async fn stop_together(&self, steps: &[&'a Step], stage: &Progress<'a>) {
        let mut containers = Vec::new();
        for step in steps.iter().filter(|step| stage.allows(step)) {
            if let Action::Remove { container, .. } = &step.action {
                stage.touched.borrow_mut().insert(step.service.clone());
                containers.push(container.clone());
            }
        }

        if containers.len() > 1
            && let Ok(host) = self.session.cluster.host(&steps[0].host)
        {
            self.session.screen.progress(&format!("{}: stopping {} replicas", host.name(), containers.len()));
            // Each removal tries again, and reports its own error.
            let _ = host.request(requests::Stop { containers }).await;
        }
    }

    /// Performs a step, and returns the replicas that must then be checked.
    async fn begin(&self, step: &'a Step) -> Result<Vec<Pending<'a>>> {
        let host = self.session.cluster.host(&step.host)?;
        let pending = |id: String, hold: Hold, is_new: bool| Pending {
            host,
            step,
            id,
            began: Instant::now(),
            is_held: hold != Hold::None,
            expected: self.expectation(&step.service, is_new),
            last_request: Cell::new(None),
            has_loaded_dumps: Cell::new(false),
        };

        match &step.action {
            Action::Await { container } => Ok(vec![pending(container.clone(), Hold::None, false)]),
            Action::Start { launch, hold, .. } => {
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
                self.introduce(host, step, &started).await;

                let is_new = !matches!(launch, Launch::Resume(_));
                Ok(started.into_iter().map(|id| pending(id, *hold, is_new)).collect())
            }
            Action::Remove { container, name, .. } => {
                self.session.screen.progress(&format!("{}: stopping {name}", step.host));
                host.request(requests::Remove { container: container.clone() }).await?;
                self.session.screen.step(&format!("{}: {name} is removed", step.host));
                Ok(Vec::new())
            }
        }
    }

    /// Connects new replicas with the adopted clients of their predecessors. A failure only prolongs their
    /// outage.
    async fn introduce(&self, host: &Host, step: &Step, ids: &[String]) {
        let name = &step.service;
        for id in ids {
            for request in
                adoption::introductions(id, name, &self.release.services[name], &self.world.hosts[&step.host])
            {
                if let Err(error) = host.request(request).await {
                    let why = with_causes(&error);
                    self.session.print_notes(&[format!(
                        "the clients of {name} cannot reach it until they are replaced: {why}"
                    )]);
                }
            }
        }
    }

    fn expectation(&self, name: &str, is_new: bool) -> Expectation {
        let service = &self.release.services[name];
        let model = self.model.and_then(|model| model.services.get(name));
        let was_serving = self
            .world
            .replicas(name)
            .any(|(_, container)| container.is_ready() && container.revision != service.revision);
        let mut listening = model.map_or_default(|model| model.listening.clone());

        // In a shared namespace, another container may listen on the ports.
        let is_joined = self.release.services.values().any(|other| other.joins.contains(name));
        let mut routed = BTreeSet::new();
        if !service.domains.is_empty() && !is_joined {
            routed.extend(service.domains.values());
            for former in model.iter().flat_map(|model| model.domains.values()) {
                listening.remove(former);
            }
        }

        Expectation {
            may_be_job: service.may_be_job && !was_serving && listening.is_empty(),
            listening,
            routed,
            exposed: model.map_or_default(|model| model.exposed.clone()),
            port_timeout: self.timing.port_timeout,
            may_restart: !is_new || !was_serving,
            is_job: service.is_job,
        }
    }

    async fn poll_next(&self, pending: &mut VecDeque<Pending<'a>>, stage: &Progress<'a>) {
        let Some(replica) = pending.pop_front().filter(|replica| stage.allows(replica.step)) else { return };
        match self.poll(&replica, stage).await {
            Ok(true) => {}
            Ok(false) => pending.push_back(replica),
            Err(error) => stage.fail([replica.step], error),
        }
    }

    /// Inspects a replica, and returns whether the wait for it is over.
    async fn poll(&self, replica: &Pending<'a>, stage: &Progress<'a>) -> Result<bool> {
        let (host, service) = (replica.host, replica.step.service.as_str());
        let container = inspect(host, &replica.id, service).await?;
        let subject = format!("{}: {}", host.name(), container.name);

        let mut verdict = judge(&container, &replica.expected, replica.began.elapsed());
        let dumps = dumps::pending(service, &self.release.services[service], host.name(), self.world);
        if verdict == Verdict::Ready && !dumps.is_empty() {
            verdict = judge_for_dump(&container, &replica.expected, replica.began.elapsed());
        }
        if verdict == Verdict::Ready && !replica.has_loaded_dumps.get() {
            super::dumps::load(self.session, host, &container, &dumps).await?;
            replica.has_loaded_dumps.set(true);
        }
        if verdict == Verdict::Ready && container.health == Health::Unchecked {
            if replica.last_request.get().is_some_and(|time| time.elapsed() < responses::RETRY_INTERVAL) {
                return Ok(false);
            }

            verdict = self.judge_responses(replica, &container, stage).await?;
        }

        match verdict {
            Verdict::Pending(what) => {
                self.session.screen.progress(&format!("{subject}: waiting for {what}"));
                return Ok(false);
            }
            Verdict::Failed(why) => return Err(failure(host, &container, &why).await),
            Verdict::Completed => {
                stage.completed.borrow_mut().insert(service.to_owned());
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
        stage.admitted.borrow_mut().push((host, container));
        Ok(true)
    }

    async fn judge_responses(
        &self,
        replica: &Pending<'a>,
        container: &Container,
        stage: &Progress<'a>,
    ) -> Result<Verdict> {
        let service = &self.release.services[&replica.step.service];
        let (waited, limit) = (replica.began.elapsed(), self.timing.port_timeout);
        let verdict = responses::judge(self.session, replica.host, container, service, waited, limit).await?;
        replica.last_request.set(Some(Instant::now()));

        // A restored replica may need a service that is restored later. It therefore never fails here, and
        // waits only while another replica takes its traffic.
        let is_restore = !stage.gives_up;
        if is_restore && (!replica.is_held || matches!(verdict, Verdict::Failed(_))) {
            return Ok(Verdict::Ready);
        }
        Ok(verdict)
    }

    /// Fails if a replica without a health check no longer serves a domain. For the other replicas, the
    /// health checks decide whether a release is undone.
    pub(crate) async fn check_domains(&self, scope: Scope) -> Result<Checked> {
        let (found, pages) =
            responses::find_faults(self.session, self.release, scope, self.timing.port_timeout).await?;

        let mut faults = Vec::new();
        for fault in found {
            if fault.is_regression && fault.container.health == Health::Unchecked {
                return Err(failure(fault.host, &fault.container, &fault.why).await);
            }
            faults.push(fault.to_string());
        }
        Ok(Checked { faults, pages })
    }

    /// Fails if a replica has crashed after it was found ready, so that the release reaches no further host.
    /// It first waits for the end of the probation of the services that `awaits` selects.
    async fn check_admitted(&mut self, awaits: impl Fn(&str) -> bool) -> Result<()> {
        let inspected = self.admitted.iter().map(async |(host, before)| {
            loop {
                let container = inspect(host, &before.id, &before.service).await?;
                let is_intact = container.is_running() && container.restarts == before.restarts;
                if !(is_intact && awaits(&before.service) && is_on_probation(&container)) {
                    return Ok(container);
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        for ((host, before), container) in self.admitted.iter().zip(all(inspected).await?) {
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
    let mut text = format!("{}: {} {why}", host.name(), container.name);
    let lines = match host.request(request).await {
        Ok(lines) => lines,
        Err(error) => return anyhow!("{text}. Its log cannot be read: {}", with_causes(&error)),
    };

    if !lines.is_empty() {
        text += ". Its log ends with:";
    }
    for line in lines {
        let _ = write!(text, "\n    | {}", to_line(&line.text));
    }
    anyhow!(text)
}
