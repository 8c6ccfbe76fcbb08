//! Runs the steps that change a cluster. Each is idempotent, and ends by verifying its effect.
//!
//! [`run`] and [`adoption`] map each step of a plan to methods of [`cluster::Cluster`]. Those work on all
//! hosts, with the operations of [`host`].

mod adoption;
mod certificates;
mod clients;
pub(super) mod cluster;
pub(super) mod cutover;
mod direct_routing;
pub(super) mod host;
pub(super) mod members;
mod mesh;
mod network;
mod removal;
pub(super) mod run;
