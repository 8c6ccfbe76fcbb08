//! Chooses, among the logs of a cluster's stopped members, one that has every acknowledged write.
//!
//! The rule is that of an election (Raft, section 5.4.1). A write is acknowledged once a majority has logged
//! it, so every majority has a member with that write. The log of a majority whose last entry has the highest
//! term, and then the highest index, therefore has all of them. Neither the length of a log, its commit index
//! nor the revision of its keys can tell that.

use std::collections::{BTreeMap, BTreeSet};

/// The position of an entry in a Raft log. The log with the greater last entry is the newer one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    pub term: u64,
    pub index: u64,
}

/// The facts about a member's log that are needed to compare it with others.
#[derive(Debug, Clone)]
pub struct LogSummary {
    pub cluster: u64,
    pub member: u64,
    pub last: EntryId,
    /// The highest index that the member knew to be committed. Later entries may be committed too.
    pub committed: u64,
    /// The checksum of each entry after the member's snapshot, by index.
    pub(super) checksums: BTreeMap<u64, u32>,
    /// The voting members at `committed`, and after each later membership change. Any of these sets may have
    /// been in effect when the member stopped.
    pub(super) voter_sets: Vec<BTreeSet<u64>>,
}

impl LogSummary {
    /// Returns the number of members that may have had a vote when this one stopped.
    pub fn voter_count(&self) -> usize {
        self.voter_sets.iter().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Returns whether this log lacks or contradicts an entry that `other` knew to be committed.
    fn contradicts(&self, other: &LogSummary) -> bool {
        let differs =
            |(index, theirs): (&u64, &u32)| self.checksums.get(index).is_some_and(|own| own != theirs);
        other.committed > self.last.index || other.checksums.range(..=other.committed).any(differs)
    }
}

/// Why no log is certain to have every acknowledged write.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unproven {
    #[error("specify the data directories of the stopped members")]
    NoLogs,
    #[error("the directory of member {0:x} does not list the members of its cluster, so none can be chosen")]
    NoVoters(u64),
    #[error(
        "the directories belong to different clusters, {0:x} and {1:x}. Pass only those of one cluster's \
         members"
    )]
    OtherCluster(u64, u64),
    #[error(
        "the logs of the members {0:x} and {1:x} contradict each other: one of them is damaged, or belongs \
         to an earlier cluster with the same settings. Leave out the member that was not part of the running \
         cluster"
    )]
    Contradiction(u64, u64),
    #[error(
        "these are the directories of only {found} of the {} voting members, so the others may have \
         acknowledged writes that these lack. Add those of the stopped members {}",
        .found + .missing.len(),
        .missing.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
    )]
    NoMajority { found: usize, missing: Vec<u64> },
}

/// Returns the position in `logs` of the first log that is certain to have every acknowledged write. Each log
/// must have been read after its member has stopped for good.
///
/// # Errors
/// Returns [`Unproven`].
pub fn choose(logs: &[LogSummary]) -> Result<usize, Unproven> {
    let newest = logs.iter().enumerate().rev().max_by_key(|(_, log)| log.last);
    let (position, newest) = newest.ok_or(Unproven::NoLogs)?;

    for log in logs {
        if log.cluster != newest.cluster {
            return Err(Unproven::OtherCluster(newest.cluster, log.cluster));
        }
        // A cluster that is created again with the same settings gets the same IDs.
        if newest.contradicts(log) {
            return Err(Unproven::Contradiction(newest.member, log.member));
        }
    }

    // The members change one at a time, so a majority of one set overlaps every majority of the next and of
    // the previous set. That covers a change which this log lacks, or which the leader had not applied yet.
    let present: BTreeSet<u64> = logs.iter().map(|log| log.member).collect();
    for voters in &newest.voter_sets {
        if voters.is_empty() {
            return Err(Unproven::NoVoters(newest.member));
        }
        let missing: Vec<u64> = voters.difference(&present).copied().collect();
        let found = voters.len() - missing.len();
        if found <= missing.len() {
            return Err(Unproven::NoMajority { found, missing });
        }
    }
    Ok(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the log of one of the members 1 to 3, with an entry for each of `terms`.
    fn log(member: u64, terms: &[u32], committed: u64) -> LogSummary {
        let term = terms.last().copied().unwrap_or_default().into();
        LogSummary {
            cluster: 7,
            member,
            last: EntryId { term, index: terms.len() as u64 },
            committed,
            checksums: (1..).zip(terms.iter().copied()).collect(),
            voter_sets: vec![BTreeSet::from([1, 2, 3])],
        }
    }

    #[test]
    fn every_majority_yields_the_acknowledged_write() {
        // Member 1 was cut off as the leader of term 1. Member 2 has acknowledged entry 3 as the leader of
        // term 2, and member 3 does not know yet that it is committed.
        let logs = [log(1, &[1, 1, 1, 1, 1], 1), log(2, &[1, 2, 2], 3), log(3, &[1, 2, 2], 1)];
        for members in [&[0, 1][..], &[0, 2], &[2, 0], &[1, 2], &[0, 1, 2]] {
            let given: Vec<_> = members.iter().map(|member| logs[*member].clone()).collect();
            let chosen = choose(&given).map(|position| given[position].last);
            assert_eq!(chosen, Ok(EntryId { term: 2, index: 3 }), "{members:?}");
        }
    }

    #[test]
    fn only_distinct_voters_count_towards_the_majority() {
        let refusal = Err(Unproven::NoMajority { found: 1, missing: vec![2, 3] });
        assert_eq!(choose(&[log(1, &[1], 1)]), refusal);
        assert_eq!(choose(&[log(1, &[1], 1), log(1, &[1], 1)]), refusal);
        assert_eq!(choose(&[log(1, &[1], 1), log(4, &[1], 1)]), refusal);
        assert_eq!(choose(&[]), Err(Unproven::NoLogs));
    }

    #[test]
    fn pending_membership_change_needs_both_majorities() {
        let mut growing = log(1, &[1, 1], 1);
        growing.voter_sets.push(BTreeSet::from([1, 2, 3, 4]));
        let mut logs = vec![growing, log(2, &[1], 1)];
        assert_eq!(choose(&logs), Err(Unproven::NoMajority { found: 2, missing: vec![3, 4] }));
        logs.push(log(3, &[1], 1));
        assert_eq!(choose(&logs), Ok(0));
    }

    #[test]
    fn logs_of_different_clusters_are_refused() {
        let other = LogSummary { cluster: 8, ..log(2, &[1], 1) };
        assert_eq!(choose(&[log(1, &[1, 1], 2), other]), Err(Unproven::OtherCluster(7, 8)));
        // Member 1 belongs to an earlier cluster with the same IDs.
        for current in [log(2, &[1, 2], 2), log(2, &[1, 9, 2], 3)] {
            assert_eq!(choose(&[log(1, &[1, 9], 2), current]), Err(Unproven::Contradiction(1, 2)));
        }
    }
}
