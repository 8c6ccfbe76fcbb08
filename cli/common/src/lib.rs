//! The code that several crates of `cli` share. It defines no command.
//!
//! | modules | job |
//! |---|---|
//! | [`command_line`], [`exit`], [`runtime`] | parse a command line, run a command, and return an exit code |
//! | [`complete`] | generate shell completions |
//! | [`output`], [`highlight`], [`section`], [`shortfall`] | print results, notes and errors |
//! | [`replace`], [`run`], [`store_binary`] | replace files, and run other programs |
//! | [`connect`], [`member`], [`kube`] | connect to the store or to the Kubernetes API |
//! | [`known_clients`], [`exposure`] | merge the members' tables of clients, and find the users of plaintext ports and shared keys |
//! | [`process`] | read the facts about a running process |
//! | [`json`] | read JSON whose parts may be missing |
//! | [`hosts`] | the inventory of a cluster's hosts, and the clusters that `cli` remembers |
//! | [`network`], [`network_config`], [`protection`] | find a network in the store, edit its config, and acknowledge downgrades |
//! | [`backup`] | download and rotate backups |

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod backup;
pub mod command_line;
pub mod complete;
pub mod connect;
pub mod exit;
pub mod exposure;
pub mod highlight;
pub mod hosts;
pub mod json;
pub mod known_clients;
pub mod kube;
pub mod member;
pub mod network;
pub mod network_config;
pub mod output;
pub mod process;
pub mod protection;
pub mod replace;
pub mod run;
pub mod runtime;
pub mod section;
pub mod shortfall;
pub mod store_binary;

// Linking this crate clears the user's environment variables, which would otherwise affect tests that parse a
// command line.
#[cfg(test)]
use weft_test_support as _;
