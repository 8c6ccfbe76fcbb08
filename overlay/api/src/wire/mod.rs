//! The formats that overlayd reads and writes: lease keys and values, address conflicts, `subnet.env` and its
//! persistent copy, the CNI configuration, shell variable files, the handover file, and the messages of
//! `cli health` and `cli ping-mesh`. These modules perform no I/O.
//!
//! Files and keys that flannel also uses follow its format byte for byte. Each module lists its differences
//! from flannel.

pub mod address_conflict;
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
pub mod saved_subnet;
pub mod shell;
