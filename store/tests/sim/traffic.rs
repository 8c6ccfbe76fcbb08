//! Generates the simulation's workload: schedules client operations, bulk writes and watches, and sends them
//! to the members.

use etcd_proto::etcdserverpb::CompactionRequest;
use store::keyspace::v2::TreeErrorCode;
use store::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use store::wire::command::Command;

use crate::checks::Violation;
use crate::clients::{self, ClientOperation, TIMEOUT};
use crate::linear::KeyOutcome;
use crate::member::{SimInput, SimReader, at, wall_ns};
use crate::mutant::Mutant;
use crate::time::{MICRO, MILLI, SECOND};
use crate::v3;
use crate::world::{CLIENTS, SimEvent, World};

impl World {
    /// Returns the running members that believe that they belong to the cluster. Clients cannot tell whether
    /// that is still true.
    fn serving(&self) -> Vec<u64> {
        let believes = |id: &u64| {
            self.hosts[id].running.as_ref().is_some_and(|running| running.replica.voters().has(*id))
        };
        self.ids().into_iter().filter(believes).collect()
    }

    /// Ends the watches on hosts that are no longer members. It is called after the fault phase.
    pub(crate) fn end_watches_on_former_members(&mut self) {
        let Some((_, voters)) = self.current_leader() else { return };
        for id in self.ids() {
            if !voters.has(id) {
                self.end_watches(id);
            }
        }
    }

    /// Lets the watchers on a member receive their queued events. Watchers that were disconnected reconnect
    /// later.
    pub(crate) fn drain_watches(&mut self, id: u64, incarnation: u64) {
        for watcher in 0..self.watchers.len() {
            if self.watchers[watcher].connected_to() == Some((id, incarnation)) {
                self.drain_v3_watch(id, watcher);
                self.watchers[watcher].drain(&mut self.report);
                if self.watchers[watcher].connected_to().is_none() {
                    self.watch_later(watcher);
                }
            }
        }
    }

