//! Starts a member. [`run`] performs the startup steps in order.
//!
//! [`discovery`] and [`registry`] find the members of a new cluster if `--initial-cluster` does not list
//! them.

mod discovery;
mod local_settings;
mod registered;
mod registry;
pub mod run;
mod strict_access;
mod waiting;
