//! The store's two keyspaces, which share no keys. [`v2`] is a tree of directories and files, and [`v3`] is a
//! flat map with a history of revisions (MVCC). Neither performs I/O: [`crate::storage`] persists them.

pub mod v2;
pub mod v3;

/// The prefix of the overlay's keys.
pub const NETWORK: &str = "/coreos.com/network";
