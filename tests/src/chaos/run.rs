//! Plays the rounds of a chaos test, and checks the invariants after each. A run goes on after a violation as
//! long as the cluster recovers, so that one run can find several faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context as _, Result, bail, ensure};

use super::event::{Action, Event, Operation, Round};
use super::hosts::{Hosts, in_parallel};
use super::invariants::{self, Invariant, LASTING_OUTAGE, OUTAGE_PERIOD};
use super::layout::{Host, OVERLAY_NETWORK, Project};
use super::load::{Kind, Load, Request};
use super::operations::Task;
use super::timeline::Timeline;
use super::usage::Usage;
use crate::command::Output;
use crate::fabric::Fabric;
use crate::tcpdump::PacketCapture;
use crate::wait::{TIMEOUT, wait_for};

/// A cluster under load, and the state of its checkers.
#[derive(Debug)]
pub struct Run<'r> {
    pub hosts: &'r Hosts<'r>,
    /// How long the cluster may take to recover after a round.
    pub recovery_timeout: Duration,
    pub(super) load: &'r Load,
    pub(super) timeline: &'r Timeline,
    round_number: usize,
    /// The numbers of the requests whose responses have been judged.
    judged: BTreeSet<usize>,
    /// The numbers of the writes whose loss has been reported.
    lost: BTreeSet<usize>,
    /// The start and the end of each `cli health` that has passed in this round.
    passed_health_checks: Mutex<Vec<Range<Duration>>>,
    baseline: Usage,
    plaintext: PacketCapture,
}

/// Sets its flag when it is dropped, so that a background thread also ends after an error or a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `background` until `foreground` has returned, which sets its flag.
fn alongside<T>(
    background: impl FnOnce(&AtomicBool) -> Result<()> + Send,
    foreground: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let thread = scope.spawn(|| background(&is_over));
        let guard = SetOnDrop(&is_over);
        let result = foreground();
        drop(guard);
        thread.join().expect("a background thread panicked").and(result)
    })
}

/// Captures the packets on the underlay that are addressed to a container, or have a VXLAN header.
fn capture_plaintext(hosts: &Hosts<'_>) -> Result<PacketCapture> {
    let filter =
        format!("ip and (dst net {OVERLAY_NETWORK} or (udp[8:4] = 0x08000000 and udp[28:2] = 0x0800))");
    PacketCapture::start(hosts.underlay(), "br0", &filter, 10)
}

