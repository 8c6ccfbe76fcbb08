//! What the tests of several crates share. It depends on none of them, so a crate's own tests can use it.
//!
//! | module | holds |
//! |---|---|
//! | [`programs`] | where our programs and Debian's are |
//! | [`command`] | one bounded run of a command, with its output |
//! | [`process`] | a daemon with its log; killed on drop |
//! | `environment` | keeps the user's variables and umask from the tests |
//! | [`held_port`] | a port for one server, or for nobody |
//! | [`wait`] | wait for a condition with a deadline; nothing here sleeps to synchronise |
//! | [`linear`], [`key_model`] | is a history linearizable? |
//! | [`corpus`] | the fuzzer's corpus and mutations of it |

pub mod command;
pub mod corpus;
mod environment;
pub mod held_port;
pub mod key_model;
pub mod linear;
pub mod process;
pub mod programs;
pub mod wait;
