//! Kubernetes as the source of leases (`-kube-subnet-mgr`). Kubernetes gives each Node a subnet. A daemon
//! writes its address and backend data into its own Node's annotations, and watches all Nodes for those of
//! its peers. Nothing expires: a peer lasts as long as its Node.
//!
//! | file | purpose |
//! |---|---|
//! | `access` | the API server's address and credentials, from a kubeconfig or a pod's service account |
//! | `kubeconfig` | reads and merges kubeconfig files |
//! | `login` | runs a kubeconfig's `exec` plugin, or has kubectl renew a token |
//! | `connection` | sends one HTTP request per connection, with TLS |
//! | `client` | get, list, watch and patch |
//! | `changes` | reopens watches, and decides when to relist |
//! | `node` | parses Nodes and watch events |
//! | [`annotations`] | converts between a subnet lease and flanneld's annotations |
//! | `network` | parses `net-conf.json` |
//! | [`table`] | translates Node events into lease events |
//! | [`own_node`] | the checks and patches for this host's Node |
//! | [`mailbox`] | the requests of `cli` to the daemons, and their responses |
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
pub use self::kubeconfig::self_contained;
pub use self::network::{RunningBackends, network_config, running_network_config};
pub use self::node::{Node, WatchEvent, WatchLine, Watched};

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