/// Installs a cluster, and calls `test` while it is under load. The run's files go to `chaos/NAME` in the
/// target directory.
///
/// # Errors
/// Fails if the installation or `test` fails, or if an invariant was violated.
pub fn with_cluster(name: &str, test: impl FnOnce(&mut Run<'_>) -> Result<()>) -> Result<()> {
    let timeline = &Timeline::new(name)?;
    timeline.note(format_args!("installing the cluster for {name}"));
    let fabric = Fabric::new(&[])?;
    let hosts = &Hosts::new(&fabric)?;
    let plaintext = capture_plaintext(hosts)?;
    hosts.install()?;

    let load = &Load::default();
    let mut run = Run {
        hosts,
        recovery_timeout: TIMEOUT,
        load,
        timeline,
        round_number: 0,
        judged: BTreeSet::new(),
        lost: BTreeSet::new(),
        passed_health_checks: Mutex::default(),
        baseline: Usage::default(),
        plaintext,
    };
    let result = alongside(
        |is_over| hosts.underlay().enter(|| load.send(timeline, is_over)),
        || {
            run.recover(Vec::new())?;
            run.check_resources()?;
            test(&mut run)
        },
    );
    // The last requests have only just ended.
    run.check_responses();

    let violations = timeline.violations();
    let mut failures: Vec<String> =
        violations.iter().map(|(invariant, text)| format!("{invariant:?}: {text}")).collect();
    failures.extend(result.err().map(|error| format!("{error:#}")));
    ensure!(
        failures.is_empty(),
        "{name} has failed:\n{}\nThe timeline, the replay and the hosts' journals are in {}",
        failures.join("\n"),
        timeline.directory().display()
    );
    Ok(())
}

impl Run<'_> {
    /// Plays a round, waits for the recovery, and records the violations.
    ///
    /// # Errors
    /// Fails if an event cannot be performed, or the cluster does not serve again.
    pub fn play(&mut self, round: &Round) -> Result<()> {
        self.play_with(round, |_| Ok(()))
    }

    /// Plays a round beside a planted fault, of which the checkers know nothing.
    ///
    /// # Errors
    /// See [`Self::play`].
    pub fn play_with(&mut self, round: &Round, plant: impl FnOnce(&Self) -> Result<()> + Send) -> Result<()> {
        self.round_number += 1;
        let kind = if round.is_planned() { "planned" } else { "faults" };
        self.timeline.note(format_args!("round {} ({kind}): {round}", self.round_number));
        self.timeline.append("replay", &round.to_string());
        let started = self.timeline.now();
        let first_request = self.load.requests().len();

        let recovery = alongside(
            |is_over| self.check_health_during_outages(first_request, is_over),
            || {
                let perform_all = || in_parallel(&round.events, |event| self.perform(event));
                let unfinished = alongside(|_| plant(self), perform_all)?;
                self.recover(unfinished.into_iter().flatten().collect())
            },
        );
        self.load.reinstate_all();

        let requests = first_request..self.load.requests().len();
        if round.is_planned() {
            self.timeline.check(Invariant::Availability, self.check_availability(round, &requests));
        }
        self.timeline.check(Invariant::Duration, self.check_durations(round, &requests));
        self.check_responses();
        self.check_health_verdicts(first_request);
        self.check_encryption()?;
        self.save_evidence(started, requests);

        recovery?;
        self.check_durability()?;
        self.check_resources()
    }

    /// Returns the invariants that have been violated, and forgets the violations.
    pub fn take_violations(&self) -> BTreeSet<Invariant> {
        self.timeline.violations().drain(..).map(|(invariant, _)| invariant).collect()
    }

    /// Waits until a response violates an invariant.
    ///
    /// # Errors
    /// Fails if none does.
    pub fn wait_for_response_against(&self, invariant: Invariant) -> Result<()> {
        let first_request = self.load.requests().len();
        wait_for(&format!("a violation of {invariant:?}"), TIMEOUT, || {
            let requests = &self.load.requests()[first_request..];
            ensure!(requests.iter().any(|request| invariants::violated_by(request).contains(&invariant)));
            Ok(())
        })
    }

    /// Performs an event at its time. Returns the operator's task if one of its commands has to be repeated.
    fn perform(&self, event: &Event) -> Result<Option<Task>> {
        thread::sleep(event.start);
        self.timeline.note(format_args!("  start: {}", event.action));

        let mut unfinished = None;
        match event.action {
            Action::Fault(fault) => self.inject(fault, event.duration.unwrap_or_default()).context(*event)?,
            Action::Operation(operation) => {
                match operation {
                    Operation::Replace(host) => self.hosts.replace(host)?,
                    Operation::InterruptUpgrade => self.interrupt_upgrade()?,
                    _ => {}
                }
                let mut task = Task::new(operation, self.round_number, self.hosts);
                if task.advance(self.hosts, self.timeline, event.duration).is_err() {
                    unfinished = Some(task);
                }
            }
        }

        self.timeline.note(format_args!("  end: {}", event.action));
        Ok(unfinished)
    }

    /// Repeats the interrupted commands, and waits until everything serves and `cli health` agrees.
    fn recover(&self, unfinished: Vec<Task>) -> Result<()> {
        let repeated = in_parallel(unfinished, |mut task| {
            wait_for("a repeated command", self.recovery_timeout, || {
                task.advance(self.hosts, self.timeline, None)
            })
        });

        let first_request = self.load.requests().len();
        let is_serving =
            || invariants::check_serving(&self.load.requests()[first_request..], self.timeline.now());
        if let Err(error) = repeated.and_then(|_| wait_for("all replicas", self.recovery_timeout, is_serving))
        {
            self.timeline.violation(Invariant::Recovery, &format!("{error:#}"));
            self.check_health()?;
            bail!("the cluster has not recovered from round {}", self.round_number);
        }
        self.timeline.note("  everything serves");

        let health =
            wait_for("`cli health --strict`", self.recovery_timeout, || self.check_health()?.ok().map(drop));
        self.timeline.check(Invariant::Health, health);
        Ok(())
    }

    pub(super) fn check_health(&self) -> Result<Output> {
        let command = "cli health --strict";
        let started = self.timeline.now();
        let output = self.hosts.as_operator(command)?;
        self.timeline.note_command(command, &output);

        if output.code == Some(0) {
            self.passed_health_checks.lock().expect("an event panicked").push(started..self.timeline.now());
        }
        Ok(output)
    }

    /// Runs `cli health` whenever an outage may be a lasting one.
    fn check_health_during_outages(&self, first_request: usize, is_over: &AtomicBool) -> Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            let now = self.timeline.now();
            let disruptions: Vec<Duration> = self.load.requests()[first_request..]
                .iter()
                .filter(|request| invariants::is_disrupted(request, now))
                .map(|request| request.sent)
                .collect();

            if let [first, .., last] = disruptions[..]
                && first + LASTING_OUTAGE <= now
                && last + 2 * OUTAGE_PERIOD >= now
            {
                self.check_health()?;
            }
            thread::sleep(OUTAGE_PERIOD / 2);
        }
        Ok(())
    }

    fn check_health_verdicts(&mut self, first_request: usize) {
        let passed = mem::take(self.passed_health_checks.get_mut().expect("an event panicked"));
        let requests = self.load.requests()[first_request..].to_vec();
        let now = self.timeline.now();
        let result =
            passed.iter().try_for_each(|check| invariants::check_passed_health(&requests, check, now));
        self.timeline.check(Invariant::Health, result);
    }

    fn check_availability(&self, round: &Round, numbers: &Range<usize>) -> Result<()> {
        let failed = wait_for("the round's last responses", TIMEOUT, || {
            let requests = self.load.requests();
            let guaranteed = invariants::guaranteed(&requests[numbers.clone()], round.reboots_databases());
            ensure!(guaranteed.iter().all(|request| request.ended.is_some()));
            Ok(guaranteed.into_iter().filter(|request| !request.has_succeeded()).cloned().collect::<Vec<_>>())
        })?;
        ensure!(failed.is_empty(), "{} requests have failed in `{round}`, first {}", failed.len(), failed[0]);
        Ok(())
    }

    fn check_durations(&self, round: &Round, numbers: &Range<usize>) -> Result<()> {
        let hung = wait_for("the round's last responses", TIMEOUT, || {
            let mut requests = self.load.requests()[numbers.clone()].to_vec();
            requests
                .retain(|request| request.route.kind == Kind::Https && !round.silences(request.route.entry));
            ensure!(requests.iter().all(|request| request.ended.is_some()));

            requests.retain(|request| invariants::has_hung(request, self.timeline.now()));
            Ok(requests)
        })?;
        ensure!(hung.is_empty(), "{} requests have hung in `{round}`, first {}", hung.len(), hung[0]);
        Ok(())
    }

    /// Judges the responses that have arrived since the last call, including those to the requests of earlier
    /// rounds.
    fn check_responses(&mut self) {
        let requests = self.load.requests();
        let mut offenders: BTreeMap<Invariant, Vec<&Request>> = BTreeMap::new();
        for request in requests.iter() {
            if request.ended.is_none() || self.judged.contains(&request.number) {
                continue;
            }
            self.judged.insert(request.number);
            for invariant in invariants::violated_by(request) {
                offenders.entry(invariant).or_default().push(request);
            }
        }

        for (invariant, requests) in offenders {
            self.timeline
                .violation(invariant, &format!("{} responses, first {}", requests.len(), requests[0]));
        }
    }

    fn check_encryption(&mut self) -> Result<()> {
        // The next capture starts before this one ends, so there is no gap.
        let capture = mem::replace(&mut self.plaintext, capture_plaintext(self.hosts)?);
        self.timeline.check(Invariant::Encryption, capture.expect_nothing());
        Ok(())
    }

    fn check_durability(&mut self) -> Result<()> {
        for project in Project::ALL {
            let acknowledged = invariants::acknowledged_writes(&self.load.requests(), project);
            let stored = self.hosts.stored_writes(project)?;
            let missing = &(&acknowledged - &stored) - &self.lost;
            if let Some(first) = missing.first() {
                let description = format!("{project} lacks {} writes, first request {first}", missing.len());
                self.timeline.violation(Invariant::Durability, &description);
            }
            self.lost.extend(missing);
        }
        Ok(())
    }

    fn check_resources(&mut self) -> Result<()> {
        let usage = Usage::measure(self.hosts)?;
        self.timeline.append(&format!("{}.usage", self.round_number), &usage.listing);
        for growth in self.baseline.take_growth(&usage) {
            self.timeline.violation(Invariant::Resources, &growth);
        }
        Ok(())
    }

    /// Saves the round's disrupted requests, and the hosts' journals.
    fn save_evidence(&self, started: Duration, numbers: Range<usize>) {
        let now = self.timeline.now();
        let sent = numbers.len();
        let disrupted: Vec<String> = self.load.requests()[numbers]
            .iter()
            .filter(|request| invariants::is_disrupted(request, now))
            .map(Request::to_string)
            .collect();
        self.timeline.note(format_args!("  {} of {sent} requests have failed or were slow", disrupted.len()));
        self.timeline.append(&format!("{}.requests", self.round_number), &disrupted.join("\n"));

        let command = format!("journalctl --utc --output short-precise --since @{}", started.as_secs());
        for host in Host::ALL {
            let journal = self.hosts.on(host, &command).unwrap_or_else(|error| format!("{error:#}"));
            self.timeline.append(&format!("{}.{host}", self.round_number), &journal);
        }
    }
}
