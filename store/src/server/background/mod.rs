//! The leader's background jobs. One [compacts](retention) the history of the v3 keyspace, and the other
//! [mirrors](mirror) the overlay's keys between the v2 and v3 keyspaces. Both propose commands in the same
//! way as clients. Every member also follows the [memory limits](data_limits) of the others.

pub(super) mod data_limits;
pub(super) mod mirror;
pub(super) mod retention;
