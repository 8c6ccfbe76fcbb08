//! The replicated state machine. Every member applies the same committed entries with [`Machine::apply`].
//!
//! The state consists of the v2 and v3 keyspaces, the membership, the alarms and the applied Raft index.
//! [`Machine::digest`] hashes everything except the v3 keyspace, and [`Machine::full_digest`] includes it.
//!
//! An operation that fails gives the same error on all members: the error is part of the replicated result.
//! An entry that cannot be decoded is a local fault, and the member must stop.
//!
//! [`membership`] lists the members, and [`voters`] is Raft's configuration. [`revocations`] keeps the
//! revoked certificates, and [`mirror`] decides how the overlay's keys are copied between the two keyspaces.

mod alarm;
mod check;
mod growth;
mod member_changes;
pub mod membership;
pub mod mirror;
mod quick;
pub mod revocations;
pub mod voters;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::alarm::{
    Alarms, MAX_TEXT_BYTES, MEMORY_FULL, OVER_QUOTA, RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER,
    is_raised_by_client,
};
pub use self::check::{Comparison, ConsistencyChecks, Mismatch};
pub use self::growth::{Growth, max_growth};
pub use self::member_changes::MemberRefusal;
use crate::keyspace::v2::hash::Hasher;
use crate::keyspace::v2::{Digest, Event, OpOutcome, Tree, TreeError, TreeOp, users};
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::{self, Keyspace};
use crate::state_machine::membership::Membership;
use crate::state_machine::voters::Voters;
pub use crate::wire::command::{AlarmKind, MemberChange, StateMark};
use crate::wire::command::{Command, CommandWithId, DecodeError, RequestId};

/// A position in the raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Position {
    /// Index of the last applied entry.
    pub index: u64,
    pub term: u64,
}

/// The replicated state of a member.
#[derive(Debug)]
pub struct Machine {
    pub tree: Tree,
    pub keyspace: Keyspace,
    /// The index of the last entry applied to the v3 keyspace. The keyspace is stored separately, so after a
    /// start it may be ahead of `applied`; it then skips the entries that it already has.
    pub keyspace_index: u64,
    /// The members and the raft configuration.
    pub membership: Membership,
    pub alarms: Alarms,
    /// The position of the last applied entry.
    pub applied: Position,
    /// This member's local state for consistency checks. It is not replicated, and is not part of any
    /// snapshot, checkpoint or digest.
    pub checks: ConsistencyChecks,
}

/// The result of applying an entry.
#[derive(Debug)]
pub struct Applied {
    /// The request that proposed the entry. Its member is 0 if no client waits.
    pub id: RequestId,
    /// The command's API and name: see [`Command::name`]. It is `None` for a change of raft's configuration.
    pub name: Option<(&'static str, &'static str)>,
    /// The effect of the command, or the rule that it violated.
    pub result: Result<CommandEffect, TreeError>,
}

/// The response for the client that proposed an entry.
#[derive(Debug)]
pub enum CommandResponse {
    /// The response to a v2 operation, with its event if there is one. Commands without a variant of their
    /// own use it too.
    V2(Result<Option<Arc<Event>>, TreeError>),
    /// The response to a v3 request.
    V3(Result<v3::request::V3Response, v3::V3Refusal>),
    /// The response to a membership change.
    Members(Result<(), MemberRefusal>),
}

impl Applied {
    /// Whether the command has succeeded.
    pub fn is_success(&self) -> bool {
        !matches!(&self.result, Err(_) | Ok(CommandEffect::V3(v3::V3Outcome { result: Err(_), .. })))
    }

    /// The response for the waiting client.
    pub fn into_response(self) -> CommandResponse {
        match self.result {
            Ok(CommandEffect::V3(outcome)) => CommandResponse::V3(outcome.result),
            Ok(CommandEffect::Members { result, .. }) => CommandResponse::Members(result),
            Ok(effect) => {
                CommandResponse::V2(Ok(effect.outcomes().first().map(|outcome| Arc::clone(&outcome.event))))
            }
            Err(error) => CommandResponse::V2(Err(error)),
        }
    }
}

/// Why an entry cannot be applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The v3 keyspace on disk cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
}

