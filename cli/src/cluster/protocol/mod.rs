//! What the operator's machine and a host agree on: requests, answers and the host's files. Answers are checked as they are read.

pub(super) mod checked;
pub(super) mod files;
pub(super) mod store_wire;
pub(super) mod wire;
