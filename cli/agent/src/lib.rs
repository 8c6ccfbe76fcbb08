//! The commands that run on a host of the cluster, started by systemd units, container runtimes or
//! `cli cluster`.
//!
//! [`host`] handles the requests of `cli cluster`. This is the only `cli` crate that depends on the `overlay`
//! daemon crate, which it uses for netlink and teardown.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod cni_list;
pub mod docker_opts;
mod early_checks;
pub mod env_file;
pub mod flannel_plugin;
pub mod give_keys;
pub mod host;
mod ingress;
pub mod network;
pub(crate) mod runtime_api;
pub mod watch_containers;

// Linking this crate clears the user's environment variables, which would otherwise affect tests that parse a
// command line.
#[cfg(test)]
use weft_test_support as _;
