//! The protocol between `cli cluster` on the operator's machine and its agent on a host: requests, responses
//! and the host's files. Responses are validated during deserialization.

pub(super) mod checked;
pub mod files;
pub mod packages;
pub mod prefix;
mod service;
pub mod settings;
pub mod store_wire;
pub mod wire;
