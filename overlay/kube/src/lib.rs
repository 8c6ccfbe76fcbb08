//! Kubernetes as the source of leases (`-kube-subnet-mgr`). Kubernetes gives each Node a subnet. A daemon writes its address
//! and backend data into its own Node's annotations, and watches all Nodes for those of its peers. Nothing expires: a peer
//! lasts as long as its Node.
//!
//! | file | job |
//! |---|---|
//! | `access` | where the API server is and how to log in, from a kubeconfig or a pod's service account |
//! | `kubeconfig` | reads and merges kubeconfig files |
//! | `login` | runs a kubeconfig's `exec` program, or has kubectl renew a token |
//! | `connection` | one HTTP request, with TLS |
//! | `client` | get, list, watch and patch |
//! | `changes` | reopens watches, and decides when to relist |
//! | `node` | parses Nodes and watch events |
//! | [`annotations`] | a lease as flanneld's annotations |
//! | `network` | `net-conf.json` |
//! | [`table`] | translates Node events into lease events |
//! | [`own_node`] | the checks and patches for this host's Node |
//! | [`mailbox`] | the requests of `cli` to the daemons, and their answers |
//!
//! Only `login`, `connection`, `client` and `changes` do I/O, and `access` and `kubeconfig` read files.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod access;
pub mod annotations;
mod changes;
mod client;
mod connection;
mod kubeconfig;
mod login;
pub mod mailbox;
mod network;
mod node;
pub mod own_node;
pub mod table;

pub use self::access::{Access, AccessError, Search};
pub use self::annotations::Families;
pub use self::changes::{Change, Changes};
pub use self::client::{ApiError, Client, escape};
pub use self::kubeconfig::documents;
pub use self::network::network_config;
pub use self::node::{Node, WatchEvent, WatchLine, Watched};

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
