//! The discrete-event simulator. [`World`] holds the cluster's hosts, network, clients and checkers, and runs
//! a queue of events on virtual time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Instant;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use store::keyspace::v2::Tree;
use store::state_machine::membership::{Member as Named, Membership};
use store::state_machine::voters::Voters;
use store::state_machine::{Alarms, Machine, Position};
use store::storage::raft_log::LogStore as _;
use store::wire::command::Command;
use store::wire::peer_message::PeerMessage;
use store::wire::{embedded, raft_message};

use crate::checks::{Checks, Violation};
use crate::clients::{self, Clients};
use crate::disk::{SimCheckpoint, SimLog};
use crate::faults::SimFault;
use crate::member::{
    Results, RunningMember, SimContext, SimInput, SnapshotInstall, StartParams, TICK, apply_time, at,
};
use crate::mutant::Mutant;
use crate::network::SimNetwork;
use crate::report::SimReport;
use crate::rng::SimRng;
use crate::time::{MICRO, MILLI, Nanos, SECOND, show};
use crate::watchers::SimWatcher;

/// A scheduled event. `incarnation` counts a member's starts. Events for an earlier incarnation are ignored.
pub(crate) enum SimEvent {
    Run { id: u64, incarnation: u64 },
    Apply { id: u64, incarnation: u64 },
    WriteCheckpoint { id: u64, incarnation: u64, sync: bool },
    CheckpointWriteStarts { id: u64, incarnation: u64, index: u64 },
    Durable { id: u64, incarnation: u64, index: u64 },
    Send { incarnation: u64, message: PeerMessage },
    Deliver { message: PeerMessage },
    Report { id: u64, input: SimInput },
    StartOperation { client: usize },
    Bulk,
    ServeRead { id: u64, incarnation: u64, op: usize },
    ClientTimeout { op: usize },
    Watch { watcher: usize },
    Members,
    Fault,
    Crash { id: u64, incarnation: u64 },
    FixFault { fault: SimFault },
}

/// One member's hardware, and the process on it while it runs.
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct SimHost {
    pub(crate) incarnation: u64,
    pub(crate) running: Option<RunningMember>,
    /// Whether the host's member was removed from the cluster, and so never starts again.
    pub(crate) has_left: bool,
    /// Whether the process speaks the peer protocol of release 0.8.0. A restart may change it.
    is_old_release: bool,
    has_run_this_release: bool,
    pub(crate) log: SimLog,
    pub(crate) checkpoint: SimCheckpoint,
    pub(crate) clock_offset_ns: i64,
    /// The process is paused until this time.
    pub(crate) paused_until: Nanos,
    /// The apply thread is stalled until this time.
    pub(crate) applies_from: Nanos,
    is_apply_scheduled: bool,
    /// A snapshot is being written to disk until this time.
    pub(crate) installs_until: Nanos,
    /// When the member last saw the leader or the term change.
    pub(crate) leadership_changed_at: Nanos,
}

impl SimHost {
    fn new(machine: &Machine, mutant: Option<Mutant>, rng: SimRng) -> SimHost {
        SimHost {
            incarnation: 0,
            running: None,
            has_left: false,
            is_old_release: false,
            has_run_this_release: false,
            log: SimLog::new(machine.applied, mutant, rng),
            checkpoint: SimCheckpoint::new(machine),
            clock_offset_ns: 0,
            paused_until: 0,
            applies_from: 0,
            is_apply_scheduled: false,
            installs_until: 0,
            leadership_changed_at: 0,
        }
    }
}

/// The parameters of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// How many voters and learners the cluster begins with.
    pub(crate) voters: u64,
    pub(crate) learners: u64,
    /// The duration of the fault phase.
    pub(crate) fault_duration: Nanos,
    pub(crate) mutant: Option<Mutant>,
    /// Keeps a trace of the last events.
    pub(crate) trace: bool,
    /// Whether membership changes go through the member list, as those of users do. Otherwise raft's
    /// configuration is changed directly, in every way that raft allows.
    pub(crate) by_list: bool,
    /// Whether some members speak the peer protocol of release 0.8.0, as during an upgrade or a rollback.
    pub(crate) mixes_releases: bool,
}

