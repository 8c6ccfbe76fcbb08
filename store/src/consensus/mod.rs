//! Raft consensus, without sockets, clocks or threads.
//!
//! [`raft_node`] wraps the `raft` crate, and orders its disk writes and messages. It does not interpret
//! commands. [`replica`] builds on it: it tracks proposals and linearizable reads, runs the leader's periodic
//! tasks (such as key expiry), and applies committed entries to the state machine.

pub mod raft_node;
pub mod replica;
