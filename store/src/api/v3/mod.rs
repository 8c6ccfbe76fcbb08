//! Serves etcd's v3 API. A call passes through these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`grpc`], [`gateway`] | accept calls as gRPC and as JSON |
//! | `requests`, [`messages`] | read messages from the body of a request; respond with messages and a status |
//! | `services` | finds the handler of a call |
//! | `auth`, `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `maintenance`, `health`, `reflection` | implement one service each |
//! | `watch_events`, `write_size` | send the events of a watch; refuse a write that needs too much memory |
//! | `range_stream`, `snapshot` | serve the calls that send a large response in chunks |
//! | `caller` | provides the context of a call: the client's user, replication, response headers |
//! | `large` | builds responses within the member's memory, and large ones outside the threads that serve clients |
//!
//! A service has one function per call. That function takes and returns protobuf messages, and is independent
//! of the transport.

mod auth;
mod caller;
mod cluster;
mod election;
pub(super) mod gateway;
pub(super) mod grpc;
mod health;
mod kv;
mod large;
mod lease;
mod lock;
mod maintenance;
mod messages;
mod range_stream;
mod recipe;
mod reflection;
mod requests;
mod services;
mod snapshot;
mod watch;
mod watch_events;
mod write_size;