/// The whole simulated system, and its queue of events.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) base: Instant,
    pub(crate) now: Nanos,
    queue: BinaryHeap<Reverse<(Nanos, u64)>>,
    events: BTreeMap<u64, SimEvent>,
    sequence: u64,
    pub(crate) rng: SimRng,
    pub(crate) hosts: BTreeMap<u64, SimHost>,
    pub(crate) network: SimNetwork,
    pub(crate) checks: Checks,
    pub(crate) clients: Clients,
    pub(crate) watchers: Vec<SimWatcher>,
    pub(crate) report: SimReport,
    /// Whether the fault phase is over.
    pub(crate) faults_ended: bool,
    /// Whether random faults have been injected. A scenario injects only its own.
    pub(crate) has_random_faults: bool,
    /// The highest index that any member has treated as committed.
    pub(crate) committed: u64,
    /// The rounds that have committed entries beyond `committed`: the commit index and the raft
    /// configurations of each.
    pub(crate) commits: VecDeque<(u64, [Voters; 2])>,
    /// Index of the last change of the members that was counted.
    pub(crate) members_seen: u64,
    trace: VecDeque<String>,
}

/// The number of most recent trace lines that are kept.
const TRACE: usize = 150;
/// The number of hosts in addition to the initial voters. They are learners or may join later.
const SPARES: u64 = 2;
/// The minimum number of hosts. A small cluster gets more spare hosts, so that it can grow to this size.
const MIN_HOSTS: u64 = 5;
pub(crate) const CLIENTS: usize = 5;

#[expect(
    clippy::disallowed_methods,
    reason = "virtual time needs a starting instant, and uses only differences from it"
)]
fn base() -> Instant {
    Instant::now()
}

impl World {
    pub(crate) fn new(plan: Plan) -> Result<World, Violation> {
        let mut rng = SimRng::new(plan.seed);
        let mut machine = Machine::bootstrap(membership(plan.voters, plan.learners));
        machine.tree.take_dirty();
        let host = |id| (id, SimHost::new(&machine, plan.mutant, rng.split()));
        let mut hosts: BTreeMap<u64, SimHost> = machine.membership.ids().into_iter().map(host).collect();
        let spares = plan.voters + plan.learners + 1..=MIN_HOSTS.max(plan.voters + SPARES);
        hosts.extend(spares.map(|n| spare(n, plan.mutant, rng.split())));
        // The path of each watcher, and whether its watch is recursive.
        let watched = [("/1", true), ("/1", true), ("/1/a", false), ("/1/c", true), ("/1", true)];
        let mut world = World {
            plan,
            base: base(),
            now: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            rng,
            hosts,
            network: SimNetwork::default(),
            checks: Checks::default(),
            clients: Clients::new(CLIENTS),
            watchers: watched.iter().map(|(path, recursive)| SimWatcher::new(path, *recursive)).collect(),
            report: SimReport::default(),
            faults_ended: false,
            has_random_faults: false,
            committed: machine.applied.index,
            commits: VecDeque::new(),
            members_seen: 0,
            trace: VecDeque::new(),
        };
        for event in machine.tree.history().iter() {
            world.checks.on_v2_event(0, event, 0);
        }
        for id in world.ids() {
            world.start(id)?;
        }
        (0..CLIENTS).for_each(|client| world.after(300 * MILLI, SimEvent::StartOperation { client }));
        (0..world.watchers.len()).for_each(|watcher| world.after(MILLI, SimEvent::Watch { watcher }));
        Ok(world)
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.hosts.keys().copied().collect()
    }

    /// Returns the most recent trace lines, for a failure message.
    pub(crate) fn trace(&self) -> impl Iterator<Item = &str> {
        self.trace.iter().map(String::as_str)
    }

