//! The protocol between `cli cluster` on the operator's machine and its agent on a host: requests, responses
//! and the host's files. Responses are validated during deserialization.

pub mod adoption;
mod checked;
pub mod clients;
pub mod dockerd;
pub mod files;
pub mod host_key;
pub mod packages;
pub mod packed;
pub mod ports;
pub mod prefix;
pub mod requests;
mod service;
pub mod settings;
pub mod store_wire;
pub mod wire;
