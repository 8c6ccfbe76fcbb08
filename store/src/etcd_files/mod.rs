//! The files of etcd, for backups and migrations. [`bolt`] is its database format, [`users`] has its buckets for users and roles, and
//! [`etcd_dir`] reads its data directory.

pub mod bolt;
pub mod etcd_dir;
pub mod users;
