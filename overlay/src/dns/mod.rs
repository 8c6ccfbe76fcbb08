//! The DNS server of containers. It answers from the [catalog](crate::catalog), and forwards other queries.
//! `docs/dev/dns.md` explains the design.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`answer`] | decides whether a query is answered locally or forwarded | yes |
//! | `searches` | stops the name of a stopped service from resolving through a search domain | yes |
//! | `failures` | recognizes failed lookups, for `cli flows` | yes |
//! | `service` | starts the other parts, and polls `resolv.conf` | |
//! | `listener` | opens the sockets | |
//! | `server`, `admission`, `forward` | serves queries; controls access; queries the upstream servers | |
//! | `upstream_check` | reports upstream servers that do not answer | |

mod admission;
pub(crate) mod answer;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod edns_tests;
mod failures;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod format_tests;
mod forward;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod limit_tests;
mod listener;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod project_tests;
mod searches;
mod server;
mod service;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;
mod upstream_check;

pub(crate) use self::listener::Role;
pub use self::listener::free_port;
pub(crate) use self::server::EXIT_CHECK_INTERVAL;
pub(crate) use self::service::{DnsService, DnsSockets};
