//! Starts a member: [`run`] has the steps in order.
//!
//! [`discovery`] and [`registry`] find the members of a new cluster, if no flag names them.

mod discovery;
mod registered;
mod registry;
pub mod run;
mod waiting;
