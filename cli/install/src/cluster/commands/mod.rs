//! One module for each command. All except [`pack`] run in a [`session`], and begin with a [`survey`].

pub(super) mod backup;
pub(super) mod check;
pub(super) mod down;
mod new_address;
pub(super) mod pack;
pub(super) mod restore;
pub(super) mod session;
pub(super) mod survey;
pub(super) mod up;
pub(super) mod upkeep;