/// The effect of a successful command.
#[derive(Debug)]
pub enum CommandEffect {
    /// An operation on the v2 keyspace.
    V2(OpOutcome),
    /// A request to the v3 keyspace, which may have been refused.
    V3(v3::V3Outcome),
    /// Nodes that have expired.
    Expired(Vec<OpOutcome>),
    /// A change of the published members or of the cluster version.
    Cluster(OpOutcome),
    /// A consistency check.
    Checked(Comparison),
    /// A change of the list of members, or of raft's configuration.
    Members {
        /// The changes to the v2 tree.
        outcomes: Vec<OpOutcome>,
        /// Whether the change was accepted.
        result: Result<(), MemberRefusal>,
    },
    /// An alarm was raised or cleared.
    Alarm {
        member: u64,
        /// The kind of alarm.
        kind: AlarmKind,
        /// Whether it was raised rather than cleared.
        raised: bool,
    },
    /// The command changed nothing: it names a member that is not (or no longer) in the cluster, or sets what
    /// is set already.
    Ignored,
}

impl CommandEffect {
    /// Whether the command has changed the users or roles of the v2 API.
    pub fn changes_v2_users(&self) -> bool {
        matches!(self, CommandEffect::V2(outcome) if outcome.event.node.path.starts_with(users::PREFIX))
    }

    /// The changes of the v2 keyspace, in order.
    pub fn outcomes(&self) -> &[OpOutcome] {
        match self {
            CommandEffect::V2(outcome) | CommandEffect::Cluster(outcome) => std::slice::from_ref(outcome),
            CommandEffect::Expired(outcomes) | CommandEffect::Members { outcomes, .. } => outcomes,
            CommandEffect::V3(_)
            | CommandEffect::Checked(_)
            | CommandEffect::Alarm { .. }
            | CommandEffect::Ignored => &[],
        }
    }
}

impl Machine {
    /// Creates the initial state of a new cluster. The tree has one event for each initial member, as in
    /// etcd, where these are the first entries of the log. Every member starts from the same position.
    pub fn bootstrap(membership: Membership) -> Machine {
        let mut tree = Tree::new();
        for member in membership.members() {
            let op = TreeOp::Create {
                path: format!("/0/members/{:x}/raftAttributes", member.id),
                dir: false,
                value: member.raft_attributes(false),
                expires_ns: None,
                in_order: false,
            };
            tree.apply(&op).expect("a new tree has no member keys yet");
        }

        // The names are known from --initial-cluster, but are shown only once a member has started and
        // published itself.
        let mut membership = membership;
        for id in membership.ids() {
            membership.publish(id, String::new(), Vec::new());
        }

        let applied = Position { index: tree.index(), term: 1 };
        Machine::new(tree, membership, Alarms::default(), applied)
    }

    /// Assembles a state from its parts.
    pub fn new(tree: Tree, membership: Membership, alarms: Alarms, applied: Position) -> Machine {
        let keyspace = Keyspace::default();
        let keyspace_index = applied.index;
        Machine {
            tree,
            keyspace,
            keyspace_index,
            membership,
            alarms,
            applied,
            checks: ConsistencyChecks::default(),
        }
    }

    /// Like [`Machine::digest`], but includes the v3 keyspace. The two are equal while the v3 keyspace is
    /// unused, so that members whose release predates the v3 API can take part in consistency checks.
    pub fn full_digest(&self) -> Digest {
        let digest = self.digest();
        if self.keyspace.is_untouched() {
            return digest;
        }

        let mut hasher = Hasher::default();
        hasher.write(&digest.bytes());
        hasher.write(&self.keyspace.digest().bytes());
        hasher.finish()
    }

    /// Returns a hash of the state without the v3 keyspace. It is equal on all members at the same `applied`
    /// position, and costs about as much as applying an entry, regardless of the size of the state.
    ///
    /// Only the first and last index of the event history are hashed, because the events follow from the
    /// operations.
    pub fn digest(&self) -> Digest {
        let history = self.tree.history();
        let last = history.iter().next_back().map(|event| event.index());

        let mut hasher = Hasher::default();
        let parts = (self.tree.digest(), self.tree.index(), history.first_index(), last);
        for part in [encode(&parts), encode(&self.membership), encode(&self.alarms), encode(&self.applied)] {
            hasher.write_u64(part.len() as u64);
            hasher.write(&part);
        }
        hasher.finish()
    }

