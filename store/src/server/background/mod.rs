//! The leader's background jobs: it [compacts](retention) the history of the v3 keyspace, and [mirrors](mirror) the overlay's keys
//! between the two keyspaces. They propose commands as clients do.

pub(super) mod mirror;
pub(super) mod retention;