    pub(crate) fn add_trace(&mut self, text: impl FnOnce() -> String) {
        if self.plan.trace {
            if self.trace.len() == TRACE {
                self.trace.pop_front();
            }
            self.trace.push_back(format!("{} {}", show(self.now), text()));
        }
    }

    pub(crate) fn at(&mut self, time: Nanos, event: SimEvent) {
        self.sequence += 1;
        self.queue.push(Reverse((time, self.sequence)));
        self.events.insert(self.sequence, event);
    }

    pub(crate) fn after(&mut self, time: Nanos, event: SimEvent) {
        self.at(self.now + time, event);
    }

    /// Advances the time to the next event, and runs it.
    pub(crate) fn step(&mut self) -> Result<(), Violation> {
        let Some(Reverse((time, sequence))) = self.queue.pop() else {
            return Err("the event queue is empty".to_owned());
        };
        self.now = self.now.max(time);
        self.report.hit("events");
        let Some(event) = self.events.remove(&sequence) else { return Ok(()) };
        self.dispatch(event)?;
        self.checks.take_violation()
    }

    fn dispatch(&mut self, event: SimEvent) -> Result<(), Violation> {
        match event {
            SimEvent::Run { id, incarnation } => self.run(id, incarnation)?,
            SimEvent::Apply { id, incarnation } => self.apply(id, incarnation)?,
            SimEvent::WriteCheckpoint { id, incarnation, sync } => {
                self.write_checkpoint(id, incarnation, sync);
            }
            SimEvent::CheckpointWriteStarts { id, incarnation, index } => {
                if self.host(id, incarnation).is_some() {
                    self.check_checkpoint_write(id, index)?;
                }
            }
            SimEvent::Durable { id, incarnation, index } => {
                if self.host(id, incarnation).is_some() {
                    self.input(id, SimInput::Durable(index));
                }
            }
            SimEvent::Send { incarnation, message } => self.send(incarnation, message)?,
            SimEvent::Deliver { message } => self.deliver(message),
            SimEvent::Report { id, input } => self.input(id, input),
            SimEvent::StartOperation { client } => self.start_operation(client),
            SimEvent::Bulk => self.bulk(),
            SimEvent::ServeRead { id, incarnation, op } => self.serve_read(id, incarnation, op)?,
            SimEvent::ClientTimeout { op } => self.cancel(op),
            SimEvent::Watch { watcher } => self.watch(watcher),
            SimEvent::Members => self.change_members(),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::Crash { id, incarnation } => self.crash(id, incarnation),
            SimEvent::FixFault { fault } => self.fix_fault(fault)?,
        }
        Ok(())
    }

    /// Returns the host if its member is running and has not restarted since `incarnation`.
    fn host(&mut self, id: u64, incarnation: u64) -> Option<&mut SimHost> {
        self.hosts.get_mut(&id).filter(|host| host.incarnation == incarnation && host.running.is_some())
    }

    /// Starts the member on a host.
    pub(crate) fn start(&mut self, id: u64) -> Result<(), Violation> {
        let nonce = u32::try_from(self.rng.below(1 << 32)).unwrap_or(0);
        // The election timeout is chosen again at every start. The order of the events breaks ties.
        let election_ticks = usize::try_from(10 + self.rng.below(10)).unwrap_or(10);
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        if host.running.is_some() || host.has_left {
            return Ok(());
        }
        host.incarnation += 1;
        host.is_old_release = self.plan.mixes_releases && self.rng.per_mille(400);
        host.has_run_this_release |= !host.is_old_release;
        host.is_apply_scheduled = false;
        host.log.open(self.now);
        host.checkpoint.open(self.now);
        let log = &host.log;
        let installing = log.installing();
        let bounds = (log.truncated().index, log.last_index());
        self.checks.on_restart(id, bounds, |index| log.term(index).ok().flatten());
        let now = self.now;
        let base = self.base;
        let mutant = self.plan.mutant;
        let by_list = self.plan.by_list;
        let start = StartParams {
            id,
            election_ticks,
            log,
            checkpoint: &host.checkpoint,
            nonce,
            now,
            base,
            mutant,
            by_list,
        };
        let mut running = RunningMember::start(&start)?;
        let publish = Command::Publish {
            member: id,
            name: format!("n{id:x}"),
            client_urls: vec!["http://c".to_owned()],
        };
        running.propose(publish, None, None, at(base, now + 5 * SECOND));
        host.running = Some(running);
        let incarnation = host.incarnation;
        if let Some(position) = installing {
            let was_reset = host.log.truncated() == position;
            self.report.hit("restart in a snapshot");
            self.report.add("restart in a snapshot, state replaced", u64::from(was_reset));
        }
        self.add_trace(|| format!("{id:x} starts, election after {election_ticks} ticks"));
        self.wake(id, now);
        self.after(200 * MILLI, SimEvent::WriteCheckpoint { id, incarnation, sync: false });
        Ok(())
    }

