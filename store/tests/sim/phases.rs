//! Runs the phases of a simulation: fault injection, recovery, and the final checks.

use store::state_machine::voters::Voters;
use store::storage::raft_log::LogStore as _;

use crate::checks::Violation;
use crate::member::RunningMember;
use crate::time::{MILLI, SECOND};
use crate::watchers::SimWatcher;
use crate::world::{SimEvent, SimHost, World};

/// Time after the faults within which everything must work again, in seconds.
const RECOVERY_S: u64 = 20;

impl World {
    /// Runs the fault phase, lets the cluster recover, and performs the final checks.
    pub(crate) fn run_to_the_end(&mut self) -> Result<(), Violation> {
        self.after(300 * MILLI, SimEvent::Bulk);
        self.after(SECOND, SimEvent::Fault);
        self.after(SECOND, SimEvent::Members);
        while self.now < self.plan.fault_duration {
            self.step()?;
        }
        self.end_faults()?;
        self.run_until("the members have not converged", Self::is_settled)?;
        let members = self.current_leader().map_or(Vec::new(), |(_, voters)| self.members_of(&voters));
        let probes: Vec<usize> = members.iter().map(|id| self.clients.probe(*id, self.now)).collect();
        for op in &probes {
            self.submit(*op);
        }
        let all_answered = |world: &World| probes.iter().all(|op| world.clients.ops[*op].response.is_some());
        self.run_until("a write has not completed", all_answered)?;
        self.run_until("the members do not agree at the end", Self::is_settled)?;
        self.check_everything()
    }

    pub(crate) fn run_until(
        &mut self,
        failure: &str,
        condition: impl Fn(&World) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.now + RECOVERY_S * SECOND;
        while !condition(self) {
            if self.now > deadline {
                let state = self.describe_state();
                return Err(format!("{failure} {RECOVERY_S} s after the last fault:{state}"));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Returns whether the cluster has converged: all members follow one leader and have the same state, no
    /// membership change, snapshot or client operation is in progress, and all watchers are connected.
    fn is_settled(&self) -> bool {
        let Some((leader, voters)) = self.current_leader() else { return false };
        let Some(leader_process) = self.hosts[&leader].running.as_ref() else { return false };
        let applied = leader_process.state.machine.applied;
        let membership = &leader_process.state.machine.membership;
        let settled = |running: &RunningMember| {
            running.replica.leadership().leader == leader
                && running.state.machine.applied == applied
                && running.state.machine.membership == *membership
        };
        let watches =
            |(id, incarnation): (u64, u64)| voters.has(id) && self.hosts[&id].incarnation == incarnation;
        leader_process.replica.log().last_index() == applied.index
            && !voters.is_joint()
            && (!self.plan.by_list || leader_process.state.machine.pending_role_changes().is_empty())
            && self.members_of(&voters).iter().all(|id| self.hosts[id].running.as_ref().is_some_and(settled))
            && self.hosts.values().all(|host| host.installs_until <= self.now)
            && self.clients.waiting.iter().all(Option::is_none)
            && self.watchers.iter().all(|watcher| watcher.connected_to().is_some_and(watches))
    }

    fn members_of(&self, voters: &Voters) -> Vec<u64> {
        self.ids().into_iter().filter(|id| voters.has(*id)).collect()
    }

    /// Describes the members, clients and watchers for a failure message.
    fn describe_state(&self) -> String {
        let member = |(id, host): (&u64, &SimHost)| match &host.running {
            None => format!("\n  {id:x} is down"),
            Some(running) => {
                let leadership = running.replica.leadership();
                let log = running.replica.log();
                let applied = running.state.machine.applied.index;
                let tasks = running.state.tasks.len();
                let first = log.truncated().index + 1;
                let last = log.last_index();
                let commit = log.hard_state().commit;
                format!(
                    "\n  {id:x} sees leader {:x} in term {}; log {first} to {last}, commit {commit}, \
                     applied {applied}, {tasks} tasks; {:x?}",
                    leadership.leader,
                    leadership.term,
                    running.replica.voters()
                )
            }
        };
        let members: String = self.hosts.iter().map(member).collect();
        let waiting: Vec<usize> = self.clients.waiting.iter().flatten().copied().collect();
        let watching = self.watchers.iter().filter(|watcher| watcher.connected_to().is_some()).count();
        format!(
            "{members}\n  operations {waiting:?} are pending; {watching} of {} watchers are connected",
            self.watchers.len()
        )
    }

    /// Delivers all outstanding changes to the v3 watches.
    fn flush_v3_watches(&mut self) -> Result<(), Violation> {
        loop {
            let mut has_more = false;
            let on = self.watchers.iter().map(SimWatcher::connected_to).collect::<Vec<_>>();
            for (watcher, (id, _)) in
                on.into_iter().enumerate().filter_map(|(watcher, on)| Some((watcher, on?)))
            {
                if let Some(running) = self.hosts.get_mut(&id).and_then(|host| host.running.as_mut()) {
                    running.state.notify_watches(Vec::new())?;
                    has_more |= running.state.watches.needs_catch_up();
                }
                // Drain after the read, so that the last batch is received too.
                has_more |= self.drain_v3_watch(id, watcher);
            }
            if !has_more {
                return Ok(());
            }
        }
    }

    fn check_everything(&mut self) -> Result<(), Violation> {
        for (id, host) in &self.hosts {
            if let Some(running) = &host.running {
                self.checks.check_digest(*id, &running.state.machine);
                self.checks.check_full_state(*id, &running.state.machine);
                self.checks
                    .v3
                    .check(&running.state.machine)
                    .map_err(|violation| format!("member {id:x}: {violation}"))?;
            }
        }
        self.checks.take_violation()?;
        self.flush_v3_watches()?;
        self.watchers.iter_mut().for_each(|watcher| watcher.drain(&mut self.report));
        self.watchers.iter().try_for_each(|watcher| watcher.check(&self.checks.events, &mut self.report))?;
        self.watchers.iter().try_for_each(|watcher| watcher.v3.check(&self.checks.v3, &mut self.report))?;
        self.clients.check(&self.checks, &mut self.report)?;
        self.report.add("entries applied", self.checks.entries());
        self.report.add("states compared by the store", self.checks.comparisons());
        self.report.add("terms with a leader", self.checks.terms());
        self.report.add("virtual seconds", self.now / SECOND);
        Ok(())
    }
}
