//! The transport of `cli cluster` to real hosts: [`over_ssh`] logs in with [`ssh`], and sends requests over a
//! [`connection`]. `cli deploy` uses the last two as well, and [`remote_cli`] runs other commands on a host.

pub(super) mod binaries;
pub mod connection;
mod error_reader;
pub(super) mod operations;
pub(super) mod over_ssh;
pub(super) mod probes;
pub mod remote_cli;
pub mod ssh;
