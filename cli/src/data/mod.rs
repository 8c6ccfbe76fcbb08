//! The commands that work on all of a store's data: they save it, inspect it on disk, or copy it from etcd.

pub(crate) mod backup;
pub(crate) mod backup_file;
pub(crate) mod member;
pub(crate) mod migrate;
pub(crate) mod rotation;
pub(crate) mod store;
