//! Tests of membership changes, and of how the Raft configuration follows the member list.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::state_machine::Position;
use crate::state_machine::membership::Membership;
use crate::state_machine::voters::Voters;
use crate::wire::command::{Command, CommandWithId, RequestId};

/// A state machine to which a test applies membership changes.
struct ChangingCluster {
    machine: Machine,
    ids: Vec<u64>,
}

fn url(n: u64) -> Vec<String> {
    vec![format!("http://192.0.2.{n}:2380")]
}

impl ChangingCluster {
    fn with_members(members: u64) -> ChangingCluster {
        let members: Vec<Member> =
            (1..=members).map(|n| Member::bootstrap(&format!("n{n}"), &url(n), "t")).collect();
        let ids = members.iter().map(|member| member.id).collect();
        ChangingCluster { machine: Machine::bootstrap(Membership::bootstrap(members)), ids }
    }

    fn apply(&mut self, command: Command) -> CommandEffect {
        let position = Position { index: self.machine.applied.index + 1, term: 1 };
        let data = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        self.machine.apply(position, &data).unwrap().unwrap().result.unwrap()
    }

    fn change(&mut self, change: MemberChange) -> Result<(), MemberRefusal> {
        match self.apply(Command::Members(change)) {
            CommandEffect::Members { result, .. } => result,
            other => panic!("{other:?}"),
        }
    }

    fn add(&mut self, id: u64, stays_learner: bool) -> Result<(), MemberRefusal> {
        self.change(MemberChange::Add { id, peer_urls: url(id), stays_learner })
    }

    fn publish(&mut self, id: u64) {
        self.apply(Command::Publish { member: id, name: format!("n{id}"), client_urls: Vec::new() });
    }

    /// Applies the pending role changes to the Raft configuration, as the leader would, and returns them.
    fn reconcile(&mut self) -> Vec<RoleChange> {
        let steps = self.machine.pending_role_changes();
        let mut voters = self.machine.membership.voters.clone();
        for step in &steps {
            match *step {
                RoleChange::AddVoter(id) => {
                    voters.learners.remove(&id);
                    voters.voters.insert(id);
                }
                RoleChange::AddLearner(id) => {
                    voters.learners.insert(id);
                }
                RoleChange::Remove(id) => {
                    voters.voters.remove(&id);
                    voters.learners.remove(&id);
                }
            }
        }
        self.reconfigure(voters);
        steps
    }

    fn reconfigure(&mut self, voters: Voters) {
        let position = Position { index: self.machine.applied.index + 1, term: 1 };
        self.machine.reconfigure(position, Some(voters));
    }
}

#[test]
fn new_member_is_a_learner_before_it_becomes_a_voter() {
    let mut cluster = ChangingCluster::with_members(3);
    assert_eq!(cluster.machine.pending_role_changes(), []);
    cluster.add(7, false).unwrap();
    assert_eq!(cluster.machine.member_state(7), Some(MembershipState::Joining));
    assert_eq!(cluster.reconcile(), [RoleChange::AddLearner(7)]);
    assert_eq!(cluster.reconcile(), [RoleChange::AddVoter(7)]);
    assert_eq!(
        (cluster.machine.member_state(7), cluster.reconcile()),
        (Some(MembershipState::Voter), vec![])
    );
}

#[test]
fn a_learner_stays_one_until_it_is_promoted() {
    let mut cluster = ChangingCluster::with_members(1);
    cluster.add(7, true).unwrap();
    cluster.reconcile();
    assert_eq!(
        (cluster.machine.member_state(7), cluster.reconcile()),
        (Some(MembershipState::Learner), vec![])
    );
    let promote = MemberChange::Promote { id: 7 };
    assert_eq!(
        cluster.change(promote.clone()),
        Err(MemberRefusal::NotReady),
        "a learner that has never started must not be promoted"
    );
    cluster.publish(7);
    // Changing its peer URL keeps the member a learner.
    cluster.change(MemberChange::Update { id: 7, peer_urls: url(8) }).unwrap();
    assert_eq!(cluster.machine.member_state(7), Some(MembershipState::Learner));
    cluster.change(promote.clone()).unwrap();
    assert_eq!(cluster.reconcile(), [RoleChange::AddVoter(7)]);
    assert_eq!(cluster.change(promote), Err(MemberRefusal::NotLearner));
}

