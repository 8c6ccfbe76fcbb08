//! The commands. All but [`pack`] have a [`session`], and begin with a [`survey`].

pub(super) mod backup;
pub(super) mod check;
pub(super) mod down;
pub(super) mod pack;
pub(super) mod restore;
pub(super) mod session;
pub(super) mod survey;
pub(super) mod up;
pub(super) mod upkeep;
