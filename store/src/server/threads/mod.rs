//! The dedicated threads of a member. Clients are served separately, on a tokio runtime.
//!
//! | thread | what it does |
//! |---|---|
//! | raft, log | [`driver`]: the loop around [`crate::consensus::replica::Replica`], which sends messages and writes the log. The two threads of the [`raft_pair`] swap these roles, and [lend the driver](idle_driver) to other threads while they wait |
//! | apply | [`apply`]: applies committed entries, and notifies watchers and waiting clients. While it is idle, the [`apply_queue`] lets the thread that runs Raft apply small writes itself |
//! | checkpoint | [`checkpoint`]: writes the applied state to disk |
//! | watch | [`watching`]: sends changes to the watches of the v3 API |
//! | space | [`crate::shared::disk_space`]: measures free disk space, raises the `NOSPACE` alarm, and manages the reserve file |

pub mod apply;
pub mod apply_queue;
pub mod checkpoint;
pub mod driver;
mod idle_driver;
pub(super) mod raft_pair;
pub mod watching;
