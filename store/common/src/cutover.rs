//! The results that `store cutover` prints as JSON, and that `cli cluster adopt` reads.

use serde::{Deserialize, Serialize};

/// The end of a stopped member's Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub cluster: u64,
    pub term: u64,
    pub index: u64,
    /// An index up to which the log is certain to be committed.
    pub committed: u64,
    /// The number of members that may have had a vote.
    pub voters: usize,
}

/// The result of a conversion.
#[derive(Debug, Serialize, Deserialize)]
pub struct Converted {
    /// The new cluster's ID, which depends on the data.
    pub cluster: u64,
    /// For etcd, the size of its database in bytes.
    pub bytes: u64,
    /// For etcd, whether there are keys or users of the v2 API.
    pub has_v2: bool,
}
