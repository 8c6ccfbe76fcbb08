//! The commands that work on all of a store's data: they save it, inspect it on disk, or copy it from etcd.

pub mod backup;
pub mod migrate;
pub mod store;
