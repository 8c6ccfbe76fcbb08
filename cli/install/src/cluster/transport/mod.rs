//! The transport of `cli cluster` to real hosts: [`over_ssh`] logs in with [`cli_ssh`], and sends the
//! requests of [`cli_protocol::cluster`].

mod backup_status;
pub(super) mod over_ssh;
