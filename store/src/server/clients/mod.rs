//! The client port. A request passes these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`listen`] | accepts connections; at the limit, closes the one that was idle longest |
//! | `connection` | speaks TLS, HTTP/1 and HTTP/2; ends connections that time out |
//! | `first_line` | escapes what is sent unescaped |
//! | `http2` | takes any `:authority`; finds the requests that are reset for their form; runs a connection's requests |
//! | `route` | finds what answers a request, by the table of [`crate::access`] |
//! | `browser` | keeps web pages out that have no business here |
//! | `permit` | refuses what a client may not ask for, by the same table |
//! | `identity` | finds out who a client is |
//! | `v2` | serves etcd's v2 API; `v2::keys` reads and writes through the member's [handle](super::handle) |
//! | `v3` | serves etcd's v3 API, as gRPC and as JSON |
//! | `health`, `metrics`, `debug` | serve `/health`, `/metrics`, `/debug/vars` and `/config/local/log` |
//! | `revocations` | serves `/weft/revoked` |
//! | `parked` | sends the events of watches that wait long |
//! | `response`, `body` | build responses, and track which are not sent yet |
//!
//! They use [`api`] (what every endpoint can reach), [`admission`] (what clients hold at the moment, within the
//! [limits](super::limits)) and its parts: `slots` for connections, `activity` for timeouts, `memory` for large bodies.
//!
//! Another API gets a folder beside `v2` and `v3`, and its paths in [`crate::access`] and `route`.

mod activity;
pub mod admission;
pub mod api;
mod body;
pub mod browser;
mod connection;
mod debug;
mod first_line;
mod health;
mod host_shares;
mod http2;
pub mod identity;
pub mod listen;
mod membership;
mod memory;
mod metrics;
mod parked;
mod permit;
mod response;
mod revocations;
mod route;
mod slots;
pub(super) mod stream;
#[cfg(test)]
mod testing;
mod v2;
mod v3;
