//! The records of stable service addresses, which overlayd and `cli service` share. `docs/dev/services.md`
//! explains the design.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `registry` | the keys and values in the store | yes |
//! | [`pool`] | the allocation of addresses | yes |
//! | [`ports`], `stored_ports` | published ports | yes |
//! | [`single`] | the active instance of a single-instance service | yes |
//! | [`deployment`] | the replicas that `cli deploy` wants | yes |
//! | `routes` | the routes of all projects, and the owner of each domain | yes |
//! | [`availability`] | the replicas that each service lacks | yes |
//! | [`backups`] | the verdict on scheduled backups | yes |
//! | [`hosts`] | the facts that each host contributes | yes |
//! | [`store`] | reads and changes the records in the store | no |

pub mod availability;
pub mod backups;
pub mod deployment;
pub mod hosts;
pub mod pool;
pub mod ports;
mod registry;
mod routes;
pub mod single;
pub mod store;
mod stored_ports;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

pub use self::registry::{DIR, Registry, Service, State};
pub use self::routes::Conflict;