    /// Lets a watcher receive its queued v3 notifications. Returns whether there were any.
    pub(crate) fn drain_v3_watch(&mut self, id: u64, watcher: usize) -> bool {
        let running = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut());
        running.is_some_and(|running| {
            let revision = running.state.machine.keyspace.revision();
            self.watchers[watcher].v3.drain(&mut running.state.watches, revision)
        })
    }

    pub(crate) fn end_watches(&mut self, id: u64) {
        for watcher in 0..self.watchers.len() {
            if self.watchers[watcher].connected_to().is_some_and(|(on, _)| on == id) {
                self.watchers[watcher].disconnect();
                self.watch_later(watcher);
            }
        }
    }

    pub(crate) fn watch_later(&mut self, watcher: usize) {
        let long = self.rng.per_mille(200) && !self.faults_ended;
        let pause = self.rng.between(MILLI, if long { 13 * SECOND } else { 300 * MILLI });
        self.after(pause, SimEvent::Watch { watcher });
    }

    pub(crate) fn watch(&mut self, watcher: usize) {
        let mut ids = self.serving();
        // Members that never learned of their removal can outnumber the others, so a random choice might pick
        // only those until the run ends.
        if self.faults_ended
            && let Some((_, voters)) = self.current_leader()
        {
            ids.retain(|id| voters.has(*id));
        }
        if ids.is_empty() {
            self.watch_later(watcher);
            return;
        }
        let id = self.rng.pick(&ids);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let incarnation = host.incarnation;
        if let Some(running) = &mut host.running {
            self.watchers[watcher].watch((id, incarnation), &mut running.state, &mut self.report);
        }
    }

    pub(crate) fn schedule_next_operation(&mut self, client: Option<usize>) {
        if let Some(client) = client.filter(|client| *client < CLIENTS) {
            let pause = self.rng.between(5 * MILLI, 60 * MILLI);
            self.after(pause, SimEvent::StartOperation { client });
        }
    }

    pub(crate) fn start_operation(&mut self, client: usize) {
        if self.faults_ended && self.now > self.plan.fault_duration + 2 * SECOND {
            return;
        }
        let ids = self.serving();
        if ids.is_empty() {
            self.schedule_next_operation(Some(client));
            return;
        }
        let id = self.rng.pick(&ids);
        let op = self.clients.next_operation(client, id, self.now, &mut self.rng);
        self.submit(op);
    }

    /// Sends an operation to its member.
    pub(crate) fn submit(&mut self, op: usize) {
        let now = self.now;
        let base = self.base;
        let id = self.clients.ops[op].member;
        self.report.hit("operations");
        self.clients.ops[op].committed = self.committed;
        self.after(TIMEOUT, SimEvent::ClientTimeout { op });
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let incarnation = host.incarnation;
        let wall_ns = wall_ns(now, host.clock_offset_ns);
        let Some(running) = host.running.as_mut() else { return };
        match self.clients.command(op, wall_ns, &mut self.rng) {
            Some((command, ttl_ns)) => {
                let request = running.propose(command, ttl_ns, Some(op), at(base, now + TIMEOUT));
                self.checks.times_to_live.extend(ttl_ns.map(|ttl_ns| (request, ttl_ns)));
                self.clients.ops[op].request = Some(request);
                self.wake(id, now + 5 * MICRO);
            }
            None if self.plan.mutant == Some(Mutant::StaleRead) && running.replica.leadership().is_leader => {
                self.after(10 * MICRO, SimEvent::ServeRead { id, incarnation, op });
            }
            None => self.input(id, SimInput::Read(SimReader(op))),
        }
    }

    /// Lets the client of an operation give up, unless it has its response. The member notices that at once.
    pub(crate) fn cancel(&mut self, op: usize) {
        let client = self.clients.give_up(op);
        if client.is_some()
            && let Some(request) = self.clients.ops[op].request
            && let Some(running) = self.hosts.get_mut(&request.member).and_then(|host| host.running.as_mut())
        {
            running.state.waiters.remove(&request.number);
            self.checks.cancelled.insert(request);
            self.report.hit("clients: cancelled a write");
        }
        self.schedule_next_operation(client);
    }

    /// Proposes a burst of writes that no client waits for, and sometimes a v3 compaction or lease operation.
    pub(crate) fn bulk(&mut self) {
        if self.faults_ended {
            return;
        }
        let ids = self.ids();
        let id = self.rng.pick(&ids);
        let count = self.rng.between(1, 60);
        let now = self.now;
        let base = self.base;
        if let Some(running) = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut()) {
            for n in 0..count {
                let path = format!("/1/load/{}", self.rng.below(50));
                let value = format!("{now} {n}");
                let op = store::keyspace::v2::TreeOp::Set {
                    path,
                    dir: false,
                    value,
                    expires_ns: None,
                    refresh: false,
                };
                running.propose(Command::V2(op), None, None, at(base, now + TIMEOUT));
            }
            let choice = self.rng.below(4);
            let revision = running.state.machine.keyspace.revision();
            let lease = i64::try_from(now).unwrap_or(1);
            let ttl_s = self.rng.between(1, 5);
            let op = match choice {
                0 => Some(V3Op::Compact(CompactionRequest { revision: revision - 20, physical: false })),
                1 => self.clients.leases.last().map(|id| V3Op::RenewLease(*id)),
                2 => {
                    self.clients.leases.push(lease);
                    self.checks.v3.record_lease(lease, now + ttl_s * SECOND);
                    let ttl_s = i64::try_from(ttl_s).unwrap_or(1);
                    Some(V3Op::GrantLease(GrantLease { id: lease, ttl_s }))
                }
                _ => None,
            };
            if let Some(op) = op {
                self.report.add("v3: lease granted", u64::from(choice == 2));
                self.report.add("v3: compacted", u64::from(choice == 0 && revision > 21));
                self.send_v3_request(id, op);
            }
            self.report.add("bulk writes", count);
            self.wake(id, now + 5 * MICRO);
        }
        let pause = self.rng.between(20 * MILLI, 200 * MILLI);
        self.after(pause, SimEvent::Bulk);
    }

    /// Sends a v3 request that no client operation waits for to the member `id`, if that is running.
    pub(crate) fn send_v3_request(&mut self, id: u64, op: V3Op) {
        let Some(running) = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut()) else { return };
        let ttl_ns = op.needs_time().then_some(0);
        // The leader acknowledges a renewal from memory only if it comes from a client, so set a user.
        let user = matches!(op, V3Op::RenewLease(_)).then(String::new);
        let command = Command::V3(Box::new(V3Request { user, ..V3Request::internal(0, op) }));
        running.propose(command, ttl_ns, None, at(self.base, self.now + TIMEOUT));
        self.wake(id, self.now + 5 * MICRO);
    }

    pub(crate) fn serve_read(&mut self, id: u64, incarnation: u64, op: usize) -> Result<(), Violation> {
        let now = self.now;
        let ClientOperation { key, committed, .. } = self.clients.ops[op];
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.incarnation == incarnation) else {
            return Ok(());
        };
        if host.paused_until > now {
            let paused = host.paused_until;
            self.at(paused, SimEvent::ServeRead { id, incarnation, op });
            return Ok(());
        }
        let Some(running) = &host.running else { return Ok(()) };
        let applied = running.state.machine.applied.index;
        if applied < committed {
            return Err(format!(
                "member {id:x} serves a read at index {applied}, but entry {committed} was committed before \
                 the read began"
            ));
        }
        let machine = &running.state.machine;
        let value = match machine.tree.get(key, false) {
            _ if v3::is_key(key) => v3::value_of(machine, key)?,
            Ok(node) => node.listing().node.value().map(clients::number).transpose()?,
            Err(error) if error.code == TreeErrorCode::KeyNotFound => None,
            Err(error) => return Err(format!("a read failed: {error}")),
        };
        self.respond(op, KeyOutcome::Read(value));
        Ok(())
    }

    pub(crate) fn respond(&mut self, op: usize, ret: KeyOutcome) {
        let client = self.clients.record_response(op, ret, self.now);
        self.schedule_next_operation(client);
    }
}
