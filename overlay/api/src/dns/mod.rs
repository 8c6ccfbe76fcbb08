//! The records and helpers for DNS service discovery. The server is in the daemon, and `docs/dev/dns.md`
//! explains the design.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`records`] | the keys and values in the store | yes |
//! | [`known`] | the names that exist, even while they have no address | yes |
//! | [`drain`] | the requests of `cli drain` to a host | yes |
//! | [`resolvers`] | the host's DNS servers and search domains | yes |
//! | `store` | lists and writes keys in the store | no |
//! | [`message`] | parses queries and encodes replies | yes |
//! | [`edns`] | reads OPT records, and removes the options that must not be relayed | yes |
//! | [`client`] | queries a DNS server | no |
//! | [`counts`] | a reference-counted set of names | yes |

pub mod client;
pub mod counts;
pub mod drain;
pub mod edns;
pub mod known;
pub mod message;
pub mod records;
pub mod resolvers;
pub(crate) mod store;

pub use crate::wire::dns::ZONE;

/// The search domain for short names. It precedes the host's search domains, so that a project's `db` wins
/// over `db.corp.example`. [`ZONE`] cannot serve this purpose, because a container named `example.com` would
/// then shadow the real domain.
pub const SEARCH_DOMAIN: &str = "weft-short.internal";

/// The variable in `subnet.env` that holds the address of overlayd's DNS server, if DNS is enabled.
pub const ENV_VARIABLE: &str = "WEFT_DNS";

/// Returns `name` without the suffix `.domain`, or `None` if `name` is not a subdomain of `domain`.
pub fn strip_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}
