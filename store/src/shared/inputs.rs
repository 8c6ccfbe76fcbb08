//! The messages that the Raft thread receives from API handlers, other members and other threads.

use std::sync::Arc;

use raft::eraftpb::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::read_group::ReadGroup;
use crate::consensus::replica::{LeaseTtl, Proposal};
use crate::state_machine::Machine;
use crate::state_machine::membership::Member;
use crate::storage::segments::DiskArchive;
use crate::wire::peer_message::PeerMessage;

/// The capacity of the Raft thread's input queue.
pub const INPUT_QUEUE: usize = 16 * 1024;

/// A message to the raft thread. Large variants are boxed, because the queue's memory is allocated in
/// advance.
pub enum Input {
    Propose(Box<Proposal>),
    /// A group of linearizable reads, to be released once the applied state is recent enough.
    Read(Arc<ReadGroup>),
    /// A client's request for the TTL of a lease. The sender is dropped if the leader does not answer.
    LookUpLease {
        number: u64,
        lease: i64,
        sender: oneshot::Sender<LeaseTtl>,
    },
    /// A message from another member.
    Peer(Box<Delivery>),
    /// A snapshot from the leader.
    Snapshot(Box<ReceivedSnapshot>),
    /// A member cannot be reached.
    Unreachable(u64),
    /// There is a new connection to a member.
    PeerConnected(u64),
    /// A member has closed its connections in both directions, and refuses a new one.
    PeerStopped(u64),
    /// The result of sending a snapshot.
    SnapshotSent {
        /// The receiving member.
        to: u64,
        /// Whether the whole snapshot arrived.
        sent: bool,
    },
    /// A checkpoint sync has made the state durable up to this index, so earlier log entries can be
    /// discarded.
    Durable(u64),
    /// Like [`Input::Durable`], but sent when disk space is low.
    Shrink(u64),
    /// Check the applied index and the snapshot slot again.
    Wake,
    /// Transfer leadership to another member, chosen from the given candidates if there are any.
    TransferLeadership(Option<Vec<u64>>),
    /// Another member reports that this one has been removed from the cluster.
    Removed {
        /// The ID of the reporting member.
        by: u64,
    },
    NewerMembers(Box<NewerMembers>),
    Stop,
}

/// Lets the thread that has an input run the Raft thread's round, which saves waking that thread.
pub trait InlineRounds: Send + Sync {
    /// Runs a round with this input, which overtakes those in the queue.
    ///
    /// # Errors
    /// Returns the input if another thread is running Raft or writing the log.
    fn try_run(&self, input: Input) -> Result<(), Input>;
}

/// The member list of a peer that has applied more of the log than this member.
pub struct NewerMembers {
    /// The log index at which the list was current.
    pub index: u64,
    pub members: Vec<Member>,
}

/// A message from another member, and the memory that it has reserved.
pub struct Delivery {
    pub message: PeerMessage,
    /// The memory reservation, which is released on drop.
    pub permit: Option<OwnedSemaphorePermit>,
    /// Counts the message as queued until it is dropped.
    pub queued: Option<Arc<()>>,
}

/// A snapshot that has been completely received and verified.
pub struct ReceivedSnapshot {
    /// The message for raft.
    pub message: Message,
    pub restored: ReceivedState,
}

/// A state that was read from a snapshot.
#[derive(Debug)]
pub struct ReceivedState {
    pub machine: Machine,
    /// The durable records of the v3 keyspace, or `None` if there are none or they are in memory. Dropping
    /// the archive deletes its directory, unless the state has been installed.
    pub archive: Option<Arc<DiskArchive>>,
}
