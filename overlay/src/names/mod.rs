//! Containers find each other by name: overlayd publishes this host's containers in the store, follows those of all hosts, and answers
//! DNS queries from memory. `docs/dev/names.md` explains the design. The formats are in [`overlay_api::containers`] and [`overlay_api::names`].
//!
//! | file | job | pure |
//! |---|---|---|
//! | [`table`] | which addresses a name has, and which name an address | yes |
//! | `private` | the same for networks outside the overlay | yes |
//! | [`message`] | reads queries and writes replies | yes |
//! | [`answer`] | which queries are answered here and how, and which are forwarded | yes |
//! | `searches` | keeps a search for a service that is down from the search domains | yes |
//! | `service` | starts the rest, and follows the host's files | |
//! | `store` | publishes this host's records and follows all | |
//! | `checker` | asks other hosts whether their containers are alive | |
//! | `listener`, `port_holder` | opens the sockets; says who has the port instead | |
//! | `server`, `admission`, `forward` | serves them; decides who may ask; asks the host's name servers | |
//! | `saved` | keeps the table for a start without the store | |

mod admission;
pub(crate) mod answer;
mod checker;
mod forward;
mod listener;
pub(crate) mod message;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
mod port_holder;
mod private;
mod saved;
mod searches;
mod server;
mod service;
mod store;
pub(crate) mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

pub(crate) use self::listener::Role;
pub use self::listener::free_port;
pub(crate) use self::service::{LocalList, Names};
pub use self::store::{Publisher, follow};

/// What `name` has before `domain`.
fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}
