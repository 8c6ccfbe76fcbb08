//! Handles the requests of `cli cluster adopt`, which moves a manually installed host to the packaged units.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`daemons`] | Finds the running daemons, and reads their settings from their processes |
//! | [`existing_store`] | Reads and backs up the store with a certificate from before the adoption |
//! | [`undo`] | Writes the scripts that return a daemon to its old unit and files |
//! | [`switch`] | Moves one daemon to its packaged unit, or runs its script if that fails |

pub(super) mod daemons;
pub(super) mod existing_store;
pub(super) mod switch;
pub(super) mod undo;
