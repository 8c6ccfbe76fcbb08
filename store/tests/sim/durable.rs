//! Checks what must be on disk at the moment when somebody relies on it. To find such a mistake by its effect, a crash
//! would have to fall into the right few microseconds.
//!
//! | at the moment when | on disk for sure is |
//! |---|---|
//! | a message leaves a member | the term in it; the vote or the last entry that it says the member has |
//! | a member tells that an entry is committed, or applies it | that entry, at a majority of the voters |
//! | a leader applies the removal of the only other voter | a commit index that covers the removal |
//! | a log drops entries | the applied state that they led to, in the same member's image |
//! | an image begins to change | the entries that led to its new state, in the same member's log |

use std::collections::BTreeSet;

use raft::eraftpb::{HardState, Message, MessageType};
use store::state_machine::voters::Voters;
use store::storage::raft_log::LogStore as _;

use crate::checks::Broken;
use crate::world::World;

impl World {
    /// A message leaves its sender now.
    pub(crate) fn check_told(&mut self, message: &Message) -> Result<(), Broken> {
        let (from, kind) = (message.from, message.get_msg_type());
        let log = self.hosts[&from].log.clone();
        let wants = log.on_disk(self.now, |disk, now| {
            missing(message, &disk.hard_state(), |index| {
                index <= disk.truncated().index || same_term(disk.term(index), now.term(index))
            })
        });
        if let Some(what) = wants {
            return Err(format!(
                "member {from:x} sends {kind:?} in term {} before {what} is on its disk",
                message.term
            ));
        }
        self.check_committed(from, message.commit)
    }

    /// A round of this member is over. If it is the first to commit more, notes by whose disks: when somebody relies on those
    /// entries, other members may vote.
    pub(crate) fn note_commit(&mut self, member: u64) {
        let Some(running) = self.hosts[&member].running.as_ref() else { return };
        let index = running.replica.committed();
        if index > self.commits.back().map_or(self.committed, |(last, _)| *last) {
            self.commits.push_back((index, running.configurations()));
        }
    }

    /// A member relies on this entry being committed.
    pub(crate) fn check_committed(&mut self, member: u64, index: u64) -> Result<(), Broken> {
        if index <= self.committed {
            return Ok(());
        }
        let Some(running) = self.hosts[&member].running.as_ref() else { return Ok(()) };
        while self.commits.front().is_some_and(|(last, _)| *last < index) {
            self.commits.pop_front();
        }
        let configurations =
            self.commits.front().map_or_else(|| running.configurations(), |(_, noted)| noted.clone());
        let term = running.replica.log().term(index).ok().flatten();
        let now = self.now;
        let has = |id: &u64| {
            self.hosts[id].log.on_disk(now, |disk, _| {
                index <= disk.truncated().index
                    || term.is_none_or(|term| disk.term(index).ok().flatten() == Some(term))
            })
        };
        if !configurations.iter().any(|voters| is_quorum(voters, has)) {
            return Err(format!(
                "member {member:x} takes entry {index} for committed, which is not on the disks of a majority of {:x?}",
                configurations[1].voters
            ));
        }
        self.committed = index;
        Ok(())
    }

    /// A member has applied a batch, before which the configuration was `before`. If it is left as the only one of two voters, nobody
    /// can tell it after a crash that this is committed.
    pub(crate) fn check_last_voter(&self, member: u64, before: &Voters) -> Result<(), Broken> {
        let host = &self.hosts[&member];
        let Some(running) = host.running.as_ref() else { return Ok(()) };
        let is_left_alone =
            before.voters.len() == 2 && running.body.machine.membership.voters.is_only(member);
        if !is_left_alone || before.is_joint() || !running.replica.leadership().leads {
            return Ok(());
        }
        let (change, saved) =
            (running.body.last_change, host.log.on_disk(self.now, |disk, _| disk.hard_state().commit));
        if saved < change {
            return Err(format!(
                "member {member:x} becomes the only voter with entry {change}, and its commit index on disk is {saved}"
            ));
        }
        Ok(())
    }

    /// This member's image is about to stand at this index. A start would not accept it before a log that ends earlier.
    pub(crate) fn check_image(&self, member: u64, index: u64) -> Result<(), Broken> {
        let (last, marked) = self.hosts[&member].log.on_disk(self.now, |disk, _| {
            (disk.last_index(), disk.installing().map(|position| position.index))
        });
        // Otherwise the log is about to begin anew there, after a snapshot.
        if last < index && marked != Some(index) {
            return Err(format!(
                "member {member:x} writes its image up to entry {index}, and its log is on disk up to entry {last}"
            ));
        }
        Ok(())
    }

    /// A round of this member is over, in which its log may have dropped entries.
    pub(crate) fn check_dropped(&self, member: u64) -> Result<(), Broken> {
        let host = &self.hosts[&member];
        for (index, begun) in host.log.take_dropped() {
            let safe = host.image.safe_index(begun);
            if safe < index {
                return Err(format!(
                    "member {member:x} drops its log up to entry {index}, and its image is on disk up to entry {safe}"
                ));
            }
        }
        Ok(())
    }
}

/// What a message says that its sender has, and the sender's disk has not.
fn missing(message: &Message, disk: &HardState, has: impl Fn(u64) -> bool) -> Option<String> {
    let kind = message.get_msg_type();
    // These speak of a term that nobody is in yet.
    let asks_first = matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse);
    if !asks_first && message.term > disk.term {
        return Some("that term".to_owned());
    }
    // With a later term on its disk the sender never votes in this one again, and whoever leads that later term was elected
    // without what this message confirms.
    if disk.term > message.term {
        return None;
    }
    match kind {
        MessageType::MsgRequestVote => (disk.vote != message.from).then(|| "its vote for itself".to_owned()),
        MessageType::MsgRequestVoteResponse if !message.reject => {
            (disk.vote != message.to).then(|| "its vote".to_owned())
        }
        MessageType::MsgAppendResponse if !message.reject => {
            (!has(message.index)).then(|| format!("entry {}", message.index))
        }
        _ => None,
    }
}

/// Whether a disk has the entry that a log shows, if that still shows one.
fn same_term<E>(disk: Result<Option<u64>, E>, log: Result<Option<u64>, E>) -> bool {
    let (disk, log) = (disk.ok().flatten(), log.ok().flatten());
    disk.is_some() && (log.is_none() || disk == log)
}

fn is_quorum(voters: &Voters, has: impl Fn(&u64) -> bool) -> bool {
    let majority =
        |ids: &BTreeSet<u64>| ids.is_empty() || ids.iter().filter(|id| has(id)).count() * 2 > ids.len();
    !voters.voters.is_empty() && majority(&voters.voters) && majority(&voters.outgoing)
}