    /// Kills the process on a host. A power loss may also discard unsynced writes.
    pub(crate) fn stop(&mut self, id: u64, is_power_loss: bool) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.running.is_some()) else { return };
        host.running = None;
        if is_power_loss {
            let loss = host.log.crash(now);
            let rolled_back = host.checkpoint.crash(now, &mut self.rng);
            self.report.hit("fault: power lost");
            self.report.add("fault: unsynced log writes lost", loss.lost as u64);
            self.report.add("fault: log torn", u64::from(loss.lost > 0 && loss.kept > 0));
            self.report.add("fault: checkpoint rolled back", u64::from(rolled_back > 0));
            self.add_trace(|| {
                format!("{id:x} loses its power: {loss:?}, checkpoint {rolled_back} versions back")
            });
        } else {
            host.log.kill(now);
            host.checkpoint.kill(now);
            self.report.hit("fault: process killed");
            self.add_trace(|| format!("{id:x} is killed"));
            self.refuse_connections(id, &self.ids());
        }
        for op in self.clients.waiting_at(id) {
            let client = self.clients.give_up(op);
            self.schedule_next_operation(client);
        }
        self.end_watches(id);
    }

    /// Lets each of `members` find that member `id` refuses connections.
    pub(crate) fn refuse_connections(&mut self, id: u64, members: &[u64]) {
        for &member in members {
            let delay = self.rng.between(2 * MILLI, 4 * MILLI);
            self.after(delay, SimEvent::Report { id: member, input: SimInput::PeerStopped(id) });
        }
    }

    /// Queues an input for a member, and wakes its raft thread.
    pub(crate) fn input(&mut self, id: u64, input: SimInput) {
        let Some(running) = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut()) else { return };
        running.inputs.push_back(input);
        self.wake(id, self.now + 5 * MICRO);
    }

    pub(crate) fn wake(&mut self, id: u64, time: Nanos) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let incarnation = host.incarnation;
        let paused = host.paused_until;
        let Some(running) = host.running.as_mut() else { return };
        let time = time.max(running.busy_until).max(paused);
        if time < running.wakes_at {
            running.wakes_at = time;
            self.at(time, SimEvent::Run { id, incarnation });
        }
    }

    fn run(&mut self, id: u64, incarnation: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.incarnation == incarnation) else {
            return Ok(());
        };
        let paused = host.paused_until;
        let Some(running) = host.running.as_mut().filter(|running| running.wakes_at == now) else {
            return Ok(());
        };
        running.wakes_at = Nanos::MAX;
        if paused > now {
            self.wake(id, paused);
            return Ok(());
        }
        let mut context = SimContext {
            now,
            base: self.base,
            clock_offset_ns: host.clock_offset_ns,
            log: host.log.clone(),
            checkpoint: &mut host.checkpoint,
            checks: &mut self.checks,
            rng: &mut self.rng,
        };
        let previous = running.replica.leadership();
        let results = running.round(&mut context)?;
        let current = running.replica.leadership();
        let next = running.replica.next_tick().duration_since(self.base).as_nanos();
        let next = Nanos::try_from(next).unwrap_or(Nanos::MAX);
        let removed = previous.is_leader && !current.is_leader && !running.replica.voters().has(id);
        self.report.add("members: a leader removed itself", u64::from(removed));
        // A sole voter becomes the leader before its term is durable. No other member may observe that, and
        // after a crash the term can be used again.
        if current.is_leader && host.log.on_disk(now, |disk, _| disk.hard_state().term) >= current.term {
            self.checks.on_leader(id, incarnation, current.term);
        }
        if current.is_leader && !previous.is_leader {
            self.report.hit(election_name(&running.replica.voters()));
        }
        if previous != current {
            host.leadership_changed_at = now;
            self.report.add("leader elected", u64::from(current.is_leader && !previous.is_leader));
            self.report.add("leader deposed", u64::from(!current.is_leader && previous.is_leader));
            self.add_trace(|| format!("{id:x} now sees leader {:x}, term {}", current.leader, current.term));
        }
        let late = if self.rng.per_mille(30) { self.rng.below(2 * TICK) } else { 0 };
        self.report.add("fault: late tick", u64::from(late > 0));
        self.wake(id, next + late);
        self.wake_when_saved(id);
        self.record_commit(id);
        self.check_dropped(id)?;
        self.handle_results(id, incarnation, results)
    }

    fn wake_when_saved(&mut self, id: u64) {
        if let Some(saved) = self.hosts[&id].log.next_saved() {
            self.wake(id, saved);
        }
    }

    /// Schedules and counts the outputs of a raft round or an apply task.
    fn handle_results(&mut self, id: u64, incarnation: u64, results: Results) -> Result<(), Violation> {
        for (time, message) in results.outgoing {
            self.at(time, SimEvent::Send { incarnation, message });
        }
        self.report.add("backlog full: entries arrived", results.excess_appends);
        self.report.add("expiry batch full", results.full_expiry_batches);
        self.report.add("backlog full: proposals deferred", results.deferred_proposals);
        self.report.add("v3: renewal promised", results.promised);
        self.report.add("backlog full: leadership transferred", u64::from(results.transferred_leadership));
        for op in results.reads {
            self.report.hit("reads confirmed");
            let elected = self.hosts[&id].leadership_changed_at > self.clients.ops[op].begun;
            self.report.add("reads confirmed across an election", u64::from(elected));
            let after = self.rng.below(500 * MICRO);
            self.after(after, SimEvent::ServeRead { id, incarnation, op });
        }
        for op in results.refused {
            self.clients.ops[op].refused = true;
            let client = self.clients.give_up(op);
            self.schedule_next_operation(client);
        }
        for (op, answer) in results.responses {
            let ret = clients::to_outcome(self.clients.ops[op].call, &answer)?;
            self.respond(op, ret);
        }
        if let Some(SnapshotInstall { index, written: (begun, done) }) = results.installed {
            self.report.hit("snapshot installed");
            self.add_trace(|| format!("{id:x} has installed a snapshot, and writes it until {}", show(done)));
            self.drain_watches(id, incarnation);
            self.end_watches(id);
            self.at(begun, SimEvent::CheckpointWriteStarts { id, incarnation, index });
            if let Some(host) = self.hosts.get_mut(&id) {
                host.installs_until = done;
            }
            self.maybe_crash_during_install(id, incarnation, done);
            self.wake_when_saved(id);
        }
        if results.sync_checkpoint {
            self.after(100 * MICRO, SimEvent::WriteCheckpoint { id, incarnation, sync: true });
        }
        self.apply_later(id);
        Ok(())
    }

    fn apply_later(&mut self, id: u64) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let first = host.running.as_ref().and_then(|running| running.state.tasks.front());
        if let Some(&(from, _)) = first
            && !host.is_apply_scheduled
        {
            host.is_apply_scheduled = true;
            let incarnation = host.incarnation;
            let until = host.paused_until.max(host.applies_from);
            let time = (self.now + apply_time(&mut self.rng)).max(until).max(from);
            self.at(time, SimEvent::Apply { id, incarnation });
        }
    }

    fn apply(&mut self, id: u64, incarnation: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.incarnation == incarnation) else {
            return Ok(());
        };
        host.is_apply_scheduled = false;
        if host.paused_until.max(host.applies_from) > now {
            self.apply_later(id);
            return Ok(());
        }
        let Some(running) = host.running.as_mut() else { return Ok(()) };
        let mut context = SimContext {
            now,
            base: self.base,
            clock_offset_ns: host.clock_offset_ns,
            log: host.log.clone(),
            checkpoint: &mut host.checkpoint,
            checks: &mut self.checks,
            rng: &mut self.rng,
        };
        let mut results = Results::default();
        let before = running.state.machine.membership.voters.clone();
        let wakes = running.state.next_task(&mut context, &mut results)?;
        let applied = running.state.machine.applied.index;
        self.check_committed(id, applied)?;
        self.check_last_voter(id, &before)?;
        if wakes {
            self.input(id, SimInput::Wake);
        }
        self.count_members(id, &before);
        if self.faults_ended || !self.rng.per_mille(300) {
            self.drain_watches(id, incarnation);
        }
        self.handle_results(id, incarnation, results)?;
        self.handle_removal(id, &before);
        Ok(())
    }

    fn write_checkpoint(&mut self, id: u64, incarnation: u64, sync: bool) {
        let now = self.now;
        let time = self.rng.between(MILLI, 30 * MILLI);
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.incarnation == incarnation) else {
            return;
        };
        let Some(running) = host.running.as_mut() else { return };
        if let Some(free) = host.checkpoint.free_at(now) {
            return self.at(free, SimEvent::WriteCheckpoint { id, incarnation, sync });
        }
        if host.paused_until <= now {
            // Applied entries may not be durable in the log yet, so the checkpoint waits for them.
            let waits = self.plan.mutant != Some(Mutant::CheckpointBeforeLog);
            let begun = if waits { host.log.all_saved().max(now) } else { now };
            let index = running.state.write_checkpoint(&mut host.checkpoint, sync, (now, begun), time);
            self.report.add("checkpoint waited for the log", u64::from(begun > now));
            self.at(begun, SimEvent::CheckpointWriteStarts { id, incarnation, index });
            if sync {
                self.report.hit("checkpoint sync");
                let early = self.plan.mutant == Some(Mutant::DropBeforeSync);
                self.at(if early { now } else { begun + time }, SimEvent::Durable { id, incarnation, index });
            }
        }
        if !sync {
            let period = self.rng.between(100 * MILLI, 600 * MILLI);
            self.after(period, SimEvent::WriteCheckpoint { id, incarnation, sync: false });
        }
    }

    fn send(&mut self, incarnation: u64, mut message: PeerMessage) -> Result<(), Violation> {
        let from = message.sender();
        let to = message.recipient();
        let now = self.now;
        let Some(host) = self.host(from, incarnation) else { return Ok(()) };
        let log = host.log.clone();
        let is_installing = host.installs_until > now;
        if host.is_old_release {
            message = as_from_old_release(message).into();
            self.report.add("proposal of an old release", message.is_proposal().into());
        }
        let message = &message;
        if let Some(message) = message.as_raft() {
            self.check_sent(message)?;
            self.checks.on_send(message, incarnation, |index| log.term(index).ok().flatten());
        } else if self.hosts.get(&to).is_some_and(|host| !host.has_run_this_release) {
            return Err(format!("member {from:x} sends a frame that member {to:x} cannot decode"));
        } else {
            self.report.hit("typed messages");
        }
        self.report.hit("messages");
        let is_heartbeat_response = message.is_raft(MessageType::MsgHeartbeatResponse);
        self.report.add(
            "heartbeat answered while a snapshot was written",
            (is_heartbeat_response && is_installing).into(),
        );
        let is_snapshot = message.is_raft(MessageType::MsgSnapshot);
        let deliveries = self.network.plan_deliveries(message, now, &mut self.rng, &mut self.report);
        if is_snapshot {
            // The sender of a snapshot always learns whether it has arrived.
            let sent = !deliveries.delays.is_empty();
            self.report.hit(if sent { "snapshot sent" } else { "fault: snapshot lost" });
            let transfer = if self.network.is_slow(from, to) { deliveries.delays.first() } else { None };
            let after = transfer.unwrap_or(&0) + self.rng.between(5 * MILLI, 100 * MILLI);
            self.after(after, SimEvent::Report { id: from, input: SimInput::SnapshotSent { to, sent } });
        } else if deliveries.delays.is_empty() && self.rng.per_mille(300) {
            self.input(from, SimInput::Unreachable(to));
        }
        if deliveries.delays.is_empty() && message.is_proposal() {
            self.reconnect_later(from, to);
        }
        for after in deliveries.delays {
            self.after(after, SimEvent::Deliver { message: message.clone() });
        }
        Ok(())
    }

    /// Schedules a new connection, unless one is scheduled already. TCP loses data only with its connection.
    fn reconnect_later(&mut self, from: u64, to: u64) {
        let time = self.now + self.rng.between(MILLI, 5 * TICK);
        let scheduled = self.network.reconnections.entry((from, to)).or_default();
        if *scheduled <= self.now {
            *scheduled = time;
            self.report.hit("fault: proposal lost with its connection");
            self.at(time, SimEvent::Report { id: from, input: SimInput::PeerConnected(to) });
        }
    }

    fn deliver(&mut self, mut message: PeerMessage) {
        let (from, to) = (message.sender(), message.recipient());
        let Some(host) = self.hosts.get(&to) else { return };
        if self.network.is_cut(from, to) {
            return;
        }
        // The recipient has been rolled back, and closes the connection at a frame of an unknown kind.
        if host.is_old_release && message.as_raft().is_none() {
            self.input(from, SimInput::Unreachable(to));
            self.reconnect_later(from, to);
            return;
        }
        if let (Some(mutant), Some(running)) = (self.plan.mutant, &host.running) {
            mutant.alter(&mut message, running.replica.leadership().is_leader);
        }
        self.input(to, SimInput::Peer(message));
    }
}

