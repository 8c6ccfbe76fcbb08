//! Reads and writes etcd's file formats, for backups and migrations. [`bolt`] implements its database format,
//! [`users`] converts its buckets of users and roles, and [`etcd_dir`] handles its data directory.

pub mod bolt;
pub mod etcd_dir;
pub mod users;
