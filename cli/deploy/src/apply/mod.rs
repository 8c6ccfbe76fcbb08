//! Carries out a plan.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`images`] | Pulls, builds and copies images |
//! | [`prepare`] | Gives the hosts everything else that the new replicas need, without touching a container |
//! | [`merges`] | Updates the operator's files inside data |
//! | [`rollout`] | Starts, checks and removes replicas |
//! | `readiness` | Decides whether a replica works, without I/O |

pub(crate) mod images;
pub(crate) mod merges;
pub(crate) mod prepare;
mod readiness;
pub(crate) mod rollout;
mod uploads;
