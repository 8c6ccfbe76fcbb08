//! The transport between members. One task maintains the outgoing connection (the *link*) to each peer, and
//! one task serves each incoming connection.
//!
//! Sending never blocks. Each peer has a bounded queue; when it is full or the link is down, messages are
//! dropped and raft is told. The protocol is in [`crate::wire::peer`].
//!
//! | module | what it does |
//! |---|---|
//! | `dial` | opens a connection: TCP, TLS, the hello and its reply |
//! | `link` | keeps a connection to each member, and logs when that fails |
//! | `send_queue` | queues messages for one peer; the raft thread writes them, and a task takes over if that would block |
//! | `accept` | accepts connections and reads their messages |
//! | `handshakes` | limits connections that have not sent their hello yet |
//! | `http` | answers `GET /version` |
//! | `inbox` | passes messages to the raft thread, within a memory limit |
//! | `frames` | reads and writes frames |
//! | `table` | keeps the per-peer state in sync with the member list |
//! | `join` | fetches the member list from a running cluster |
//! | `catch_up` | finds a leader that has moved or joined while this member was down |
//! | `send`, `receive` | transfer snapshots, each on its own connection |
//! | `spool` | keeps a snapshot on disk while it arrives |
//! | `first_start` | asks the others whether a member without a raft log may start |

mod accept;
mod catch_up;
mod dial;
mod first_start;
mod frames;
mod handshakes;
mod http;
mod inbox;
mod join;
mod link;
mod receive;
mod send;
mod send_queue;
#[cfg(test)]
mod send_queue_tests;
#[cfg(test)]
mod snapshot_tests;
mod spool;
mod table;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use accept::{Acceptor, accept};
pub use catch_up::follow_member_list;
pub(crate) use dial::PeerStream;
pub use dial::{Dialler, PeerLink};
pub use first_start::{REMOVED, REMOVED_ADVICE, StartRefused, wait_for_start_permission};
pub(crate) use join::members;
pub use join::{JoinedCluster, join};
pub use link::{Peers, send_reliably};
pub use send_queue::CancellationCheck;
pub use spool::Spool;
pub use table::PeerTable;

/// The timeout for connecting, the TLS handshake and the hello together, on either side.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a failed connection attempt.
const REDIAL_DELAY: Duration = Duration::from_millis(250);
/// A connection is closed when a read or a write makes no progress for this long.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between keep-alive frames on an idle connection.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// A snapshot transfer must make progress within this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the write and read buffers, in bytes.
const WRITE_BUFFER: usize = 64 * 1024;
