//! Serves the store's client port. A request passes through these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`listen`] | accepts connections; at the limit, closes the one that was idle longest |
//! | `connection` | speaks TLS, HTTP/1 and HTTP/2; closes connections that time out |
//! | `request_line` | escapes characters that clients send unescaped in the request line |
//! | `http2` | accepts any `:authority`; logs malformed requests; runs a connection's requests; resets stalled streams |
//! | `request_body` | reads a request's body from either HTTP version |
//! | `route` | finds the handler of a request, using the table in [`crate::auth::access`] |
//! | `browser` | refuses requests from web pages of other sites |
//! | `authorize` | authorizes a request, using the same table |
//! | `worker_access` | restricts the keys that a worker host (a host without a member) may use |
//! | `identity` | authenticates the client |
//! | `v2` | serves etcd's v2 API; `v2::keys` reads and writes through the member's [handle](crate::shared::handle) |
//! | `v3` | serves etcd's v3 API, as gRPC and as JSON |
//! | `replicate` | passes the requests of both APIs to Raft |
//! | [`audit`] | logs the changes that clients make |
//! | `health`, `metrics`, `debug` | serve `/health`, `/metrics`, `/debug/vars` and `/config/local/log` |
//! | `revocations` | serves `/weft/revoked` |
//! | [`clients`] | records who uses the member, and serves `/weft/clients` |
//! | `usage` | serves `/weft/usage` |
//! | `parked` | serves waiting HTTP/1 watches outside hyper, to save memory |
//! | `response`, `body`, `grpc_status`, `key_text` | build responses, track unsent data, map errors to gRPC status codes, and escape keys |
//!
//! These modules use [`context`] (the state that all handlers share) and [`admission`], which keeps the
//! resources that clients hold within the [limits](crate::shared::limits). Admission control consists of
//! `slots` for connections, `activity` for timeouts, `memory` for large bodies and pending writes, `permits`
//! for requests and streams, and `shares` and `connection_shares` for fairness between clients.
//! `stream` wraps the socket below TLS, and `membership` implements membership changes for both APIs.
//!
//! On a worker host, [`proxy`] serves the client port instead, and forwards each connection to a member.
//!
//! To add an API, create a directory next to `v2` and `v3`, and add its paths to [`crate::auth::access`] and
//! `route`.

pub mod admission;
pub mod audit;
mod authorize;
mod body;
pub mod browser;
pub mod clients;
mod connection;
pub mod context;
mod debug;
mod grpc_status;
mod health;
pub mod http2;
pub mod identity;
mod key_text;
pub mod listen;
mod membership;
mod metrics;
mod parked;
pub mod proxy;
mod replicate;
mod request_body;
mod request_line;
mod response;
mod revocations;
mod route;
pub(crate) mod stream;
#[cfg(test)]
mod testing;
mod usage;
mod v2;
mod v3;
pub mod worker_access;
