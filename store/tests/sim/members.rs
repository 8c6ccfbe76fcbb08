//! Makes random membership changes in the simulated cluster: single steps, joint configurations, and
//! learners.

use std::collections::BTreeSet;

use store::consensus::raft_node::{ChangeRefused, ConfigChange};
use store::state_machine::MemberChange;
use store::state_machine::voters::{RoleChange, Voters};
use store::wire::command::Command;

use crate::member::at;
use crate::time::{MILLI, SECOND};
use crate::world::{SimEvent, World};

impl World {
    /// Returns the leader with the highest term, and its raft configuration.
    pub(crate) fn current_leader(&self) -> Option<(u64, Voters)> {
        let running = self.hosts.iter().filter_map(|(id, host)| Some((*id, host.running.as_ref()?)));
        let leaders = running.filter(|(_, running)| running.replica.leadership().is_leader);
        let latest = leaders.max_by_key(|(_, running)| running.replica.leadership().term);
        latest.map(|(id, running)| (id, running.replica.voters()))
    }

    /// Requests a random membership change. After the fault phase, only completes a joint change that is in
    /// progress.
    pub(crate) fn change_members(&mut self) {
        let pause = self.rng.between(100 * MILLI, 1500 * MILLI);
        self.after(pause, SimEvent::Members);
        if self.faults_ended {
            self.end_watches_on_former_members();
        }
        if self.plan.by_list {
            return self.change_list();
        }
        let Some((leader, voters)) = self.current_leader() else { return };
        let must_leave_joint = voters.is_joint() && !voters.auto_leave;
        let change = if must_leave_joint {
            Some(ConfigChange::LeaveJoint)
        } else {
            self.random_change(leader, &voters)
        };
        let Some(change) = change.filter(|_| must_leave_joint || !self.faults_ended) else { return };
        let Some(running) = self.hosts.get_mut(&leader).and_then(|host| host.running.as_mut()) else {
            return;
        };
        let result = running.replica.change_members(&change);
        self.report.hit(match result {
            Ok(()) => "members: change proposed",
            Err(ChangeRefused::Pending) => "members: refused, another is pending",
            Err(ChangeRefused::NotLeader | ChangeRefused::Invalid(_)) => "members: refused",
        });
        self.add_trace(|| format!("{leader:x} is asked for {change:x?}: {result:?}"));
        self.wake(leader, self.now);
    }

    /// Proposes a random change of the member list on a random member. The leader then reconciles raft's
    /// configuration with the list.
    fn change_list(&mut self) {
        let hosts = self.hosts.iter().filter(|(_, host)| host.running.is_some());
        let up: Vec<u64> = hosts.map(|(id, _)| *id).collect();
        if self.faults_ended || up.is_empty() {
            return;
        }
        let proposer = self.rng.pick(&up);
        let all = self.ids();
        let Some(machine) = self.hosts[&proposer].running.as_ref().map(|running| &running.state.machine)
        else {
            return;
        };
        let listed = machine.membership.ids();
        let outside: Vec<u64> =
            all.into_iter().filter(|id| !listed.contains(id) && !machine.is_removed(*id)).collect();
        if listed.is_empty() {
            return;
        }
        let id = self.rng.pick(&listed);
        let peer_urls = |id: u64| vec![format!("http://{id:x}:2380")];
        let change = match self.rng.below(6) {
            0..3 if !outside.is_empty() => {
                let id = self.rng.pick(&outside);
                let stays_learner = self.rng.per_mille(300);
                MemberChange::Add { id, peer_urls: peer_urls(id), stays_learner }
            }
            // The list itself refuses to remove the last voter.
            0..4 => MemberChange::Remove { id },
            4 => MemberChange::Update { id, peer_urls: peer_urls(id) },
            _ => MemberChange::Promote { id },
        };
        self.add_trace(|| format!("{proposer:x} is asked for {change:x?}"));
        self.report.hit(match change {
            MemberChange::Add { .. } => "members: asked to add one",
            MemberChange::Remove { .. } => "members: asked to remove one",
            MemberChange::Update { .. } => "members: asked to move one",
            MemberChange::Promote { .. } => "members: asked to promote one",
            MemberChange::Keep { .. } => "members: asked to keep one",
        });
        let deadline = at(self.base, self.now + 5 * SECOND);
        if let Some(running) = self.hosts.get_mut(&proposer).and_then(|host| host.running.as_mut()) {
            running.propose(Command::Members(change), None, None, deadline);
        }
        self.wake(proposer, self.now);
    }

