//! The overlay network daemon `overlayd`, which is compatible with flannel, and the parts of it that `cli` uses.
//!
//! | module | what it does |
//! |---|---|
//! | [`daemon`] | starts everything in order, then runs the main loop |
//! | [`config`] | reads flags and environment variables |
//! | [`registry`] | reads and writes leases in the store |
//! | [`kube`] | the same in Kubernetes' Nodes |
//! | [`endpoint`], [`networks`] | decide which address of this host the overlay uses, and which subnets it must leave to the host |
//! | [`slices`] | how a host's subnet is divided between docker0 and the named network `weft` |
//! | [`lease`], [`alloc`] | decide which subnet this host leases, when it renews the lease, and which leases are peers |
//! | [`plan`], [`masq`], [`iface`] | decide what the kernel should hold: device, routes and neighbours; packet filter rules; the interface to use |
//! | [`net`] | reads and changes the kernel's state |
//! | [`backend`] | the ways to carry packets between hosts: sets up the one that the network config names, and keeps it working |
//! | [`leftovers`] | removes what an earlier run has made there for another network |
//! | [`netconf`] | the network config |
//! | [`datapath`] | our own data path: loads the BPF programs of [`overlay_bpf`], and carries VXLAN in user space where there can be none |
//! | [`shortcut`] | keeps the programs in their places that take running flows past the host's bridge, packet filter and routing |
//! | [`twin`] | looks for another host with this host's addresses before a lease is asked for |
//! | [`mesh`], [`probe`] | the probes of `cli ping-mesh` |
//! | `diagnosis` | says why probes were lost, from what the kernel traces and counts |
//! | [`containers`] | the list of this host's containers, and their names |
//! | [`names`] | publishes this host's containers, and answers DNS queries for those of all hosts |
//! | [`node_report`] | what this node tells `cli health` |
//! | [`exchange`] | how the requests of `cli` arrive, and how reports get back |
//! | [`runtime`] | what makes each container runtime take a new subnet or MTU |
//! | [`health`] | the health port, with the metrics |
//! | [`log`] | the log on standard error |
//! | [`wire`], [`types`] | file and message formats; checked values |
//!
//! [`alloc`], [`config`], [`endpoint`], [`iface`], [`lease`], [`masq`], [`mesh`], [`networks`], [`node_report`], [`plan`],
//! [`types`] and [`wire`] do no I/O and read no clock.

#![deny(unsafe_code)]
#![allow(
    missing_docs,
    reason = "a comment that repeats a name says nothing; what a reader needs to know is there"
)]

pub mod alloc;
pub mod backend;
pub mod config;
pub mod containers;
pub mod daemon;
pub mod datapath;
mod diagnosis;
pub mod endpoint;
pub mod exchange;
mod file;
pub mod health;
mod http;
pub mod iface;
pub mod kube;
pub mod lease;
pub mod leftovers;
pub mod log;
pub mod masq;
pub mod mesh;
mod metrics;
mod mutex;
pub mod names;
pub mod net;
pub mod netconf;
pub mod networks;
pub mod node_report;
pub mod plan;
pub mod probe;
mod rate_limit;
mod recent_warnings;
pub mod registry;
mod repeated_warning;
pub mod runtime;
mod service_manager;
pub mod shortcut;
pub mod slices;
pub mod twin;
pub mod types;
mod vitals;
pub mod wire;
