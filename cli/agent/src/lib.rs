//! The commands that run on a host of the cluster, started by systemd units, container runtimes or `cli cluster`.
//!
//! [`host`] answers the requests of `cli cluster`. This is the only crate of `cli` that imports the daemon, for netlink and teardown.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod cni_list;
pub mod docker_opts;
pub mod env_file;
pub mod flannel_plugin;
pub mod give_keys;
pub mod host;
pub mod network;
pub(crate) mod runtime_api;
pub mod watch_containers;

// Linking this crate removes the user's variables, which tests that parse a command line would read.
#[cfg(test)]
use weft_test_support as _;
