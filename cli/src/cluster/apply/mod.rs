//! The steps that change a cluster. Each can be done again, and ends by looking at its effect.

pub(super) mod certificates;
pub(super) mod members;
pub(super) mod removal;
pub(super) mod steps;
