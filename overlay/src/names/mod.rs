//! Containers find each other by name: overlayd publishes this host's containers in the store, follows those of all hosts, and answers
//! DNS queries from memory. `docs/dev/names.md` explains the design.
//!
//! | file | job | pure |
//! |---|---|---|
//! | [`containers`] | the list of this host's containers, and their names | except for `file` |
//! | [`records`] | the keys and values in the store | yes |
//! | [`known`] | which names exist, also without an address | yes |
//! | [`drain`] | what `cli drain` has asked of a host | yes |
//! | [`table`] | which addresses a name has, and which name an address | yes |
//! | `private` | the same for networks outside the overlay | yes |
//! | [`message`] | reads queries and writes replies | yes |
//! | [`answer`] | which queries are answered here and how, and which are forwarded | yes |
//! | `searches` | keeps a search for a service that is down from the search domains | yes |
//! | [`resolvers`] | the host's name servers and search domains | yes |
//! | `service` | starts the rest, and follows the host's files | |
//! | `store` | publishes this host's records and follows all | |
//! | `checker` | asks other hosts whether their containers are alive | |
//! | `listener`, `port_holder` | opens the sockets; says who has the port instead | |
//! | `server`, `admission`, `forward` | serves them; decides who may ask; asks the host's name servers | |
//! | [`client`] | asks a name server | |
//! | `saved` | keeps the table for a start without the store | |

mod admission;
pub(crate) mod answer;
mod checker;
pub(crate) mod client;
pub(crate) mod containers;
mod counts;
pub(crate) mod drain;
mod forward;
pub(crate) mod known;
mod listener;
pub(crate) mod message;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
mod port_holder;
mod private;
pub(crate) mod records;
pub(crate) mod resolvers;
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
pub use self::records::HostContainers;
pub(crate) use self::service::{LocalList, Names};
pub use self::store::{Published, Publisher, change_drain, follow, forget, forget_host, read};
pub(crate) use crate::wire::dns::{PORT, server_address};

/// The domain of all containers' names. Not `internal` itself, which Google Cloud uses.
pub const ZONE: &str = "weft.internal";
/// Before the host's search domains, it lets a project's `db` win over `db.corp.example`. With the zone there, a container called `example.com` would win too.
pub const SEARCH_DOMAIN: &str = "weft-short.internal";
/// The variable in `subnet.env` with the address at which overlayd answers, if it does.
pub const ENV_VARIABLE: &str = "WEFT_DNS";

/// What `name` has before `domain`.
fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}
