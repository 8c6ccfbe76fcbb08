//! Defines membership changes, and converts them to and from the types of the raft crate (Raft thesis,
//! chapter 4).
//!
//! One voter at a time can be added or removed in a single step. Several at once go through a joint
//! configuration, in which the old and the new voters must both agree. A second entry ends it, proposed
//! either by the leader itself or by the caller that requested the change.

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use raft::{Changer, ProgressTracker};

use crate::state_machine::voters::{RoleChange, Voters};

/// A change of the raft configuration that the leader can propose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigChange {
    /// Apply these steps. Multiple steps go through a joint configuration, which the leader leaves
    /// automatically.
    Simple(Vec<RoleChange>),
    /// Enter a joint configuration with these steps. It lasts until [`ConfigChange::LeaveJoint`].
    Joint(Vec<RoleChange>),
    /// Leave the joint configuration.
    LeaveJoint,
}

/// Why a membership change was not proposed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefused {
    /// Only the leader can propose membership changes.
    #[error("this member is not the leader")]
    NotLeader,
    /// Another change, or an entry from an earlier term, has not been applied yet.
    #[error("another membership change may be under way; try again when it is applied")]
    Pending,
    /// Raft's rules forbid the change.
    #[error("{0}")]
    Invalid(String),
}

impl ConfigChange {
    pub(super) fn to_raft(&self) -> ConfChangeV2 {
        let (steps, transition) = match self {
            ConfigChange::Simple(steps) => (steps.as_slice(), ConfChangeTransition::Auto),
            ConfigChange::Joint(steps) => (steps.as_slice(), ConfChangeTransition::Explicit),
            ConfigChange::LeaveJoint => (&[][..], ConfChangeTransition::Auto),
        };
        let single = |step: &RoleChange| {
            let (kind, id) = match *step {
                RoleChange::AddVoter(id) => (ConfChangeType::AddNode, id),
                RoleChange::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
                RoleChange::Remove(id) => (ConfChangeType::RemoveNode, id),
            };
            let mut single = ConfChangeSingle { node_id: id, ..ConfChangeSingle::default() };
            single.set_change_type(kind);
            single
        };
        let mut change = ConfChangeV2::default();
        change.set_transition(transition);
        change.set_changes(steps.iter().map(single).collect::<Vec<_>>().into());
        change
    }
}

/// Checks whether raft would accept the change in the current configuration.
pub(super) fn check(tracker: &ProgressTracker, change: &ConfChangeV2) -> Result<(), ChangeRefused> {
    let mut changer = Changer::new(tracker);
    let outcome = if change.leave_joint() {
        changer.leave_joint()
    } else if let Some(auto_leave) = change.enter_joint() {
        changer.enter_joint(auto_leave, &change.changes)
    } else {
        changer.simple(&change.changes)
    };
    outcome.map(|_| ()).map_err(|error| ChangeRefused::Invalid(error.to_string()))
}

/// Decodes the membership change of an entry; `None` if it is invalid.
pub(super) fn decode(data: &[u8]) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::default();
    change.merge_from_bytes(data).ok()?;
    Some(change)
}

/// Whether the membership change of an entry removes member `id` in a single step.
pub(super) fn removes(data: &[u8], id: u64) -> bool {
    let is_removal =
        |step: &ConfChangeSingle| step.get_change_type() == ConfChangeType::RemoveNode && step.node_id == id;
    decode(data).is_some_and(|change| change.enter_joint().is_none() && change.changes.iter().any(is_removal))
}

pub(super) fn to_conf_state(voters: &Voters) -> ConfState {
    let ids = |ids: &std::collections::BTreeSet<u64>| ids.iter().copied().collect();
    ConfState {
        voters: ids(&voters.voters),
        learners: ids(&voters.learners),
        voters_outgoing: ids(&voters.outgoing),
        learners_next: ids(&voters.learners_next),
        auto_leave: voters.auto_leave,
        ..ConfState::default()
    }
}

pub(super) fn from_conf_state(state: &ConfState) -> Voters {
    Voters {
        voters: state.voters.iter().copied().collect(),
        learners: state.learners.iter().copied().collect(),
        outgoing: state.voters_outgoing.iter().copied().collect(),
        learners_next: state.learners_next.iter().copied().collect(),
        auto_leave: state.auto_leave,
    }
}