    /// Chooses a random configuration change that leaves at least one voter.
    fn random_change(&mut self, leader: u64, current: &Voters) -> Option<ConfigChange> {
        let outside: Vec<u64> = self.ids().into_iter().filter(|id| !current.has(*id)).collect();
        let pick = |rng: &mut crate::rng::SimRng, ids: &[u64]| (!ids.is_empty()).then(|| rng.pick(ids));
        let ids = |ids: &BTreeSet<u64>| ids.iter().copied().collect::<Vec<u64>>();
        let voters = ids(&current.voters);
        let learners = ids(&current.learners);
        let newcomer = pick(&mut self.rng, &learners).or_else(|| pick(&mut self.rng, &outside));
        let leaver = if self.rng.per_mille(300) { leader } else { self.rng.pick(&voters) };
        let has_spare_voter = voters.len() > 1;
        match self.rng.below(7) {
            0 | 1 => Some(ConfigChange::Simple(vec![RoleChange::AddLearner(pick(&mut self.rng, &outside)?)])),
            2 => Some(ConfigChange::Simple(vec![RoleChange::AddVoter(newcomer?)])),
            3 if has_spare_voter => Some(ConfigChange::Simple(vec![RoleChange::Remove(leaver)])),
            4 if has_spare_voter => Some(ConfigChange::Simple(vec![RoleChange::AddLearner(leaver)])),
            5 => Some(ConfigChange::Joint(vec![RoleChange::AddVoter(newcomer?), RoleChange::Remove(leaver)])),
            _ => Some(ConfigChange::Simple(vec![
                RoleChange::AddVoter(newcomer?),
                RoleChange::AddLearner(leaver),
            ])),
        }
    }

    /// Called after a member has applied a batch. Stops the member permanently if it was removed, as the real
    /// server does, and may crash it if it has become the only voter.
    pub(crate) fn handle_removal(&mut self, id: u64, before: &Voters) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(machine) = host.running.as_ref().map(|running| &running.state.machine) else { return };
        let voters = &machine.membership.voters;
        if voters == before {
            return;
        }
        if machine.membership.member(id).is_none() && machine.is_removed(id) {
            host.has_left = true;
            self.report.hit("members: a removed one stopped for good");
            self.stop(id, false);
        } else if voters.is_only(id) {
            self.maybe_crash_last_voter(id);
        }
    }

    /// Updates the coverage counters for a configuration change, if member `id` is the first to apply it.
    pub(crate) fn count_members(&mut self, id: u64, before: &Voters) {
        let Some(running) = self.hosts[&id].running.as_ref() else { return };
        let after = &running.state.machine.membership.voters;
        let index = running.state.machine.applied.index;
        if after == before || index <= self.members_seen {
            return;
        }
        self.members_seen = index;
        for (met, name) in [
            (after.learners.difference(&before.learners).next().is_some(), "members: learner added"),
            (after.voters.difference(&before.voters).next().is_some(), "members: voter added"),
            (before.voters.difference(&after.voters).next().is_some(), "members: voter removed"),
            (after.is_joint() && after.auto_leave, "members: joint, left by the leader"),
            (after.is_joint() && !after.auto_leave, "members: joint, left manually"),
            (before.is_joint() && !after.is_joint(), "members: joint change done"),
            (before.voters.len() == 1 && after.voters.len() > 1, "members: grown from one voter"),
            (before.voters.len() > 1 && after.voters.len() == 1, "members: shrunk to one voter"),
        ] {
            self.report.add(name, u64::from(met));
        }
        let after = after.clone();
        self.add_trace(|| format!("{id:x} is the first to apply {after:x?}"));
    }
}
