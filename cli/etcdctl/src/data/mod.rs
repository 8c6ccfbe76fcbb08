//! The commands that operate on a store's entire data set: `cli backup` saves and restores it, `cli store`
//! inspects it and its clients, and `cli migrate` copies it from etcd.

pub mod backup;
mod clients;
pub mod migrate;
pub mod store;
mod usage;
