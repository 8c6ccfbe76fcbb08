//! Injects faults into the simulated cluster (crashes, partitions, slow disks, pauses and clock jumps). The
//! seed determines which faults occur, and when.

use crate::checks::Violation;
use crate::disk::QUICK_SYNC;
use crate::member::SimInput;
use crate::time::{MILLI, Nanos, SECOND};
use crate::world::{SimEvent, World};

/// A fault that is fixed after a random delay.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SimFault {
    /// A member is down.
    Down(u64),
    /// A member's disk is slow.
    Slow(u64),
    Network,
}

impl World {
    /// Injects a random fault and schedules the next one. Faults may overlap.
    pub(crate) fn inject_fault(&mut self) {
        if self.faults_ended {
            return;
        }
        self.has_random_faults = true;
        let pause = self.rng.between(50 * MILLI, 900 * MILLI);
        self.after(pause, SimEvent::Fault);
        if self.rng.per_mille(300) {
            self.cancel_pending_operations();
        }
        let victim = self.victim();
        match self.rng.below(19) {
            0 | 1 => self.take_down(victim, true),
            2 => self.take_down(victim, false),
            3 => self.take_down_several(),
            4 | 5 => self.isolate(victim),
            6 => self.cut_one_way(victim),
            7 => self.split(),
            8 | 9 => self.degrade_network(),
            10 => self.slow_disk(victim),
            11 => self.stall_disk(victim),
            12 => self.pause(victim),
            13 => self.jump_clock(victim),
            14 => {
                self.report.hit("fault: leadership handed over");
                self.input(victim, SimInput::TransferLeadership);
            }
            15 => self.stall_apply(victim),
            16 => {
                self.report.hit("fault: a running member refuses connections");
                let members: Vec<u64> = self.ids().into_iter().filter(|_| self.rng.per_mille(600)).collect();
                self.refuse_connections(victim, &members);
            }
            17 => self.slow_links(victim),
            _ => self.heal(),
        }
    }

    /// Lets all waiting clients give up, long before their requests time out on the members.
    fn cancel_pending_operations(&mut self) {
        self.add_trace(|| "the waiting clients give up".to_owned());
        let pending: Vec<usize> = self.clients.waiting.iter().flatten().copied().collect();
        for op in pending {
            self.cancel(op);
        }
    }

    /// Chooses the member that a fault affects. It prefers the leader, whose failure is the most disruptive.
    fn victim(&mut self) -> u64 {
        let ids = self.ids();
        let any = self.rng.pick(&ids);
        let leads = |id: &&u64| {
            self.hosts[id].running.as_ref().is_some_and(|running| running.replica.leadership().is_leader)
        };
        let leader = ids.iter().find(leads).copied();
        if self.rng.per_mille(500) { leader.unwrap_or(any) } else { any }
    }

    fn fix_after(&mut self, from: Nanos, to: Nanos, fault: SimFault) {
        let after = self.rng.between(from, to);
        self.after(after, SimEvent::FixFault { fault });
    }

    fn take_down(&mut self, id: u64, is_power_loss: bool) {
        self.stop(id, is_power_loss);
        self.fix_after(20 * MILLI, 3 * SECOND, SimFault::Down(id));
    }

    /// Sometimes schedules a crash during a snapshot installation. Installations are so rare that random
    /// faults would seldom hit one.
    pub(crate) fn maybe_crash_during_install(&mut self, id: u64, incarnation: u64, done: Nanos) {
        if self.has_random_faults && !self.faults_ended && self.rng.per_mille(200) {
            let time = self.rng.between(self.now, done + MILLI);
            self.at(time, SimEvent::Crash { id, incarnation });
        }
    }

    /// Sometimes crashes a member that has just become the only voter. Random faults would seldom hit it
    /// before its next write.
    pub(crate) fn maybe_crash_last_voter(&mut self, id: u64) {
        if !self.faults_ended && self.rng.per_mille(600) {
            self.crash(id, self.hosts[&id].incarnation);
        }
    }

    pub(crate) fn crash(&mut self, id: u64, incarnation: u64) {
        if self.hosts[&id].incarnation == incarnation {
            let is_power_loss = self.rng.per_mille(700);
            self.take_down(id, is_power_loss);
        }
    }

    fn take_down_several(&mut self) {
        self.report.hit("fault: several down at once");
        let all = self.rng.per_mille(300);
        for id in self.ids() {
            if all || self.rng.per_mille(600) {
                self.take_down(id, true);
            }
        }
    }

    fn isolate(&mut self, id: u64) {
        self.report.hit("fault: member cut off");
        self.add_trace(|| format!("{id:x} is cut off"));
        for other in self.ids() {
            self.network.cut(id, other);
            self.network.cut(other, id);
        }
        self.fix_after(200 * MILLI, 4 * SECOND, SimFault::Network);
    }

