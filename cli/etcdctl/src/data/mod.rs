//! The commands that operate on a store's entire data set: `cli backup` saves and restores it, `cli store`
//! inspects it on disk, and `cli migrate` copies it from etcd.

pub mod backup;
pub mod migrate;
pub mod store;
