//! Backups of the store: [`backup_file`] downloads one, and [`rotation`] keeps a directory of scheduled ones.

pub mod backup_file;
pub mod rotation;