    fn cut_one_way(&mut self, id: u64) {
        self.report.hit("fault: one way cut");
        let can_receive = self.rng.per_mille(500);
        self.add_trace(|| format!("{id:x} {}", if can_receive { "cannot send" } else { "cannot receive" }));
        for other in self.ids() {
            if can_receive {
                self.network.cut(id, other);
            } else {
                self.network.cut(other, id);
            }
        }
        self.fix_after(200 * MILLI, 3 * SECOND, SimFault::Network);
    }

    fn split(&mut self) {
        self.report.hit("fault: network split");
        let (left, right): (Vec<u64>, Vec<u64>) =
            self.ids().into_iter().partition(|_| self.rng.per_mille(500));
        self.add_trace(|| format!("{left:x?} and {right:x?} are partitioned"));
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.network.cut(a, b);
            self.network.cut(b, a);
        }
        self.fix_after(200 * MILLI, 3 * SECOND, SimFault::Network);
    }

    fn degrade_network(&mut self) {
        let loss = self.rng.below(300);
        let double = self.rng.below(200);
        let late = self.rng.below(100);
        self.add_trace(|| format!("of 1000 messages {loss} are lost, {double} duplicated, {late} late"));
        self.network.set_fault_rates(loss, double, late);
        self.fix_after(500 * MILLI, 3 * SECOND, SimFault::Network);
    }

    fn slow_links(&mut self, id: u64) {
        self.report.hit("fault: slow link");
        let bytes_per_second = self.rng.between(10_000, 100_000);
        self.add_trace(|| format!("{id:x}'s links carry {bytes_per_second} bytes per second"));
        for other in self.ids() {
            self.network.limit_rate(id, other, bytes_per_second);
            self.network.limit_rate(other, id, bytes_per_second);
        }
        self.fix_after(500 * MILLI, 4 * SECOND, SimFault::Network);
    }

    fn heal(&mut self) {
        self.add_trace(|| "the network is healed".to_owned());
        self.network.heal();
    }

    fn slow_disk(&mut self, id: u64) {
        self.report.hit("fault: slow disk");
        let latency = self.rng.between(5 * MILLI, 120 * MILLI);
        self.add_trace(|| format!("{id:x}'s disk takes up to {} ms", latency / MILLI));
        self.hosts[&id].log.set_latency(latency);
        self.fix_after(300 * MILLI, 3 * SECOND, SimFault::Slow(id));
    }

    fn stall_disk(&mut self, id: u64) {
        self.report.hit("fault: stalled disk");
        let latency = self.rng.between(600 * MILLI, 2 * SECOND);
        self.add_trace(|| format!("{id:x}'s disk stalls for up to {} ms", latency / MILLI));
        self.hosts[&id].log.set_latency(latency);
        self.fix_after(100 * MILLI, 500 * MILLI, SimFault::Slow(id));
    }

    /// Stalls a member's apply thread. Its raft thread keeps running, so committed entries pile up.
    fn stall_apply(&mut self, id: u64) {
        self.report.hit("fault: applying stalled");
        let until = self.now + self.rng.between(200 * MILLI, 4 * SECOND);
        self.add_trace(|| format!("{id:x} applies nothing"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.applies_from = until;
        }
    }

    fn pause(&mut self, id: u64) {
        self.report.hit("fault: process paused");
        let until = self.now + self.rng.between(50 * MILLI, 1500 * MILLI);
        self.add_trace(|| format!("{id:x} is paused"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.paused_until = until;
        }
    }

    fn jump_clock(&mut self, id: u64) {
        self.report.hit("fault: clock jumped");
        let seconds = i64::try_from(self.rng.below(60)).unwrap_or(0) - 30;
        self.add_trace(|| format!("{id:x}'s clock jumps by {seconds} s"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.clock_offset_ns = seconds * 1_000_000_000;
        }
    }

    /// Ends a fault.
    pub(crate) fn fix_fault(&mut self, fault: SimFault) -> Result<(), Violation> {
        match fault {
            SimFault::Down(id) => self.start(id)?,
            SimFault::Slow(id) => self.hosts[&id].log.set_latency(QUICK_SYNC),
            SimFault::Network => self.heal(),
        }
        Ok(())
    }

    /// Ends all faults, except that the clocks stay skewed.
    pub(crate) fn end_faults(&mut self) -> Result<(), Violation> {
        self.faults_ended = true;
        self.add_trace(|| "all faults end".to_owned());
        self.heal();
        for id in self.ids() {
            self.hosts[&id].log.set_latency(QUICK_SYNC);
            self.start(id)?;
        }
        Ok(())
    }
}
