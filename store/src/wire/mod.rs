//! Wire formats: requests and responses of both APIs, replicated commands, and the frames between members.

pub use store_client::json;

pub mod command;
pub mod embedded;
pub mod peer;
pub mod peer_message;
pub mod raft_message;
pub mod transfer;
pub mod v2;
pub mod v2_body;
mod v2_path;
pub mod v2_request;
pub mod v3_request;
pub mod version;
