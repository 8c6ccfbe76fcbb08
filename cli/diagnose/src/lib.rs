//! The commands that show the state of a cluster and explain its faults: [`health`], [`ping_mesh`],
//! [`flows`], [`reach`], [`datapath`] and [`containers`].
//!
//! Only `cli drain`, `cli service` and `cli containers --forget` make persistent changes. They are in the
//! [`containers`] module, because they look up their targets in the container inventory.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod collect;
pub mod containers;
pub mod datapath;
pub mod flows;
pub mod health;
pub(crate) mod host_names;
pub(crate) mod kube;
mod network_state;
pub mod ping_mesh;
mod problem;
pub mod reach;
mod response;

// Linking this crate clears the user's environment variables, which would affect tests that parse a command
// line.
#[cfg(test)]
use weft_test_support as _;
