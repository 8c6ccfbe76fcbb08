//! The commands of etcdctl: [`v2`] and [`v3`], one for each of etcd's APIs.

pub(crate) mod unprotected_api;
pub(crate) mod v2;
pub(crate) mod v3;
