//! The overlay network daemon `overlayd`, which is compatible with flannel. This crate is internal to Weft:
//! anything in it may change in any release. [`exports`] has the parts that other crates use.
//!
//! Each directory is a module with one responsibility, and imports only from lower levels. See the diagram in
//! `docs/architecture.md`.
//!
//! | level | module | responsibility |
//! |---|---|---|
//! | 6 | `daemon` | start-up, the main loop, and the wiring between the modules |
//! | 5 | `diagnosis` | what overlayd reports: to `cli`, on the health port and in its log |
//! | 4 | `dns` | the DNS server of containers |
//! | 4 | `isolation` | network isolation: which containers may connect to which |
//! | 4 | `services` | stable service addresses, and their load balancer |
//! | 4 | `discovery` | the read-only Docker API through which proxies find the containers of all hosts |
//! | 3 | `leases` | which subnet this host has, and which hosts are its peers |
//! | 3 | `backend` | how packets get to the peers |
//! | 3 | `cloud` | this host's route in the route table of AWS or GCE |
//! | 3 | `netfilter` | the firewall rules |
//! | 3 | `catalog` | the containers of all hosts, and whether they are alive |
//! | 2 | `host` | this machine: its kernel, its own networks, its container runtimes and its files |
//! | 1 | `problem` | warnings and counters |
//!
//! All levels may use the sibling crates, such as [`overlay_api`] and [`overlay_kube`].

#![deny(unsafe_code)]
#![allow(missing_docs, reason = "items are documented only where a comment adds something to the name")]

#[doc(hidden)]
pub mod testing;

mod backend;
mod catalog;
mod cloud;
mod daemon;
mod diagnosis;
mod discovery;
mod dns;
pub mod exports;
mod host;
mod isolation;
mod leases;
mod netfilter;
mod problem;
mod services;
