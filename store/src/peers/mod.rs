//! Links to the other members: one task for each member that this one dials, one for each connection that comes in.
//!
//! Sending never blocks. Each peer has a bounded queue; when it is full or the link is down, messages are dropped and
//! raft is told. The protocol is in [`crate::wire::peer`].
//!
//! | module | what it does |
//! |---|---|
//! | `dial` | connects: TCP, TLS, hello, verdict |
//! | `link` | keeps a connection to each member, and logs when that fails |
//! | `send_queue` | queues messages for one peer; the raft thread writes them, a task what does not go at once |
//! | `split` | cuts large appends into several messages (pure) |
//! | `accept` | accepts connections and reads their messages |
//! | `handshakes` | limits connections that have not said hello (pure) |
//! | `inbox` | passes messages to the raft thread, within a memory limit |
//! | `frames` | reads and writes frames |
//! | `table` | the other members, as the list of members has them |
//! | `join` | asks a running cluster who belongs to it |
//! | `send`, `receive` | transfer snapshots, each on its own connection |
//! | `spool` | keeps a snapshot on disk while it arrives |
//! | `fresh` | asks the others whether a member without a raft log may start |

mod accept;
mod dial;
mod frames;
mod fresh;
mod handshakes;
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
mod split;
mod spool;
mod table;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use accept::{Acceptor, accept};
pub(crate) use dial::PeerStream;
pub use dial::{Dialler, PeerLink};
pub use fresh::{REMOVED_ADVICE, StartRefused, until_welcome};
pub(crate) use join::members;
pub use join::{JoinedCluster, join};
pub use link::{Peers, send_reliably};
pub use spool::Spool;
pub use table::PeerTable;

/// Time for connecting, the handshake and the hello, on either side.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a failed attempt.
const REDIAL: Duration = Duration::from_millis(250);
/// A link that takes or gives nothing for that long is given up.
const SILENCE: Duration = Duration::from_secs(5);
/// A link without other traffic says that often that it is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// A snapshot transfer must make progress within this time.
const STALL: Duration = Duration::from_secs(10);
/// Bytes gathered before a write, and read at once.
const WRITE_BUFFER: usize = 64 * 1024;
