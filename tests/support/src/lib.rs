//! Test helpers that several crates share. This crate depends on no other Weft crate, so any crate's own
//! tests can use it.
//!
//! | module | provides |
//! |---|---|
//! | [`programs`] | the paths of our binaries and of system tools |
//! | [`command`] | runs a command with a timeout and captures its output |
//! | [`process`] | a daemon with its log; killed on drop |
//! | `environment` | isolates the tests from the user's environment variables and umask |
//! | [`held_port`] | a reserved loopback port |
//! | [`wait`] | wait for a condition with a deadline; nothing here sleeps to synchronise |
//! | [`linear`], [`key_model`] | a linearizability checker and its model of a key |
//! | [`corpus`] | the fuzzer's corpus and mutations of it |
//! | [`encodings`] | a text in each encoding that the binaries read |

pub mod command;
pub mod corpus;
pub mod encodings;
mod environment;
pub mod held_port;
pub mod key_model;
pub mod linear;
pub mod process;
pub mod programs;
pub mod wait;

// `Cargo.toml` says why the crate depends on these.
use {either as _, fnv as _, log as _, prost_reflect as _, regex as _, semver as _, tokio as _};
