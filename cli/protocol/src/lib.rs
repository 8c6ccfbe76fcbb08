//! The protocols between the operator's commands and their agents on a host: [`cluster`] for the installer,
//! and [`projects`] for deployments. Both sides depend on this crate, and neither depends on the other.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod call;
pub mod cluster;
pub mod projects;
pub mod version;

pub use self::call::{Call, Protocol, decode, encode};
