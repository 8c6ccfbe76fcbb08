//! Starts a member: [`run`] has the steps in order.
//!
//! [`discovery`] and [`registry`] find the members of a new cluster, if no flag names them.

pub(super) mod bind;
mod discovery;
pub(super) mod dns;
mod registered;
mod registry;
pub mod run;
pub(super) mod signals;
