//! Planted bugs. Each is in the simulator's own code, and a test shows that the checkers find it.

use store::keyspace::v2::Tree;
use store::state_machine::Machine;

use crate::checks::Broken;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// The log says that it is synced before it is.
    AckBeforeSync,
    /// Entries are applied as soon as they are in the log.
    ApplyBeforeCommit,
    /// A member that believes to lead answers quorum reads without asking.
    StaleRead,
    /// Expiry times are not read back at a start.
    TtlLostOnRestart,
    /// Messages leave before what they speak of is written and synced.
    SendBeforeSync,
    /// Only a lone voter does so, with the write that makes it the leader of a new term.
    LeadBeforeSync,
    /// The log never syncs for a commit index alone, not even when that removes one of two voters.
    CommitNotSaved,
    /// The log drops entries whose outcome is not on disk yet.
    DropBeforeSync,
    /// The image is written before the log has what it holds.
    ImageBeforeLog,
    /// The log begins anew after a snapshot that the image does not have yet.
    LogBeforeImage,
    /// A time to live counts from the clock of the member that took the request.
    TtlByOwnClock,
}

impl Mutant {
    pub(crate) const ALL: [Mutant; 11] = [
        Mutant::AckBeforeSync,
        Mutant::ApplyBeforeCommit,
        Mutant::StaleRead,
        Mutant::TtlLostOnRestart,
        Mutant::SendBeforeSync,
        Mutant::LeadBeforeSync,
        Mutant::CommitNotSaved,
        Mutant::DropBeforeSync,
        Mutant::ImageBeforeLog,
        Mutant::LogBeforeImage,
        Mutant::TtlByOwnClock,
    ];
}

/// What [`Mutant::TtlLostOnRestart`] starts with.
pub(crate) fn without_expiries(mut machine: Machine) -> Result<Machine, Broken> {
    let mut nodes = machine.tree.stored_nodes();
    for (_, node) in &mut nodes {
        node.expires_ns = None;
    }
    let events = machine.tree.history().iter().map(|event| (**event).clone());
    let tree = Tree::from_stored(machine.tree.index(), nodes, events);
    machine.tree = tree.map_err(|error| error.to_string())?;
    Ok(machine)
}
