//! Generates the simulation's workload: schedules client operations, bulk writes and watches, and sends them
//! to the members.

use etcd_proto::etcdserverpb::CompactionRequest;
use store::keyspace::v2::TreeErrorCode;
use store::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use store::wire::command::Command;

use crate::checks::Broken;
use crate::clients::{self, AskedOperation, TIMEOUT};
use crate::linear::Ret;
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
    pub(crate) fn leave_former_members(&mut self) {
        let Some((_, voters)) = self.leading() else { return };
        for id in self.ids() {
            if !voters.has(id) {
                self.end_watches(id);
            }
        }
    }

    /// Lets the watchers on a member receive their queued events. Watchers that were disconnected reconnect
    /// later.
    pub(crate) fn drain_watches(&mut self, id: u64, life: u64) {
        for watcher in 0..self.watchers.len() {
            if self.watchers[watcher].on() == Some((id, life)) {
                self.listen(id, watcher);
                self.watchers[watcher].drain(&mut self.report);
                if self.watchers[watcher].on().is_none() {
                    self.watch_later(watcher);
                }
            }
        }
    }

    /// Lets a watcher receive its queued v3 notifications. Returns whether there were any.
    pub(crate) fn listen(&mut self, id: u64, watcher: usize) -> bool {
        let running = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut());
        running.is_some_and(|running| {
            let revision = running.body.machine.keyspace.revision();
            self.watchers[watcher].v3.drain(&mut running.body.watches, revision)
        })
    }

    pub(crate) fn end_watches(&mut self, id: u64) {
        for watcher in 0..self.watchers.len() {
            if self.watchers[watcher].on().is_some_and(|(on, _)| on == id) {
                self.watchers[watcher].leave();
                self.watch_later(watcher);
            }
        }
    }

    pub(crate) fn watch_later(&mut self, watcher: usize) {
        let long = self.dice.per_mille(200) && !self.calm;
        let pause = self.dice.between(MILLI, if long { 13 * SECOND } else { 300 * MILLI });
        self.after(pause, SimEvent::Watch { watcher });
    }

    pub(crate) fn watch(&mut self, watcher: usize) {
        let mut ids = self.serving();
        // Members that never learned of their removal can outnumber the others, so a random choice might pick
        // only those until the run ends.
        if self.calm
            && let Some((_, voters)) = self.leading()
        {
            ids.retain(|id| voters.has(*id));
        }
        if ids.is_empty() {
            self.watch_later(watcher);
            return;
        }
        let id = self.dice.pick(&ids);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let life = host.life;
        if let Some(running) = &mut host.running {
            self.watchers[watcher].watch((id, life), &mut running.body, &mut self.report);
        }
    }

    pub(crate) fn think(&mut self, client: Option<usize>) {
        if let Some(client) = client.filter(|client| *client < CLIENTS) {
            let pause = self.dice.between(5 * MILLI, 60 * MILLI);
            self.after(pause, SimEvent::Ask { client });
        }
    }

    pub(crate) fn ask(&mut self, client: usize) {
        if self.calm && self.now > self.plan.troubled + 2 * SECOND {
            return;
        }
        let ids = self.serving();
        if ids.is_empty() {
            self.think(Some(client));
            return;
        }
        let id = self.dice.pick(&ids);
        let op = self.clients.ask(client, id, self.now, &mut self.dice);
        self.begin(op);
    }

    /// Sends an operation to its member.
    pub(crate) fn begin(&mut self, op: usize) {
        let (now, base, id) = (self.now, self.base, self.clients.ops[op].at);
        self.report.hit("operations");
        self.clients.ops[op].committed = self.committed;
        self.after(TIMEOUT, SimEvent::GiveUp { op });
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let life = host.life;
        let wall_ns = wall_ns(now, host.clock_offset_ns);
        let Some(running) = host.running.as_mut() else { return };
        match self.clients.command(op, wall_ns, &mut self.dice) {
            Some((command, ttl_ns)) => {
                let request = running.propose(command, ttl_ns, Some(op), at(base, now + TIMEOUT));
                self.checks.times_to_live.extend(ttl_ns.map(|ttl_ns| (request, ttl_ns)));
                self.clients.ops[op].request = Some(request);
                self.wake(id, now + 5 * MICRO);
            }
            None if self.plan.mutant == Some(Mutant::StaleRead) && running.replica.leadership().leads => {
                self.after(10 * MICRO, SimEvent::ServeRead { id, life, op });
            }
            None => self.input(id, SimInput::Read(SimReader(op))),
        }
    }

    /// Proposes a burst of writes that no client waits for, and sometimes a v3 compaction or lease operation.
    pub(crate) fn bulk(&mut self) {
        if self.calm {
            return;
        }
        let ids = self.ids();
        let (id, count) = (self.dice.pick(&ids), self.dice.between(1, 60));
        let (now, base) = (self.now, self.base);
        if let Some(running) = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut()) {
            for n in 0..count {
                let (path, value) = (format!("/1/load/{}", self.dice.below(50)), format!("{now} {n}"));
                let op = store::keyspace::v2::TreeOp::Set {
                    path,
                    dir: false,
                    value,
                    expires_ns: None,
                    refresh: false,
                };
                running.propose(Command::V2(op), None, None, at(base, now + TIMEOUT));
            }
            let wanted = self.dice.below(4);
            let revision = running.body.machine.keyspace.revision();
            let (lease, ttl_s) = (i64::try_from(now).unwrap_or(1), self.dice.between(1, 5));
            let op = match wanted {
                0 => Some(V3Op::Compact(CompactionRequest { revision: revision - 20, physical: false })),
                1 => self.clients.leases.last().map(|id| V3Op::RenewLease(*id)),
                2 => {
                    self.clients.leases.push(lease);
                    self.checks.v3.lease(lease, now + ttl_s * SECOND);
                    let ttl_s = i64::try_from(ttl_s).unwrap_or(1);
                    Some(V3Op::GrantLease(GrantLease { id: lease, ttl_s }))
                }
                _ => None,
            };
            if let Some(op) = op {
                let ttl_ns = op.needs_time().then_some(0);
                self.report.add("v3: lease granted", u64::from(wanted == 2));
                self.report.add("v3: compacted", u64::from(wanted == 0 && revision > 21));
                // Only a client's renewal may be answered by a promise.
                let user = matches!(op, V3Op::RenewLease(_)).then(String::new);
                let command = Command::V3(Box::new(V3Request { user, ..V3Request::own(0, op) }));
                running.propose(command, ttl_ns, None, at(base, now + TIMEOUT));
            }
            self.report.add("bulk writes", count);
            self.wake(id, now + 5 * MICRO);
        }
        let pause = self.dice.between(20 * MILLI, 200 * MILLI);
        self.after(pause, SimEvent::Bulk);
    }

    pub(crate) fn serve_read(&mut self, id: u64, life: u64, op: usize) -> Result<(), Broken> {
        let now = self.now;
        let AskedOperation { key, committed, .. } = self.clients.ops[op];
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.life == life) else { return Ok(()) };
        if host.paused > now {
            let paused = host.paused;
            self.at(paused, SimEvent::ServeRead { id, life, op });
            return Ok(());
        }
        let Some(running) = &host.running else { return Ok(()) };
        let applied = running.body.machine.applied.index;
        if applied < committed {
            return Err(format!(
                "member {id:x} reads after entry {applied}, and entry {committed} was committed before"
            ));
        }
        let machine = &running.body.machine;
        let value = match machine.tree.get(key, false) {
            _ if v3::is_key(key) => v3::value_of(machine, key)?,
            Ok(node) => node.shown().node.value().map(clients::number).transpose()?,
            Err(error) if error.code == TreeErrorCode::KeyNotFound => None,
            Err(error) => return Err(format!("a read was answered {error}")),
        };
        self.tell(op, Ret::Read(value));
        Ok(())
    }

    pub(crate) fn tell(&mut self, op: usize, ret: Ret) {
        let client = self.clients.told(op, ret, self.now);
        self.think(client);
    }
}
