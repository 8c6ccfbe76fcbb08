//! etcd's v3 API. A call passes these modules in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`grpc`], [`gateway`] | answer calls, `gateway` those in JSON |
//! | `requests`, [`messages`] | read messages from the body of a request; answer with messages and a status |
//! | `services` | finds what serves a call |
//! | `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `maintenance`, `health`, `reflection` | a service each |
//! | `range_stream`, `snapshot` | the calls that send a large answer in parts |
//! | `caller` | what they all need: who asks, replication, headers |
//! | `large` | makes large answers beside the threads that serve clients |
//! | `status` | gRPC's codes, with etcd's words |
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
pub(super) mod messages;
mod range_stream;
mod recipe;
mod reflection;
mod requests;
mod services;
mod snapshot;
pub(super) mod status;
mod watch;
