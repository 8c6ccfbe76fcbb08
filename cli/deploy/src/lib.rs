//! `cli deploy`, `undeploy`, `ps`, `logs` and `exec`: run Compose projects on a cluster's hosts, over SSH.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `commands` | Runs each command | |
//! | `apply` | Carries out a plan | |
//! | `planning` | Places the services, chooses their images, and orders the steps | Yes |
//! | `project` | Reads the project's files on this machine | |
//! | `cluster` | Connects to the hosts | |
//! | [`protocol`] | Defines the requests to the agent, `cli_agent::host::projects`, and its responses | Yes |
//! | [`listing`] | Merges the operator's changes into files that containers can write to | Yes |
//! | [`release`] | Describes what a deployment has put on the hosts | Yes |
//!
//! A command records no progress. It inspects the hosts on every run, so repeating an interrupted command does only
//! the remaining work. `docs/dev/deployments.md` explains the design.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod apply;
mod args;
mod cluster;
mod commands;
mod hash;
pub mod image;
pub mod listing;
mod planning;
mod project;
pub mod protocol;
pub mod release;
mod session;

pub use self::{
    args::Command,
    commands::run,
    project::{holds_data, paths::join, tree, volume_data},
};
