//! Carries out a plan.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`images`], `logins` | Pull and build images |
//! | `layers`, `uploads`, [`transfer`] | Copy the parts of images and files that a host lacks |
//! | [`data`], [`suspension`] | Move data, and stop its users meanwhile |
//! | [`schedules`] | Keeps the backup schedule where the data is, and starts a backup |
//! | [`dumps`] | Loads restored dumps |
//! | [`ports`] | Publishes the ports of `x-publish` |
//! | [`domains`] | Shows and checks the URLs of `x-domains` |
//! | [`prepare`] | Gives the hosts everything else that the new replicas need, without touching a container |
//! | [`merges`] | Updates the operator's files inside data |
//! | [`rollout`] | Starts, checks and removes replicas |
//! | [`responses`] | Compares the responses of a release with its predecessor's |
//! | `drain` | Waits until a replica has no clients |
//! | `readiness` | Decides whether a replica works, without I/O |

pub(crate) mod data;
pub(crate) mod domains;
mod drain;
pub(crate) mod dumps;
pub(crate) mod images;
mod layers;
mod logins;
pub(crate) mod merges;
pub(crate) mod ports;
pub(crate) mod prepare;
mod readiness;
pub(crate) mod responses;
pub(crate) mod rollout;
pub(crate) mod schedules;
pub(crate) mod suspension;
pub(crate) mod transfer;
mod uploads;
