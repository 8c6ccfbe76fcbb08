//! The protocol between the operator's machine and a host: requests, answers and the host's files. Answers are validated as they are read.

pub(super) mod checked;
pub(super) mod files;
pub(super) mod store_wire;
pub(super) mod wire;
