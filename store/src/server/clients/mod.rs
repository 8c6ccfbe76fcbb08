//! The client port. A request passes these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`listen`] | accepts connections; at the limit, closes the one that was idle longest |
//! | `connection` | speaks TLS, HTTP/1 and HTTP/2; ends connections that time out |
//! | `first_line` | escapes characters that clients send unescaped in the request line |
//! | `http2` | accepts any `:authority`; logs malformed requests; runs a connection's requests |
//! | `route` | finds the handler of a request, by the table of [`crate::access`] |
//! | `browser` | refuses requests from web pages of other sites |
//! | `permit` | authorizes a request, by the same table |
//! | `identity` | authenticates the client |
//! | `v2` | serves etcd's v2 API; `v2::keys` reads and writes through the member's [handle](super::handle) |
//! | `v3` | serves etcd's v3 API, as gRPC and as JSON |
//! | `health`, `metrics`, `debug` | serve `/health`, `/metrics`, `/debug/vars` and `/config/local/log` |
//! | `revocations` | serves `/weft/revoked` |
//! | `parked` | serves waiting HTTP/1 watches outside hyper, to save memory |
//! | `response`, `body`, `grpc_status` | build responses, and track which are not sent yet; gRPC's codes with etcd's messages |
//!
//! They use [`api`] (the state that all handlers share) and [`admission`] (the resources that clients hold, within the
//! [limits](super::limits)) with its parts: `slots` for connections, `activity` for timeouts, `memory` for large bodies and
//! pending writes, `places` for requests and streams.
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
mod grpc_status;
mod health;
pub mod http2;
pub mod identity;
pub mod listen;
mod membership;
mod memory;
mod metrics;
mod parked;
mod permit;
mod places;
mod response;
mod revocations;
mod route;
mod shares;
mod slots;
pub(super) mod stream;
#[cfg(test)]
mod testing;
mod v2;
mod v3;
