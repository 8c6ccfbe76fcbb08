//! DNS-based service discovery for containers.
//!
//! overlayd publishes this host's containers in the store, watches the records of all hosts, and answers DNS
//! queries from memory. `docs/dev/dns.md` explains the design. The formats are in
//! [`overlay_api::containers`] and [`overlay_api::dns`].
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`table`] | maps names to addresses, and addresses to names | yes |
//! | `private` | maps names to addresses in networks outside the overlay | yes |
//! | [`message`] | parses queries and encodes replies | yes |
//! | [`answer`] | decides whether a query is answered locally or forwarded | yes |
//! | `reused_addresses` | holds back a container that has just received another application's address | yes |
//! | `searches` | stops the name of a stopped service from resolving through a search domain | yes |
//! | `service` | starts the other parts, and polls the host's files | |
//! | `store` | publishes this host's records and watches the records of all hosts | |
//! | `checker` | asks other hosts whether their containers are alive | |
//! | `listener` | opens the sockets | |
//! | `server`, `admission`, `forward` | serves queries; controls access; queries the upstream servers | |
//! | `upstream_check` | reports upstream servers that do not answer | |
//! | `saved`, `saved_registry` | saves the table on disk, in case overlayd starts while the store is unreachable | |

mod admission;
pub(crate) mod answer;
mod checker;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod format_tests;
mod forward;
mod listener;
pub(crate) mod message;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
mod private;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod project_tests;
mod reused_addresses;
mod saved;
mod saved_registry;
mod searches;
mod server;
mod service;
mod store;
pub(crate) mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
mod upstream_check;

pub(crate) use self::checker::{LivenessChecks, Scope};
pub(crate) use self::listener::Role;
pub use self::listener::free_port;
pub(crate) use self::reused_addresses::COOLDOWN_MS;
pub(crate) use self::service::{DnsService, LocalList};
pub use self::store::{Publisher, follow};

/// Returns `name` without the suffix `.domain`, or `None` if `name` is not a subdomain of `domain`.
fn strip_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}
