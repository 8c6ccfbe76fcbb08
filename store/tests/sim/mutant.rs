//! Defines the planted bugs (mutants). Each is implemented in the simulator's own code, and a test shows that
//! the checkers find it.

use raft::eraftpb::{Message, MessageType};
use store::keyspace::v2::Tree;
use store::state_machine::Machine;
use store::wire::peer_message::PeerMessage;

use crate::checks::Violation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// The log reports a sync before it has completed.
    AckBeforeSync,
    /// Entries are applied as soon as they are in the log.
    ApplyBeforeCommit,
    /// A member that believes that it is the leader serves quorum reads without confirming its leadership.
    StaleRead,
    /// Expiry times are not restored at startup.
    TtlLostOnRestart,
    /// Messages are sent before the state that they refer to is written and synced.
    SendBeforeSync,
    /// A sole voter sends messages before it has synced the write that makes it the leader of a new term.
    LeadBeforeSync,
    /// The log never syncs for a commit index alone, not even when that removes one of two voters.
    CommitNotSaved,
    /// The log drops entries whose outcome is not on disk yet.
    DropBeforeSync,
    /// The checkpoint is written before its entries are durable in the log.
    CheckpointBeforeLog,
    /// The log is reset to a snapshot before the checkpoint contains that snapshot.
    LogBeforeCheckpoint,
    /// A time to live counts from the clock of the member that took the request.
    TtlByOwnClock,
    /// The leader does not recognize the copies of a proposal.
    CopiesAppended,
    /// A member that no longer leads passes a proposal on to the next leader, although its sender repeats it.
    ProposalOutlivesTerm,
    /// A member proposes a queued write although its client has given up.
    CancellationIgnored,
    /// A new leader restarts the TTLs of leases while its predecessor may still renew them. Random faults
    /// rarely show this, so it has [a scenario](crate::leases) instead of a place in [`Mutant::ALL`].
    LeasesRestartAtOnce,
}

impl Mutant {
    pub(crate) const ALL: [Mutant; 14] = [
        Mutant::AckBeforeSync,
        Mutant::ApplyBeforeCommit,
        Mutant::StaleRead,
        Mutant::TtlLostOnRestart,
        Mutant::SendBeforeSync,
        Mutant::LeadBeforeSync,
        Mutant::CommitNotSaved,
        Mutant::DropBeforeSync,
        Mutant::CheckpointBeforeLog,
        Mutant::LogBeforeCheckpoint,
        Mutant::TtlByOwnClock,
        Mutant::CopiesAppended,
        Mutant::ProposalOutlivesTerm,
        Mutant::CancellationIgnored,
    ];

    /// Implements the bugs that apply a write twice, by altering a message before its recipient gets it.
    pub(crate) fn alter(self, message: &mut PeerMessage, is_for_leader: bool) {
        let ignores_header =
            self == if is_for_leader { Mutant::CopiesAppended } else { Mutant::ProposalOutlivesTerm };
        if ignores_header && message.is_proposal() {
            *message = PeerMessage::Raft(Message {
                msg_type: MessageType::MsgPropose,
                from: message.sender(),
                to: message.recipient(),
                entries: message.entries().to_vec().into(),
                ..Message::default()
            });
        }
    }
}

/// Removes the expiry times of all v2 keys, to implement [`Mutant::TtlLostOnRestart`].
pub(crate) fn without_expiries(mut machine: Machine) -> Result<Machine, Violation> {
    let mut nodes = machine.tree.stored_nodes();
    for (_, node) in &mut nodes {
        node.expires_ns = None;
    }
    let events = machine.tree.history().iter().map(|event| (**event).clone());
    let tree = Tree::from_stored(machine.tree.index(), nodes, events);
    machine.tree = tree.map_err(|error| error.to_string())?;
    Ok(machine)
}
