//! The formats that overlayd reads and writes: lease keys and values, refusals, `subnet.env` and what is saved
//! of it, the CNI configuration, the variables of files that a shell sources, the handover file, and the
//! messages of `cli health` and `cli ping-mesh`. No I/O.
//!
//! Files and keys that flannel also uses have its format, byte for byte; each module lists its departures.

pub mod cni;
pub mod config_keys;
pub mod dns;
pub mod env;
pub mod gojson;
pub mod handover;
pub mod lease;
mod lease_key;
pub mod mesh;
pub mod problem;
pub mod refusal;
pub mod saved_subnet;
pub mod shell;
