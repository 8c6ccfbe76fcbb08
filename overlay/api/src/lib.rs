//! The formats, rules and clients that overlayd and `cli` share. This crate is internal to Weft, and may
//! change in any release.
//!
//! | module | subject |
//! |---|---|
//! | [`keys`] | finds a network in the store, and reads and writes its keys through etcd's v2 or v3 API |
//! | [`leases`] | parses and validates subnet leases |
//! | [`published`] | reads and changes what the hosts have published in the store |
//! | [`dns`] | the format of the DNS records in the store |
//! | [`services`] | the records of stable service addresses |
//! | [`config`] | overlayd's flags, and the network config |
//! | [`protection`] | the rule that encryption and isolation end only on request |
//! | [`containers`] | the list of a host's containers, and the parser that builds it from Docker API responses |
//! | [`backups`] | what a host reports about its scheduled backups |
//! | [`domains`] | the routes of `x-domains`, and what an entry host reports about them |
//! | `text` | the validated strings in those records, which [`containers`] exports |
//! | [`host_networks`] | the host's own networks, which the overlay must not shadow |
//! | [`vpn`] | the interfaces and packet marks of mesh VPNs |
//! | [`runtimes`] | how Docker, podman and CNI share a host's subnet |
//! | [`wire`] | the formats of files, keys and messages |
//! | [`http_client`] | the HTTP client for all servers other than the store |
//! | [`proxy`] | the proxy of a request, from the environment |

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod backups;
pub mod config;
pub mod containers;
pub mod dns;
pub mod domains;
pub mod host_networks;
pub mod http_client;
pub mod keys;
pub mod leases;
pub mod protection;
pub mod proxy;
pub mod published;
pub mod runtimes;
pub mod services;
mod text;
pub mod vpn;
pub mod wire;