#[test]
fn removed_member_stays_listed_until_raft_drops_it_and_cannot_rejoin() {
    let mut cluster = ChangingCluster::with_members(3);
    let removed = cluster.ids[1];
    cluster.change(MemberChange::Remove { id: removed }).unwrap();
    assert_eq!(cluster.machine.member_state(removed), Some(MembershipState::Leaving));
    assert!(cluster.machine.membership.member(removed).is_some());
    assert_eq!(cluster.change(MemberChange::Remove { id: removed }), Err(MemberRefusal::Removed));
    assert_eq!(cluster.reconcile(), [RoleChange::Remove(removed)]);
    assert!(cluster.machine.membership.member(removed).is_none() && cluster.machine.is_removed(removed));
    let path = format!("/0/members/{removed:x}");
    assert!(cluster.machine.tree.get(&path, false).is_err());
    assert_eq!(cluster.add(removed, false), Err(MemberRefusal::IdExists));
    assert_eq!(cluster.change(MemberChange::Remove { id: removed }), Err(MemberRefusal::Removed));
    // The peer URL can be reused, and both changes survive a snapshot.
    cluster.change(MemberChange::Add { id: 7, peer_urls: url(2), stays_learner: false }).unwrap();
    let restored = Machine::from_snapshot(&cluster.machine.snapshot()).unwrap();
    assert!(restored.is_removed(removed));
    assert_eq!(restored.pending_role_changes(), [RoleChange::AddLearner(7)]);
}

#[test]
fn a_removal_can_be_withdrawn_until_raft_has_followed_it() {
    let mut cluster = ChangingCluster::with_members(3);
    let id = cluster.ids[1];
    assert_eq!(
        cluster.change(MemberChange::Keep { id }),
        Err(MemberRefusal::NotFound),
        "`Keep` must fail if no removal is pending"
    );
    cluster.change(MemberChange::Remove { id }).unwrap();
    cluster.change(MemberChange::Keep { id }).unwrap();
    assert_eq!(
        (cluster.machine.member_state(id), cluster.reconcile()),
        (Some(MembershipState::Voter), vec![])
    );
    cluster.change(MemberChange::Remove { id }).unwrap();
    cluster.reconcile();
    assert_eq!(
        cluster.change(MemberChange::Keep { id }),
        Err(MemberRefusal::NotFound),
        "`Keep` must fail once the removal is complete"
    );
}

#[test]
fn member_that_never_joined_is_removed_immediately() {
    let mut cluster = ChangingCluster::with_members(1);
    cluster.add(7, false).unwrap();
    cluster.change(MemberChange::Remove { id: 7 }).unwrap();
    assert!(cluster.machine.membership.member(7).is_none());
    assert_eq!(cluster.machine.pending_role_changes(), []);
}

/// The leader proposed adding the member before the removal was applied.
#[test]
fn member_added_to_raft_after_its_removal_is_removed_again() {
    let mut cluster = ChangingCluster::with_members(1);
    cluster.add(7, false).unwrap();
    cluster.change(MemberChange::Remove { id: 7 }).unwrap();
    let mut voters = cluster.machine.membership.voters.clone();
    voters.learners.insert(7);
    cluster.reconfigure(voters);
    assert_eq!(cluster.reconcile(), [RoleChange::Remove(7)]);
    assert_eq!(cluster.reconcile(), []);
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let mut cluster = ChangingCluster::with_members(2);
    let [first, second] = [cluster.ids[0], cluster.ids[1]];
    assert_eq!(cluster.add(first, false), Err(MemberRefusal::IdExists));
    assert_eq!(cluster.add(0, false), Err(MemberRefusal::IdExists));
    let taken = MemberChange::Add { id: 7, peer_urls: url(2), stays_learner: false };
    assert_eq!(cluster.change(taken), Err(MemberRefusal::PeerUrlExists));
    let taken = MemberChange::Update { id: first, peer_urls: url(2) };
    assert_eq!(cluster.change(taken), Err(MemberRefusal::PeerUrlExists));
    cluster.change(MemberChange::Update { id: first, peer_urls: url(1) }).unwrap();
    for change in [
        MemberChange::Remove { id: 9 },
        MemberChange::Update { id: 9, peer_urls: url(9) },
        MemberChange::Promote { id: 9 },
    ] {
        assert_eq!(cluster.change(change), Err(MemberRefusal::NotFound));
    }
    cluster.add(7, false).unwrap();
    cluster.change(MemberChange::Remove { id: first }).unwrap();
    // The new member is not a voter yet.
    assert_eq!(cluster.change(MemberChange::Remove { id: second }), Err(MemberRefusal::LastVoter));
}
