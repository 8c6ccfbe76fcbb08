//! The messages to the raft thread: from the client port, the other members and the other threads.

use std::sync::Arc;

use raft::eraftpb::Message;
use tokio::sync::OwnedSemaphorePermit;

use super::read_group::ReadGroup;
use crate::consensus::replica::Proposal;
use crate::state_machine::Machine;
use crate::storage::segments::DiskArchive;

/// Inputs that may wait for the raft thread.
pub const INPUT_QUEUE: usize = 16 * 1024;
/// A message to the raft thread.
pub enum Input {
    Propose(Proposal),
    /// Serve these when reads of the applied state are linearizable.
    Read(Arc<ReadGroup>),
    /// A message from another member.
    Peer(Box<Delivery>),
    /// A snapshot from the leader.
    Snapshot(Box<Arrived>),
    /// A member cannot be reached.
    Unreachable(u64),
    /// How sending a snapshot ended.
    SnapshotSent {
        /// The member it was for.
        to: u64,
        /// Whether the whole snapshot arrived.
        sent: bool,
    },
    /// The image on disk stands at this index: the log before it can go.
    Durable(u64),
    /// As [`Input::Durable`], and the disk is low.
    Shrink(u64),
    /// Check the applied index and the snapshot slot again.
    Wake,
    /// Hand leadership to another member, one of these if they are given.
    HandOver(Option<Vec<u64>>),
    /// Another member says that this one has been removed from the cluster.
    Removed {
        /// The id of the member that says so.
        by: u64,
    },
    Stop,
}

/// A message from another member, and the memory that it has reserved.
pub struct Delivery {
    pub message: Message,
    /// Given back when dropped.
    pub room: Option<OwnedSemaphorePermit>,
}

/// A snapshot that has arrived, whole and sound.
pub struct Arrived {
    /// The message for raft.
    pub message: Message,
    pub restored: ReceivedState,
}

/// A state that was read from a snapshot.
#[derive(Debug)]
pub struct ReceivedState {
    pub machine: Machine,
    /// The records of its v3 keyspace, durable, in a directory that goes with this unless the state is taken over; `None` if
    /// there are none, or they are in memory.
    pub archive: Option<Arc<DiskArchive>>,
}
