//! What happens once, when a member starts: [`run`] does it in order.
//!
//! [`bind`] opens the sockets, [`discovery`], [`registry`] and [`dns`] find the members of a new cluster that no flag names, and
//! [`signals`] end the program.

pub(super) mod bind;
mod discovery;
pub(super) mod dns;
mod registered;
mod registry;
pub mod run;
pub(super) mod signals;
