//! The overlay network daemon `overlayd`, which is compatible with flannel. This crate is internal to Weft:
//! anything in it may change in any release. [`api`] has what the programs `overlayd` and `cli` use.
//!
//! Each folder is one subject, and uses only those of lower levels. `docs/architecture.md` has the picture.
//!
//! | level | folder | subject |
//! |---|---|---|
//! | 7 | `daemon` | the start, the main loop, and the wiring between the subjects |
//! | 6 | `diagnosis` | what overlayd reports: to `cli`, on the health port and in its log |
//! | 5 | `separation` | who may connect to whom |
//! | 4 | `leases` | which subnet this host has, and which hosts are its peers |
//! | 4 | `backend` | how packets get to the peers |
//! | 4 | `cloud` | this host's route in the route table of AWS or GCE |
//! | 4 | `filter` | the packet filter rules |
//! | 4 | `names` | the names of containers, and the DNS server |
//! | 3 | `host` | this machine: its kernel, its own networks, its container runtimes and its files |
//! | 2 | `config` | the flags and the network config |
//! | 2 | `problem` | warnings and counters |
//! | 1 | `wire` | the formats of files, keys and messages |
//!
//! All levels may use the crates [`types`] and [`datapath`].

#![deny(unsafe_code)]
#![allow(
    missing_docs,
    reason = "a comment that repeats a name says nothing; what a reader needs to know is there"
)]

pub mod api;
#[doc(hidden)]
pub mod testing;

mod backend;
mod cloud;
mod config;
mod daemon;
mod diagnosis;
mod filter;
mod host;
mod leases;
mod names;
mod problem;
mod separation;
mod wire;

// Crates of their own, so that only the data path is compiled as one unit.
pub use {overlay_datapath as datapath, overlay_types as types};