    /// Applies the entry at `position`. An empty entry, which every new leader adds, only moves the position.
    ///
    /// # Errors
    /// Returns [`ApplyError`] if the entry cannot be applied; the member must stop.
    pub fn apply(&mut self, position: Position, data: &[u8]) -> Result<Option<Applied>, ApplyError> {
        let decoded = if data.is_empty() { None } else { Some(CommandWithId::decode(data)?) };
        self.applied = position;
        if !matches!(decoded, Some(CommandWithId { command: Command::Check(_), .. })) {
            self.checks.record_change();
        }

        let Some(CommandWithId { id, command }) = decoded else { return Ok(None) };
        let name = command.name();
        let result = match command {
            Command::V3(request) if position.index > self.keyspace_index => {
                let outcome = self.keyspace.apply(*request)?;
                self.keyspace_index = position.index;
                Ok(CommandEffect::V3(outcome))
            }
            // The v3 keyspace is ahead of the rest: it has this request already, and the digest cannot be
            // compared yet.
            Command::V3(_) | Command::Check(_) if position.index <= self.keyspace_index => {
                Ok(CommandEffect::Ignored)
            }
            command => self.apply_command(command),
        };
        Ok(Some(Applied { id, name: Some(name), result }))
    }

    /// Replaces the v3 keyspace with a stored one, to which the entries up to `index` have been applied.
    pub fn set_keyspace(&mut self, keyspace: Keyspace, index: u64) {
        self.keyspace = keyspace;
        self.keyspace_index = index;
    }

    /// Applies an entry to the v3 keyspace only, whose stored copy is behind the rest of the state.
    ///
    /// # Errors
    /// Returns [`ApplyError`] if the entry cannot be applied; the member must stop.
    pub fn catch_up(&mut self, index: u64, data: &[u8]) -> Result<(), ApplyError> {
        if index <= self.keyspace_index {
            return Ok(());
        }

        if CommandWithId::is_v3(data)
            && let Command::V3(request) = CommandWithId::decode(data)?.command
        {
            self.keyspace.apply(*request)?;
        }
        self.keyspace_index = index;
        Ok(())
    }

    /// Applies the change of raft's configuration at `position`. `voters` is the resulting configuration, or
    /// `None` if the change had no effect.
    pub fn reconfigure(&mut self, position: Position, voters: Option<Voters>) -> Applied {
        self.applied = position;
        self.checks.record_change();

        let effect = match voters {
            None => CommandEffect::Ignored,
            Some(voters) => {
                self.membership.voters = voters;
                let outcomes = self.drop_removed_members();
                CommandEffect::Members { outcomes, result: Ok(()) }
            }
        };
        Applied { id: RequestId { member: 0, number: 0 }, name: None, result: Ok(effect) }
    }

    fn apply_command(&mut self, command: Command) -> Result<CommandEffect, TreeError> {
        match command {
            Command::V2(op) => self.tree.apply(&op).map(CommandEffect::V2),
            Command::Sync { now_ns } => Ok(CommandEffect::Expired(self.tree.expire(now_ns, usize::MAX))),
            Command::Expire { now_ns, most } => {
                let most = usize::try_from(most).unwrap_or(usize::MAX);
                Ok(CommandEffect::Expired(self.tree.expire(now_ns, most)))
            }
            Command::Publish { member, name, client_urls } => {
                let Some(member) = self.membership.publish(member, name, client_urls) else {
                    return Ok(CommandEffect::Ignored);
                };
                let path = format!("/0/members/{:x}/attributes", member.id);
                let value = member.attributes();
                self.tree.apply(&set(path, value)).map(CommandEffect::Cluster)
            }
            Command::Check(leader) => {
                let own_mark = StateMark { index: self.applied.index, digest: self.full_digest() };
                let comparison = self.checks.check(leader, own_mark);
                Ok(CommandEffect::Checked(comparison))
            }
            Command::Alarm { member, kind, raise: raised, text } => {
                // Ignore the command if it was proposed twice because the first one was slow to be applied,
                // or if the member is no longer in the cluster.
                let is_change = self.alarms.get(member, kind).is_some() != raised;
                if !is_change || self.membership.member(member).is_none() {
                    return Ok(CommandEffect::Ignored);
                }

                if raised {
                    self.alarms.raise(member, kind, text);
                } else {
                    self.alarms.clear(member, kind);
                }
                Ok(CommandEffect::Alarm { member, kind, raised })
            }
            Command::Members(change) => Ok(self.change_members(change)),
            // The caller applies v3 requests itself.
            Command::V3(_) => Ok(CommandEffect::Ignored),
            // Two leaders in quick succession may both have proposed it.
            Command::SetClusterVersion(version) if version == self.membership.version => {
                Ok(CommandEffect::Ignored)
            }
            Command::SetClusterVersion(version) => {
                self.membership.version.clone_from(&version);
                self.tree.apply(&set("/0/version".to_owned(), version)).map(CommandEffect::Cluster)
            }
        }
    }
}

fn encode(part: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(part).expect("postcard can encode every part of the state")
}

fn set(path: String, value: String) -> TreeOp {
    TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false }
}

#[cfg(test)]
mod tests;
