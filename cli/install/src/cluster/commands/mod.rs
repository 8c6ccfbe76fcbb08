//! The subcommands of `cli cluster`. All except [`pack`] run in a session, and begin with a [`survey`]
//! that inspects the hosts and the store.

pub(super) mod adopt;
pub(super) mod backup;
mod ca_keys;
pub(super) mod check;
pub(super) mod client;
mod clients;
pub(super) mod down;
mod loss;
mod maintenance;
mod new_address;
pub(super) mod pack;
pub(super) mod purge;
pub(super) mod renew;
pub(super) mod restore;
pub(super) mod selection;
pub(super) mod survey;
pub(super) mod undo_adoption;
pub(super) mod up;
pub(super) mod upgrade;
