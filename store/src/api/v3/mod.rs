//! Serves etcd's v3 API. A call passes through these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`grpc`], [`gateway`] | accept calls as gRPC and as JSON |
//! | `requests`, [`messages`] | read messages from the body of a request; respond with messages and a status |
//! | `services` | finds the handler of a call |
//! | `auth`, `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `maintenance`, `health`, `reflection` | implement one service each |
//! | `range_stream`, `snapshot` | serve the calls that send a large response in chunks |
//! | `caller` | provides the context of a call: the client's user, replication, response headers |
//! | `large` | encodes large responses outside the threads that serve clients |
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
