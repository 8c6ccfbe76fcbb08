//! The steps that change a cluster. Each is idempotent, and ends by verifying its effect.

mod adoption;
pub(super) mod certificates;
mod direct_routing;
pub(super) mod members;
mod mesh;
mod network;
pub(super) mod removal;
pub(super) mod steps;
