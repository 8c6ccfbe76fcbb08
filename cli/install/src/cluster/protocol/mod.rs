//! The protocol between the operator's machine and a host: requests, answers and the host's files. Answers are validated as they are read.

pub(super) mod checked;
pub mod files;
pub mod settings;
pub mod store_wire;
pub mod wire;