/// Returns the message as release 0.8.0 sends it.
fn as_from_old_release(message: PeerMessage) -> Message {
    let mut message = embedded::embed(message);
    if raft_message::level(&message) > 0 {
        let clock = raft_message::clock(&message);
        *message.mut_unknown_fields() = protobuf::UnknownFields::default();
        raft_message::set_level(&mut message, raft_message::MIN_LEVEL);
        if let Some(clock) = clock {
            raft_message::set_clock(&mut message, clock);
        }
    }
    message
}

fn numbered_member(n: u64) -> Named {
    Named::bootstrap(&format!("n{n}"), &[format!("http://h{n}:2380")], "sim")
}

fn membership(voters: u64, learners: u64) -> Membership {
    let mut membership = Membership::bootstrap((1..=voters + learners).map(numbered_member).collect());
    for id in (voters + 1..=voters + learners).map(|n| numbered_member(n).id) {
        membership.voters.voters.remove(&id);
        membership.voters.learners.insert(id);
    }
    membership
}

/// The name under which an election in this configuration is counted.
fn election_name(voters: &Voters) -> &'static str {
    match voters.voters.union(&voters.outgoing).count() {
        1 if voters.learners.is_empty() => "leader elected by 1 voter, without learners",
        1 => "leader elected by 1 voter, with learners",
        2 => "leader elected by 2 voters",
        3 => "leader elected by 3 voters",
        4 => "leader elected by 4 voters",
        _ => "leader elected by 5 voters or more",
    }
}

/// Creates a spare host with an empty state. Its member receives the cluster's state when it is added.
fn spare(n: u64, mutant: Option<Mutant>, rng: SimRng) -> (u64, SimHost) {
    let empty =
        Machine::new(Tree::new(), Membership::bootstrap(vec![]), Alarms::default(), Position::default());
    (numbered_member(n).id, SimHost::new(&empty, mutant, rng))
}
