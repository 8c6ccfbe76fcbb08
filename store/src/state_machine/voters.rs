//! The Raft configuration (voters and learners), as part of the replicated state.
//!
//! A membership change takes effect on a member when it applies the entry. The configuration is therefore
//! part of the applied state, of checkpoints and of snapshots, and a restarted member continues with the
//! configuration in its state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A raft configuration (Raft thesis, chapter 4). In a joint configuration, the old and the new voters must
/// both agree.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Voters {
    /// The members that vote.
    pub voters: BTreeSet<u64>,
    /// The members that receive the log but do not vote.
    pub learners: BTreeSet<u64>,
    /// In a joint configuration, the voters of the previous one, which still vote.
    pub outgoing: BTreeSet<u64>,
    /// The members of `outgoing` that become learners afterwards.
    pub learners_next: BTreeSet<u64>,
    /// Whether the leader leaves the joint configuration by itself.
    pub auto_leave: bool,
}

/// The change of one member's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleChange {
    /// The member becomes a voter.
    AddVoter(u64),
    /// The member becomes a learner: it receives the log but does not vote.
    AddLearner(u64),
    /// The member is removed.
    Remove(u64),
}

impl From<Vec<u64>> for Voters {
    fn from(voters: Vec<u64>) -> Voters {
        Voters { voters: voters.into_iter().collect(), ..Voters::default() }
    }
}

impl Voters {
    /// Whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether this member is the only voter.
    pub fn is_only(&self, id: u64) -> bool {
        self.voters.len() == 1 && self.voters.contains(&id) && !self.is_joint()
    }

    /// Whether this member receives the log, as a voter or a learner.
    pub fn has(&self, id: u64) -> bool {
        [&self.voters, &self.learners, &self.outgoing].iter().any(|ids| ids.contains(&id))
    }

    /// Whether the configuration is valid: it has a voter, no member has two conflicting roles, and no id is
    /// 0, which raft uses for "no member".
    pub fn is_valid(&self) -> bool {
        let are_disjoint = |a: &BTreeSet<u64>, b: &BTreeSet<u64>| a.is_disjoint(b);
        !self.voters.is_empty()
            && are_disjoint(&self.learners, &self.voters)
            && are_disjoint(&self.learners, &self.outgoing)
            && are_disjoint(&self.learners, &self.learners_next)
            && are_disjoint(&self.learners_next, &self.voters)
            && self.learners_next.is_subset(&self.outgoing)
            && (self.is_joint() || !self.auto_leave)
            && !self.has(0)
    }

    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard can encode any set of ids")
    }

    /// Decodes a configuration. Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Voters> {
        postcard::from_bytes(bytes).ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn invalid_configurations_are_detected() {
        let plain = Voters::from(vec![1, 2, 3]);
        let joint = Voters {
            outgoing: [3, 4].into(),
            learners_next: [4].into(),
            learners: [5].into(),
            auto_leave: true,
            ..plain.clone()
        };
        assert!(plain.is_valid() && joint.is_valid() && joint.is_joint() && joint.has(4));
        assert_eq!(Voters::decode(&joint.encode()).unwrap(), joint);
        for wrong in [
            Voters::default(),
            Voters { auto_leave: true, ..plain.clone() },
            Voters { learners: [3].into(), ..plain.clone() },
            Voters { learners: [4].into(), ..joint.clone() },
            Voters { learners_next: [5].into(), ..joint.clone() },
            Voters { learners_next: [3].into(), ..joint.clone() },
            Voters { voters: [0, 1].into(), ..plain.clone() },
            Voters { learners: [0].into(), ..plain },
            Voters { outgoing: [0, 4].into(), ..joint },
        ] {
            assert!(!wrong.is_valid(), "{wrong:?}");
        }
    }
}
