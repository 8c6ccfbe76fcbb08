//! etcd's v3 API. A call passes these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`grpc`], [`gateway`] | take calls in gRPC and in JSON |
//! | `requests`, [`messages`] | read messages from the body of a request; answer with messages and a status |
//! | `services` | finds the handler of a call |
//! | `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `maintenance`, `health`, `reflection` | a service each |
//! | `range_stream`, `snapshot` | the calls that send a large answer in parts |
//! | `caller` | what all services need: the client's user, replication, response headers |
//! | `large` | encodes large responses outside the threads that serve clients |
//!
//! A service has one function for each call, which takes and returns messages and knows nothing of how they travel.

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
