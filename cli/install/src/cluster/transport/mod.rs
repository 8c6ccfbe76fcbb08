//! The transport of `cli cluster` to real hosts: [`over_ssh`] logs in with [`ssh`], and sends requests over a
//! [`connection`].

pub(super) mod binaries;
pub(super) mod connection;
pub(super) mod operations;
pub(super) mod over_ssh;
pub(super) mod probes;
pub(super) mod ssh;
