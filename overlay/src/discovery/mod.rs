//! The discovery API: a read-only subset of the Docker Engine API that lists the containers of all hosts, for
//! Traefik and Prometheus. `docs/reference/discovery-api.md` describes its behaviour, and the records are in
//! [`overlay_api::containers::discovery`].
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `observation` | extracts each host's state from the DNS table | yes |
//! | `tracker` | keeps the containers whose records are missing although they have not stopped | yes |
//! | `view` | selects and names the containers that clients see, and derives events | yes |
//! | `request` | parses requests and their filters | yes |
//! | `render` | encodes responses | yes |
//! | `clients` | limits the connections and event streams | yes |
//! | `server` | serves HTTP on the socket | |
//! | `service` | starts the other parts, and reports problems | |

mod clients;
mod observation;
mod render;
mod request;
mod server;
mod service;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;
mod tracker;
mod view;

pub(crate) use self::service::DiscoveryService;
